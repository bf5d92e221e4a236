"""The active health probe of a pool's servers.

Only a new pod, and a server whose request has failed, are probed, until they pass. A healthy server is left alone,
because some servers count every call as a request, which would keep an idle service from scaling to zero.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from http import HTTPStatus
from typing import NamedTuple

from trimtab_gateway.pool.client import ClientError, Connection, NoAnswer, request
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.pool import Pool, Server
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.profile import PageTest
from trimtab_gateway.tasks import is_cancelled, wait_for_event

PATH = "/health"
"""The health route of vLLM, SGLang and TGI. Any other server passes by answering that it has no such route."""
INTERVAL_SECONDS = 1.0
"""The pause between two probes of a server. A longer one returns a recovered server to service later."""
TIMEOUT_SECONDS = 3.0
"""Time to connect and answer. A shorter one finds a frozen server sooner, but takes more busy servers for frozen."""


class ProbeResult(NamedTuple):
    """Why a probe has failed, or "" if it has passed, and whether the server accepted the connection."""

    error: str = ""
    is_connected: bool = True


Probe = Callable[[Upstream, str | None], Awaitable[ProbeResult]]


async def probe(upstream: Upstream, path: str | None) -> ProbeResult:
    """Connect to a server, and GET a path unless it is None. Any reply but a 5xx passes, also one in gRPC."""
    with closing(Connection(upstream, TIMEOUT_SECONDS, max_bytes=0)) as connection:
        try:
            if path is None:
                await connection.open()
                return ProbeResult()
            status = (await connection.request("GET", path, headers={"Connection": "close"})).status
        except NoAnswer as error:
            return ProbeResult(str(error), connection.has_connected)
        except ClientError:
            return ProbeResult()
    # 501 only says that the server has no GET routes.
    is_server_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED
    return ProbeResult(f"GET {path} answers {status}" if is_server_error else "")


async def ask_readiness(upstream: Upstream, page: PageTest) -> str:
    """Return why a server is not ready, or "" if it is, or if it does not show the gateway this page."""
    try:
        response = await request(upstream, "GET", page.path, timeout_seconds=TIMEOUT_SECONDS)
    except ClientError as error:
        return str(error)
    if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
        return ""
    if response.status >= HTTPStatus.BAD_REQUEST:
        return f"not ready: GET {page.path} answers {response.status}"
    return "" if page.pattern.search(response.body) else f"not ready, according to GET {page.path}"


class Prober:
    """Probes the servers that a pool suspects, and reports the results to it."""

    def __init__(self, pool: Pool, send_probe: Probe = probe) -> None:
        self._pool = pool
        self._send_probe = send_probe
        self._suspects: set[Server] = set()
        self._not_started: list[Server] = []
        self._wake = asyncio.Event()
        self._is_route_trusted = False  # whether a healthy server has passed where another one failed
        pool.on_suspicion = self._add

    async def run(self) -> None:
        """Probe each suspect in a task of its own, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while not is_cancelled():
                while self._not_started:
                    tasks.create_task(self._probe_until_up(self._not_started.pop()))
                await wait_for_event(self._wake, None)

    def _add(self, server: Server) -> None:
        """Start probing a server, unless that is under way."""
        if server not in self._suspects:
            self._suspects.add(server)
            self._not_started.append(server)
            self._wake.set()

    async def _probe_until_up(self, server: Server) -> None:
        """Probe a server until it passes and no further request fails, or until it leaves the pool."""
        health = server.health
        while (health.needs_probe or health.probe_error) and server in self._pool.servers:
            health.needs_probe = False
            self._pool.record_probe(server, await self._find_fault(server))
            await asyncio.sleep(INTERVAL_SECONDS)
        self._suspects.remove(server)

    async def _find_fault(self, server: Server) -> str:
        """Return why a server is down, or "" if it is not. A new pod only has to accept a connection."""
        if server.awaits_inspection:  # its port may open long before it is ready, which only its profile can show
            return server.health.probe_error
        if (page := server.profile.ready) is not None:
            return await ask_readiness(server.upstream, page)
        result = await self._send_probe(server.upstream, PATH if server.health.is_proven else None)
        if not (result.error and result.is_connected) or self._is_route_trusted:
            return result.error
        # If a server that serves requests well fails the probe too, the probe says nothing about this kind of server.
        healthy = [s for s in self._pool.servers if s is not server and s.health.state is HealthState.HEALTHY]
        reference = max(healthy, key=lambda other: other.stats.last_success_at, default=None)
        if reference is not None and (await self._send_probe(reference.upstream, PATH)).error:
            return ""
        self._is_route_trusted = reference is not None
        return result.error
