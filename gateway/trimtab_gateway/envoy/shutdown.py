"""Graceful shutdown of the picker.

Gateways that follow the Inference Extension stream response bodies through the picker, so closing such a call cuts
the response. Those calls are drained. The bundled Envoy sends no bodies and fails open, so its calls are not.
"""

import asyncio
import logging
from contextlib import suppress

from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.grpc.connection import Connection, GrpcServer

POLL_SECONDS = 0.05
GRACE_SECONDS = 3.0
"""How long a connection with nothing to drain stays open, for calls that were sent before the GOAWAY arrived."""
COLD_START_SECONDS = 20.0
"""How long requests keep waiting for a cold start. Below Kubernetes' default grace period, so that they get a 503."""
DRAIN_SECONDS = 3600.0
"""Upper limit for stuck calls. In a pod, `terminationGracePeriodSeconds` normally ends the process much earlier."""
HOW_TO_STOP = "send the signal again to stop now"

log = logging.getLogger("gateway")


async def drain(server: GrpcServer, picker: Picker, interrupt: asyncio.Event) -> None:
    """Send GOAWAY, and return when all connections are closed. Setting `interrupt` closes them at once."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    busy_at: dict[Connection, float] = {}
    if any(connection.needs_draining() for connection in server.connections):
        log.info("waiting for responses in progress to end; %s", HOW_TO_STOP)
    while server.connections and not interrupt.is_set():
        now = loop.time()
        if now - started_at >= DRAIN_SECONDS:
            break
        picker.poll()
        if now - started_at >= COLD_START_SECONDS:
            picker.refuse_all()
        for connection in list(server.connections):
            connection.start_draining()
            if connection.needs_draining():
                busy_at[connection] = now
            elif now - busy_at.get(connection, started_at) >= GRACE_SECONDS - POLL_SECONDS / 2:
                connection.abort()
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                await interrupt.wait()
    for connection in list(server.connections):
        connection.abort()
