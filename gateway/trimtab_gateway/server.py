"""The `trimtab gateway` server: endpoint picker, endpoint discovery, access log and health check on one port."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial

from trimtab import AsyncBalancer
from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.base import selector_of
from trimtab_gateway.admission.hold_queue import WAIT_REQUESTS, WAIT_SECONDS, HoldQueue
from trimtab_gateway.envoy import access_log, eds, ext_proc, health
from trimtab_gateway.grpc.connection import GrpcServer
from trimtab_gateway.grpc.listener import Listener
from trimtab_gateway.grpc.stream import GrpcStream, WatchRegistry
from trimtab_gateway.grpc.tls import Certificate
from trimtab_gateway.scheduling.address import envoy_address
from trimtab_gateway.scheduling.metrics import serve_metrics
from trimtab_gateway.scheduling.scheduler import Scheduler
from trimtab_gateway.shutdown import drain

POLL_SECONDS = 0.2
"""Interval for pushing updates and polling the hold queue. A shorter one reacts sooner and costs idle CPU."""
POLLS_PER_SECOND = 5


class ListenError(Exception):
    """An address cannot be bound."""

    def __init__(self, address: str, error: OSError) -> None:
        super().__init__(f"cannot listen there: {error.strerror or error}")
        self.address = address


def services(picker: ext_proc.Picker, watches: WatchRegistry) -> dict[bytes, Callable[[], GrpcStream]]:
    """Map each gRPC method path that the gateway serves to a factory for its stream handler."""
    balancer = picker.scheduler.balancer
    return {
        ext_proc.PATH: partial(ext_proc.ExtProcStream, picker),
        access_log.PATH: partial(access_log.AccessLogStream, watches, picker.scheduler),
        eds.PATH: partial(eds.EdsStream, watches, balancer, picker.hold_queue),
        health.CHECK: partial(health.HealthCheckStream, balancer),
        health.WATCH: partial(health.HealthWatchStream, watches, balancer),
    }


async def serve(
    balancer: AsyncBalancer,
    listen: str,
    certificate: Certificate | None = None,
    wait_seconds: float = WAIT_SECONDS,
    wait_requests: int = WAIT_REQUESTS,
    *,
    metrics_listen: str | None = None,
    names_server: bool = False,
    clock: Clock = SYSTEM_CLOCK,
) -> None:
    """Serve Envoy's gRPC services on `listen` (HOST:PORT) until SIGTERM or SIGINT, with TLS if there is a certificate.

    The first signal drains the responses in progress, and a second one stops at once. During a cold start, up to
    `wait_requests` requests are held for `wait_seconds` each, measured on `clock`. Connection timeouts use the event
    loop's clock.

    Args:
        metrics_listen: HOST:PORT for Prometheus metrics, if any.
        names_server: whether responses get a header that names their server.

    Raises:
        ListenError: an address cannot be bound.
    """
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    watches = WatchRegistry()
    hold_queue = HoldQueue(balancer, watches, wait_seconds, wait_requests, clock=clock)
    scheduler = Scheduler(balancer, clock)
    server = GrpcServer(services(ext_proc.Picker(scheduler, hold_queue, names_server), watches))
    async with balancer, AsyncExitStack() as stack:
        if metrics_listen:
            host, _, port = metrics_listen.rpartition(":")
            try:
                stack.enter_context(serve_metrics(scheduler.metrics, host.strip("[]"), int(port)))
            except OSError as error:
                raise ListenError(metrics_listen, error) from error
        try:
            listener = Listener(listen, server.create_connection, certificate)
        except OSError as error:
            raise ListenError(listen, error) from error
        async with listener:
            last_line = ""
            polls = 0
            while not stop.is_set():
                watches.push_updates()
                hold_queue.poll()
                if polls % POLLS_PER_SECOND == 0:
                    last_line = _log_status_change(balancer, last_line)
                    server.check_timeouts()
                polls += 1
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_SECONDS):
                        await stop.wait()
            stop.clear()  # a second signal interrupts the drain
        watches.close_all()
        await drain(server, hold_queue, interrupt=stop)


def _log_status_change(balancer: AsyncBalancer, last_line: str) -> str:
    """Summarize the balancer's status in one line, log it if it differs from `last_line`, and return it."""
    status = balancer.status()
    problems = [status.fault] if status.fault else []
    problems += [
        f"{name} is left out: it is not http://IP:PORT" for name in status.endpoints if not envoy_address(name)
    ]
    routing = (
        "the service sleeps, and requests wait" if status.asleep else f"requests go to {len(status.serving)} servers"
    )
    if selector_of(balancer).prefixes.enabled and not status.asleep:
        routing += " by prompt prefix"
    line = "; ".join([f"ranking {status.state}, {routing}", *problems])
    if line != last_line:
        logging.getLogger("gateway").log(logging.WARNING if problems else logging.INFO, "%s: %s", balancer.policy, line)
    return line
