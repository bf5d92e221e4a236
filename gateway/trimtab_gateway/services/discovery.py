"""The task that finds out about one service's servers: the addresses of their host names, and their models.

A server is asked for its models when it appears. After that it is asked only while requests arrive, because some
servers count the call as a request, which would keep an idle service from scaling to zero.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._redis_topology import describe_error
from trimtab.balancer.base import selector_of
from trimtab.contract import Keys
from trimtab_gateway.scheduling.models import parse_cards
from trimtab_gateway.scheduling.scheduler import Scheduler
from trimtab_gateway.services.model_client import ModelClient, ModelListError, NoModelList
from trimtab_gateway.tasks import is_cancelled, wait_for_event

REFRESH_SECONDS = 10.0
"""Age at which a list of models is read again while requests arrive, and the interval of DNS lookups."""
MIN_REFRESH_SECONDS = 1.0
"""The least time between two calls to a server, however many requests name unknown models."""
CALL_SECONDS = 2.0
"""Timeout of a DNS lookup or a Redis call."""
CALLS_PER_SERVICE = 4
"""Servers of one service that are asked at once, so that a service that hangs leaves threads for the others."""
REMEMBER_SECONDS = 400 * 86400
"""TTL of the models in Redis. It must outlast the longest time for which a service is scaled to zero."""
REWRITE_SECONDS = 60.0
"""Interval at which they are written again, in case Redis has lost its data."""


@dataclass(slots=True)
class _ServerState:
    """When a server was last asked for its models, and how that went."""

    asked_at: float = -inf
    has_list: bool = True
    error: str = ""
    failures: int = 0


class Discovery:
    """Keeps a scheduler's address book and model catalog current.

    Args:
        redis: an asyncio client with which the models are remembered across restarts; None not to remember them.
        on_change: called after each pass.

    Attributes:
        refreshed_at: the monotonic time at which the last completed pass over all servers began.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        client: ModelClient,
        redis: Any,
        on_change: Callable[[], None],
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._scheduler = scheduler
        self._client = client
        self._redis = redis
        self._on_change = on_change
        self._clock = clock
        self._key = Keys(scheduler.balancer.policy).models
        self._servers: dict[str, _ServerState] = {}
        self._wake = asyncio.Event()
        self._calls = asyncio.Semaphore(CALLS_PER_SERVICE)
        self._is_refresh_wanted = False
        self._resolved_at = self._stored_at = -inf
        self._stored = self._redis_error = ""
        self.has_loaded = redis is None
        self.refreshed_at = -inf

    def on_ranking(self) -> None:
        """Look at any new servers, and do whatever else is due."""
        self._wake.set()

    def refresh(self, max_age_seconds: float = 0.0) -> None:
        """Read the servers' models again soon, unless that was done within `max_age_seconds`."""
        if not self._is_refresh_wanted and self._clock.monotonic() - self.refreshed_at >= max_age_seconds:
            self._is_refresh_wanted = True
            self._wake.set()

    def problems(self) -> list[str]:
        """Describe what could not be found out, for the log."""
        unusable = self._scheduler.addresses.unusable
        problems = [f"{endpoint} is left out: {reason}" for endpoint, reason in unusable.items()]
        failed = [(endpoint, server.error) for endpoint, server in self._servers.items() if server.error]
        if failed:
            endpoint, error = failed[0]
            more = f" and {len(failed) - 1} more" if len(failed) > 1 else ""
            problems.append(f"cannot read the models of {endpoint}{more}: {error}")
        if self._redis_error:
            problems.append(f"cannot keep the model names in Redis: {self._redis_error}")
        return problems

    async def run(self) -> None:
        """Run a pass after each event, until cancelled."""
        while not is_cancelled():
            await self._resolve_host_names()
            await self._read_models()
            await self._sync_with_redis()
            self._on_change()
            await wait_for_event(self._wake, self._seconds_until_due())

    def _seconds_until_due(self) -> float | None:
        """Return how long to wait for an event at most; None if nothing is scheduled."""
        times = [self._retry_at(server) for server in self._servers.values()]
        if self._is_refresh_wanted:
            times.append(self.refreshed_at + MIN_REFRESH_SECONDS)
        if self._scheduler.addresses.host_names:
            times.append(self._resolved_at + REFRESH_SECONDS)
        due_at = min(times, default=inf)
        return None if due_at == inf else max(due_at - self._clock.monotonic(), 0.0)

    @staticmethod
    def _retry_at(server: _ServerState) -> float:
        """Return when to ask a server again after a failure. After about a minute, only requests prompt a retry."""
        delay_seconds = MIN_REFRESH_SECONDS * 2.0 ** (server.failures - 1)
        return server.asked_at + delay_seconds if server.failures and delay_seconds < REWRITE_SECONDS else inf

    async def _resolve_host_names(self) -> None:
        """Look up the host names that are new, or all of them if that is due."""
        addresses = self._scheduler.addresses
        hosts = addresses.unresolved()
        if self._clock.monotonic() - self._resolved_at >= REFRESH_SECONDS:
            self._resolved_at = self._clock.monotonic()
            hosts = addresses.host_names
        await asyncio.gather(*map(self._resolve, hosts))

    async def _resolve(self, host: str) -> None:
        """Look up one host name."""
        addresses = self._scheduler.addresses
        try:
            async with asyncio.timeout(CALL_SECONDS):
                entries = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, ValueError) as error:
            addresses.record_lookup_error(host, str(error) or f"no answer within {CALL_SECONDS:g} s")
        else:
            addresses.record_lookup(host, {str(entry[4][0]) for entry in entries})

    async def _read_models(self) -> None:
        """Ask the servers that are new or due for a retry, or all that have a list if a refresh is wanted."""
        catalog = self._scheduler.models
        now = self._clock.monotonic()
        endpoints = selector_of(self._scheduler.balancer).names() if catalog.is_enabled else ()
        unasked = set(catalog.unasked())
        known = {endpoint: server for endpoint, server in self._servers.items() if endpoint not in unasked}
        self._servers = {endpoint: known.get(endpoint) or _ServerState() for endpoint in endpoints}
        is_refresh = self._is_refresh_wanted and now - self.refreshed_at >= MIN_REFRESH_SECONDS
        if is_refresh:
            self._is_refresh_wanted = False
        due = [
            self._ask(endpoint, server)
            for endpoint, server in self._servers.items()
            if endpoint in unasked or now >= self._retry_at(server) or (is_refresh and server.has_list)
        ]
        await asyncio.gather(*due)
        if is_refresh or len(due) == len(endpoints) > 0:
            self.refreshed_at = now

    async def _ask(self, endpoint: str, server: _ServerState) -> None:
        """Read one server's models into the catalog."""
        address = self._scheduler.addresses.address(endpoint)
        cards = None
        error = ""
        try:
            async with self._calls:
                cards = await self._client.fetch(address) if address else None
        except NoModelList:
            server.has_list = False
        except ModelListError as failure:
            error = str(failure)
        server.asked_at = self._clock.monotonic()
        server.error = error
        server.failures = min(server.failures + 1, 10) if error or not address else 0
        self._scheduler.models.record(endpoint, cards)
        self._on_change()

    async def _sync_with_redis(self) -> None:
        """Store the models that the servers have, or load them if this gateway has never seen a server."""
        if self._redis is None:
            return
        catalog = self._scheduler.models
        text = json.dumps([catalog.remembered[name] for name in sorted(catalog.remembered)])
        now = self._clock.monotonic()
        try:
            async with asyncio.timeout(CALL_SECONDS):
                if catalog.is_blank():
                    await self._load()
                elif catalog.remembered and (text != self._stored or now - self._stored_at >= REWRITE_SECONDS):
                    await self._redis.set(self._key, text, ex=REMEMBER_SECONDS)
                    self._stored = text
                    self._stored_at = now
        except Exception as error:  # noqa: BLE001 - discovery goes on without Redis
            self._redis_error = describe_error(error) or f"no reply within {CALL_SECONDS:g} s"
        else:
            self._redis_error = ""
        self.has_loaded = True

    async def _load(self) -> None:
        """Take the models from Redis, ignoring a malformed value."""
        text = await self._redis.get(self._key)
        with suppress(ValueError, RecursionError):
            if text and self._scheduler.models.is_blank():
                self._scheduler.models.remembered = parse_cards(json.loads(text))
