"""Takes the servers of one pool through their life cycle, whether they are URLs or pods.

A ready server is probed only after a call to it has failed, because some servers count every call as a request,
which would keep an idle service from scaling to zero. A listed URL has no kubelet, so the watcher also connects to it.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator
from math import inf
from typing import Protocol

from trimtab._clock import Clock
from trimtab._outage_log import OutageLog
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.health_check import PATH, REFUSED, UNAVAILABLE, Probe, ask_readiness
from trimtab_gateway.pool.identify import Inspection
from trimtab_gateway.pool.life_cycle import DRAIN_SECONDS, START_SECONDS, ServerDrain
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Server
from trimtab_gateway.runtime.lag import timeout_without_lag
from trimtab_gateway.runtime.tasks import is_cancelled, wait_for_event

INTERVAL_SECONDS = 1.0
"""The pause between two checks of a server. A longer one notices a change later."""
FIRST_PROBE_SECONDS = 0.8
"""Time for a new server to say that it is starting. One whose health route is slow gets requests this much later."""
GONE_AFTER_FAILURES = 3
"""Connection timeouts in a row that end a drain. With fewer, a short network fault would lose the server's tasks."""
BYPASS_SECONDS = 300.0
BYPASS_RESPONSES = 10
"""A request that Envoy sent by itself may run for that time, or this many mean responses. More delays a drain's end."""
ERROR_PAGE = "none of its pages is there, as when a tunnel has lost its server; if it was replaced, list it again"
"""The error of a known server whose address gives only blank answers."""

type Check = Callable[[Server], Coroutine[None, None, None]]

log = logging.getLogger("gateway")


class Gateway(Protocol):
    """What a watcher needs from the rest of the gateway."""

    clock: Clock
    bypassed_until: float

    @property
    def send_probe(self) -> Probe:
        """The call that probes a server."""

    @property
    def is_listed(self) -> Callable[[Server], bool]:
        """Returns whether any service gives a server new work."""

    def has_requests(self, server: Server) -> bool:
        """Return whether a request to a server is open."""


