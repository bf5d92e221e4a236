"""`trimtab gateway`: the picker, the list of servers and a health check on one port, until SIGTERM."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from trimtab import AsyncBalancer
from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_gateway.admission import WAIT_REQUESTS, WAIT_SECONDS, Waiting
from trimtab_gateway.envoy import access_log, eds, ext_proc, health
from trimtab_gateway.grpc.connection import Peers
from trimtab_gateway.grpc.listener import Door
from trimtab_gateway.grpc.stream import Call, Followers
from trimtab_gateway.grpc.tls import Certificate
from trimtab_gateway.shutdown import drain

LOOK_SECONDS = 0.2
LOOKS_A_SECOND = 5


def services(balancer: AsyncBalancer, followers: Followers, waiting: Waiting) -> dict[bytes, Callable[[], Call]]:
    """All calls that can be made here, by path."""
    requests: dict[str, ext_proc.Request] = {}
    return {
        ext_proc.PATH: partial(ext_proc.Request, balancer, waiting, requests),
        access_log.PATH: partial(access_log.FailedStreams, followers, balancer, requests),
        eds.PATH: partial(eds.Endpoints, followers, balancer, waiting),
        health.CHECK: partial(health.Check, balancer),
        health.WATCH: partial(health.Watch, followers, balancer),
    }


async def serve(
    balancer: AsyncBalancer,
    listen: str,
    certificate: Certificate | None = None,
    wait_seconds: float = WAIT_SECONDS,
    wait_requests: int = WAIT_REQUESTS,
    *,
    clock: Clock = SYSTEM_CLOCK,
) -> None:
    """Answer Envoy on `listen`, HOST:PORT, until SIGTERM or SIGINT. With a certificate, TLS is answered there, too.

    The first signal drains the responses in progress, and a second one stops at once.

    So many requests may wait for a service that sleeps, each for so long. That wait is measured on `clock`;
    connection timeouts are measured on the running event loop's clock.

    Raises:
        RuntimeError: it cannot listen there.
    """
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    followers = Followers()
    waiting = Waiting(balancer, followers, wait_seconds, wait_requests, clock=clock)
    peers = Peers(services(balancer, followers, waiting))
    async with balancer:
        try:
            door = Door(listen, peers.connect, certificate)
        except OSError as error:
            raise RuntimeError(f"cannot listen there: {error.strerror or error}") from error
        async with door:
            seen, looks = "", 0
            while not stop.is_set():
                followers.look()
                waiting.look()
                if looks % LOOKS_A_SECOND == 0:
                    seen = _log(balancer, seen)
                    peers.check()
                looks += 1
                with suppress(TimeoutError):
                    async with asyncio.timeout(LOOK_SECONDS):
                        await stop.wait()
            stop.clear()  # a second signal interrupts the drain
        followers.leave()
        await drain(peers, waiting, interrupt=stop)


def _log(balancer: AsyncBalancer, seen: str) -> str:
    """One line when something else is known than the last one said; that line."""
    status = balancer.status()
    faults = [status.fault] if status.fault else []
    faults += [
        f"{name} is left out: it is not http://IP:PORT" for name in status.endpoints if not ext_proc.address(name)
    ]
    where = (
        "the service sleeps, and requests wait" if status.asleep else f"requests go to {len(status.serving)} servers"
    )
    now = "; ".join([f"ranking {status.state}, {where}", *faults])
    if now != seen:
        logging.getLogger("gateway").log(logging.WARNING if faults else logging.INFO, "%s: %s", balancer.policy, now)
    return now
