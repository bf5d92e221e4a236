"""Follows one listed server: whether it accepts connections, and what it is.

It stands in for a pod's readiness. Whether a server that is ready answers requests is left to the pool's health state.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from math import inf

from trimtab_gateway.pool.membership import Member
from trimtab_gateway.pool.pool import Server
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.services.service import Shared
from trimtab_gateway.standalone.inspection import Identity
from trimtab_gateway.tasks import is_cancelled

CONNECT_SECONDS = 1.0
"""Interval of connection attempts. Unlike requests, they do not appear in a server's access log."""
INSPECT_SECONDS = 15.0
"""Interval for reading an LLM server's metrics and models, as Prometheus would. Others are asked until they answer."""
RETRY_SECONDS = 4.0
"""The same for a server that has not answered. A longer one gives it traffic later, and fills its log less."""
FULL_RATE_SERVERS = 64
"""A larger fleet shares as many checks as this one gets. Failed requests and readings still reveal a server's fault."""
RESOLVE_SECONDS = 0.05
"""Interval for checking whether the first lookup of a host name has ended."""

log = logging.getLogger("gateway")


class ServerMonitor:
    """What is known about one listed server.

    Args:
        find_server: returns the record of an endpoint in its current pool.
        inspect: returns the identity of a server, given the last one since it came up.
        on_change: called when `identity`, `is_checked` or `member` may have changed.
        fleet_size: returns the number of listed servers.

    Attributes:
        identity: the last one, which stays while the server is down so that its models remain known.
        is_checked: whether the first attempt to reach the server has ended.
        is_identified: whether it has said what it is since it came up. Another model may have taken over its port.
    """

    def __init__(
        self,
        endpoint: str,
        shared: Shared,
        find_server: Callable[[str], Server],
        inspect: Callable[[Upstream, Identity], Awaitable[Identity]],
        on_change: Callable[[], None],
        *,
        fleet_size: Callable[[], int],
    ) -> None:
        self.endpoint = endpoint
        self.identity = Identity()
        self.is_checked = self.is_identified = False
        self._shared = shared
        self._find_server = find_server
        self._inspect = inspect
        self._on_change = on_change
        self._fleet_size = fleet_size
        self._is_down = False
        self._came_up_at: float | None = None
        self._inspect_at = -inf

    def member(self, *, has_identified_peer: bool) -> Member:
        """Return the server as a member of a pool. It is a last resort while another one is a safer choice."""
        is_doubtful = not self.is_identified and has_identified_peer
        # A server that has restarted may have fewer ranks, and answers 400 to the others.
        has_ranks = self.is_identified and (self.identity.engines or 1) > 1
        return Member(
            self.endpoint,
            ready_at=self._came_up_at,
            is_last_resort=is_doubtful,
            is_asleep=self.is_identified and self.identity.is_asleep,
            cache_tokens=self.identity.cache_tokens,
            description=self.identity.describe(),
            engines=self.identity.engines if has_ranks else None,
            profile=self.identity.profile or self._shared.profiles.http,
        )

    async def run(self) -> None:
        """Check the server until cancelled."""
        while not is_cancelled():
            if self._find_server(self.endpoint).pool.addresses.resolver.is_resolving(self.endpoint):
                await asyncio.sleep(RESOLVE_SECONDS)
                continue
            before = (self.identity, self.is_checked, self.is_identified, self._came_up_at)
            await self._check()
            self.is_checked = True
            if before != (self.identity, self.is_checked, self.is_identified, self._came_up_at):
                self._on_change()
            await asyncio.sleep(CONNECT_SECONDS * self._interval_factor())

    def _interval_factor(self) -> float:
        """Return how many times longer the intervals are, for a known server of a large fleet."""
        return max(self._fleet_size() / FULL_RATE_SERVERS, 1.0) if self.is_identified else 1.0

    async def _check(self) -> None:
        """Connect to the server, and inspect it if that is due."""
        upstream = self._find_server(self.endpoint).upstream
        error = (await self._shared.send_probe(upstream, None)).error if upstream.address else "no address"
        if error:
            self._is_down = True
            self.is_identified = False
            server = self._find_server(self.endpoint)  # it may have moved to another pool in the meantime
            server.pool.record_probe(server, error)
            server.awaits_inspection = True
            return
        if self._is_down or self._shared.clock.monotonic() >= self._inspect_at:
            last_error = "" if self._is_down else self.identity.error
            last = self.identity if self.is_identified else Identity(error=last_error)
            self._record(await self._inspect(upstream, last))
        if self._is_down:
            self._is_down = False
            self._came_up_at = self._shared.clock.time()  # which gives it a new record, with an empty cache

    def _record(self, identity: Identity) -> None:
        """Take in the result of an inspection, and schedule the next one."""
        last = self.identity
        if identity.models is None and not identity.llm_kind:
            self._inspect_at = self._shared.clock.monotonic() + RETRY_SECONDS
            if not self.is_identified and identity.error != last.error:
                log.warning("%s is not identified yet: GET /v1/models: %s", self.endpoint, identity.error)
            self.identity = replace(last, error=identity.error)
            return
        if identity.models in (None, last.models):  # a busy server may answer only one of the two calls
            identity = replace(identity, models=last.models, cache_tokens=identity.cache_tokens or last.cache_tokens)
            if self.is_identified and last.swaps_models:
                identity = replace(identity, llm_kind=last.llm_kind, swaps_models=True)
            if self.is_identified and identity.engines is None:
                identity = replace(identity, engines=last.engines)
        if not self.is_identified or identity.describe() != last.describe():
            log.info("%s is up: %s", self.endpoint, identity.describe())
        server = self._find_server(self.endpoint)
        if not server.reports_sleep:  # otherwise the poller knows better
            server.pool.record_sleep(server, is_asleep=identity.is_asleep)
        self.identity = identity
        self.is_identified = True
        interval_seconds = INSPECT_SECONDS * self._interval_factor() if identity.llm_kind else inf
        self._inspect_at = self._shared.clock.monotonic() + interval_seconds