class Watcher:
    """Runs the checks that each server's phase calls for, and reports their results to the pool."""

    def __init__(self, pool: Pool, gateway: Gateway) -> None:
        self._pool = pool
        self._gateway = gateway
        self._clock = gateway.clock
        self._checks: dict[tuple[Check, Server], asyncio.Task[None]] = {}
        self._wake = asyncio.Event()
        self._lookup_may_be_due = asyncio.Event()
        self._is_route_trusted = False  # whether a healthy server has passed where another one failed
        self._serves_despite_503 = False
        pool.health.on_suspicion = self._on_suspicion

    def on_servers(self) -> None:
        """Note that the servers or their availability may have changed."""
        self._wake.set()
        self._lookup_may_be_due.set()

    def _on_suspicion(self, server: Server) -> None:
        if (self._probe_until_up, server) not in self._checks:
            self._wake.set()

    async def run(self) -> None:
        """Run each check in a task of its own, so that a call that hangs delays no other, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_dns())
            while not is_cancelled():
                for key in [key for key in self._checks if not self._applies(*key)]:
                    self._checks.pop(key).cancel()
                for key in self._due_checks():
                    if key not in self._checks:
                        self._checks[key] = tasks.create_task(self._run_check(*key))
                await wait_for_event(self._wake, None)

    async def _run_check(self, check: Check, server: Server) -> None:
        await check(server)
        self._checks.pop((check, server), None)

    def _applies(self, check: Check, server: Server) -> bool:
        """Return whether a server is still where it was when a check began."""
        servers = self._pool.members.draining if check == self._follow_drain else self._pool.members.by_endpoint
        return servers.get(server.endpoint) is server

    def _due_checks(self) -> Iterator[tuple[Check, Server]]:
        """Yield the checks that should be running."""
        pool = self._pool
        for server in pool.members.by_endpoint.values():
            if server.inspection is not None and not pool.members.addresses.resolver.is_resolving(server.endpoint):
                yield self._follow_url, server
        for server in pool.servers:
            if server.health.needs_probe:
                yield self._probe_until_up, server
            is_new = server.health.is_proven and server.inspection is None and not server.startup.is_checked
            if is_new or server.startup.is_starting:
                yield self._follow_start, server
        for server in pool.members.draining.values():
            yield self._follow_drain, server

    async def _follow_dns(self) -> None:
        """Keep the addresses of the servers' host names current, until cancelled."""
        pool = self._pool
        while not is_cancelled():
            await pool.members.resolver.resolve_due(pool.health.down_endpoints(), pool.update)
            due_at = min(pool.members.resolver.due_times(pool.health.down_endpoints()).values(), default=inf)
            seconds = None if due_at == inf else max(due_at - self._clock.monotonic(), 0.0)
            await wait_for_event(self._lookup_may_be_due, seconds)

    async def _connect(self, server: Server) -> str:
        """Return why a server accepts no connection, or "" if it does. This does not appear in its access log."""
        return (await self._gateway.send_probe(server.upstream, None)).error if server.address else "no address"

    # Starting

    async def _check_start(self, server: Server) -> None:
        """Ask a server that has just come up whether it is still starting."""
        startup = server.startup
        if startup.is_checked:
            return
        try:
            async with timeout_without_lag(FIRST_PROBE_SECONDS):
                error = (await self._gateway.send_probe(server.upstream, PATH)).error
        except TimeoutError:
            error = ""
        startup.is_checked = True
        self._serves_despite_503 &= bool(error)
        startup.since = self._clock.monotonic()
        self._pool.health.record_start(server, is_starting=error == UNAVAILABLE and not self._serves_despite_503)
        if startup.is_starting:
            log.info("%s is starting: %s", server.endpoint, error)

    async def _follow_start(self, server: Server) -> None:
        """Probe a new server until it is ready."""
        await self._check_start(server)
        while server.startup.is_starting:
            await asyncio.sleep(INTERVAL_SECONDS)
            if not await self._is_still_starting(server):
                self._pool.health.record_start(server, is_starting=False)
                log.info("%s is up: %s", server.endpoint, server.description or "it has started")

    async def _is_still_starting(self, server: Server) -> bool:
        """Return whether a server's health route fails, and can be believed."""
        if self._serves_despite_503 or server.profile.ready is not None:  # the profile's own page decides
            return False
        since = server.startup.since
        has_served = server.stats.last_success_at > since
        result = await self._gateway.send_probe(server.upstream, PATH)
        if not result.error:
            return False
        if has_served and result.error == UNAVAILABLE:
            self._serves_despite_503 = True
            log.warning("%s serves requests although %s, so new servers are not awaited", server.endpoint, UNAVAILABLE)
            return False
        if result.is_connected and self._clock.monotonic() - since >= START_SECONDS:
            log.warning("%s gets requests after %g s of starting: %s", server.endpoint, START_SECONDS, result.error)
            return False
        return True

    # Ready

    async def _follow_url(self, server: Server) -> None:
        """Follow whether a listed server accepts connections, and what it is, until cancelled."""
        outage_log = OutageLog(log)
        while (inspection := server.inspection) is not None and not is_cancelled():
            before = inspection.summary
            if error := await self._connect(server):
                inspection.record_outage(error)
            elif self._clock.monotonic() >= inspection.due_at:
                await self._inspect(server, inspection, outage_log)
            if error or inspection.shows_error_page:
                inspection.downtime.record_failure("", self._clock.monotonic())  # the status line reports it
                self._pool.health.record_probe(server, error or ERROR_PAGE)
                server.awaits_inspection = True
            if inspection.summary != before:
                inspection.on_change()
            await asyncio.sleep(INTERVAL_SECONDS * inspection.interval_factor)

    async def _inspect(self, server: Server, inspection: Inspection, outage_log: OutageLog) -> None:
        """Identify a listed server, and log what is new."""
        last = inspection.identity
        was_identified = inspection.is_identified
        is_program = await inspection.has_evidence_of_program(server.upstream, server.health.progress.served_at)
        identity, _ = await asyncio.gather(inspection.ask(server.upstream), self._check_start(server))
        inspection.record(identity, self._clock, is_program=is_program)
        if inspection.shows_error_page:
            return
        if was_identified and identity.has_server_error:
            self._pool.health.suspect(server)
        inspection.was_ready = not (server.startup.is_starting or server.health.probe_error)
        if not identity.is_conclusive:
            if not was_identified and identity.error:
                outage_log.failed("%s is not identified yet: GET /v1/models: %s", server.endpoint, identity.error)
            return
        outage_log.reset()
        description = inspection.identity.describe()
        is_back = inspection.downtime.record_success(self._clock.monotonic()) is not None
        is_new = not (was_identified or inspection.downtime.is_open)
        if not server.startup.is_starting and (is_back or is_new or description != last.describe()):
            log.info("%s is up: %s", server.endpoint, description)
        if not server.reports_sleep:  # otherwise the poller knows better
            self._pool.health.record_sleep(server, is_asleep=identity.is_asleep)

    async def _probe_until_up(self, server: Server) -> None:
        """Probe a server until it passes, and no further request fails."""
        health = server.health
        while health.needs_probe or health.probe_error:
            health.needs_probe = False
            self._pool.health.record_probe(server, await self._find_fault(server))
            await asyncio.sleep(INTERVAL_SECONDS)

    async def _find_fault(self, server: Server) -> str:
        """Return why a server is down, or "" if it is not. A new pod only has to accept a connection."""
        if server.awaits_inspection:  # its port may open long before it is ready, which only its profile can show
            return server.health.probe_error
        if (page := server.profile.ready) is not None:
            return await ask_readiness(server.upstream, page)
        if not server.health.is_proven:
            if not (error := await self._connect(server)):
                await self._check_start(server)
            return error
        result = await self._gateway.send_probe(server.upstream, PATH)
        if not (result.error and result.is_connected) or self._is_route_trusted:
            return result.error
        # If a server that serves requests well fails the probe too, the probe says nothing about this kind of server.
        healthy = [s for s in self._pool.servers if s is not server and s.health.state is HealthState.HEALTHY]
        reference = max(healthy, key=lambda other: other.stats.last_success_at, default=None)
        if reference is not None and (await self._gateway.send_probe(reference.upstream, PATH)).error:
            return ""
        self._is_route_trusted = reference is not None
        return result.error

    # Draining

    async def _follow_drain(self, server: Server) -> None:
        """Report when a removed server is drained, and forget it once it has stopped or its time is over."""
        drain = server.drain
        assert drain is not None  # noqa: S101 - it is in `Pool.draining`
        self._log_drain(server, "is no longer listed, so it gets only follow-ups of its tasks")
        failures = 0
        error = ""
        while failures < GONE_AFTER_FAILURES and error != REFUSED and self._clock.monotonic() < drain.deadline:
            await asyncio.sleep(INTERVAL_SECONDS)
            self._check_drained(server, drain)
            if drain.is_drained and self._gateway.is_listed(server) and not self._pool.members.has_member_like(server):
                break  # another service has taken it over
            error = await self._connect(server)
            failures = failures + 1 if error else 0
            self._pool.health.record_probe(server, error)
        if not drain.is_drained:
            cause = error or f"removed {DRAIN_SECONDS:g} s ago"
            self._log_drain(server, f"is gone ({cause}), so any results that were not fetched are lost")
        self._pool.members.forget(server)

    def _check_drained(self, server: Server, drain: ServerDrain) -> None:
        """Record whether a draining server still has requests, tasks or clients."""
        now = self._clock.monotonic()
        if any(engine.state.tasks.count for engine in server.engines):
            server.results.record_use(now)
        has_requests = self._gateway.has_requests(server) and not self._gateway.is_listed(server)
        is_drained = not (has_requests or server.has_awaited_results(now))
        response_seconds = max((engine.state.service_seconds or 0.0 for engine in server.engines), default=0.0)
        bypass_ends_at = self._gateway.bypassed_until + max(BYPASS_SECONDS, BYPASS_RESPONSES * response_seconds)
        is_idle = is_drained and (drain.is_reported_idle or now >= bypass_ends_at)
        if is_drained == drain.is_drained and is_idle == drain.is_reported_idle:
            return
        drain.is_drained = is_drained
        drain.is_reported_idle = is_idle
        if not is_drained:
            self._log_drain(server, "is in use again: a late follow-up has arrived")
        elif not is_idle:
            self._log_drain(server, "may still run requests that Envoy sent by itself; check before you stop it")
        else:
            self._log_drain(server, "is drained and idle: this gateway knows of no requests or unfetched tasks on it")
        self._pool.health.on_availability()

    def _log_drain(self, server: Server, news: str) -> None:
        """Log a step of a drain, unless the server has only moved to another name or service."""
        if not self._gateway.is_listed(server):
            log.info("%s %s", server.endpoint, news)
