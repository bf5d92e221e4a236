"""Reads the lists of models of one service's servers, in the API that each server's profile names.

A server is asked for its models when it appears. After that it is asked only while requests arrive, because some
servers count the call as a request, which would keep an idle service from scaling to zero.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_gateway.pool.identify import SIGNATURE_ATTEMPTS, ProfileSearch, Recogniser
from trimtab_gateway.pool.model_client import KeyRefused, ModelClient, ModelListError, NoModelList
from trimtab_gateway.pool.models import ModelList
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.runtime.tasks import is_cancelled, wait_for_event

REFRESH_SECONDS = 10.0
"""Age at which a list of models is read again while requests arrive."""
MIN_REFRESH_SECONDS = 1.0
"""The least time between two calls to a server, however many requests name unknown models."""
MAX_RETRY_SECONDS = 60.0
"""Once the backoff after failed calls has reached this, only requests prompt another call."""
MISSING_LIST_SECONDS = 30.0
"""Age at which a server without a list is asked again while requests arrive. A proxy may have answered in its place."""
CALLS_PER_SERVICE = 4
"""New servers of one service that are asked at once, and as many known ones. More would delay requests."""


@dataclass(slots=True)
class _ServerState:
    """When a server was last asked for its models, and how that went."""

    asked_at: float = -inf
    has_list: bool = True
    is_list_wanted: bool = False
    lists_only_natively: bool = False
    error: str = ""
    failures: int = 0
    has_answered: bool = False
    search: ProfileSearch = field(default_factory=ProfileSearch)
    api_key: str | None = ""  # None: it needs one that the gateway does not have

    def record_attempt(self, now: float, *, has_failed: bool) -> None:
        """Note the end of a round of calls."""
        self.asked_at = now
        self.failures = min(self.failures + 1, 10) if has_failed else 0

    @property
    def retry_at(self) -> float:
        """When to ask again after a failure."""
        delay_seconds = MIN_REFRESH_SECONDS * 2.0 ** (self.failures - 1)
        return self.asked_at + delay_seconds if self.failures and delay_seconds < MAX_RETRY_SECONDS else inf


class ModelLists:
    """Keeps a pool's model catalog current.

    Args:
        on_change: called after each answer.

    Attributes:
        refreshed_at: the monotonic time at which the last completed pass over all servers began.
    """

    def __init__(
        self, pool: Pool, client: ModelClient, on_change: Callable[[], None], clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self._pool = pool
        self._client = client
        self._recogniser = Recogniser(client, {})
        self._on_change = on_change
        self._clock = clock
        self._servers: dict[str, _ServerState] = {}
        self._has_new_members = asyncio.Event()
        self._may_be_due = asyncio.Event()
        self._first_calls = asyncio.Semaphore(CALLS_PER_SERVICE)
        self._repeated_calls = asyncio.Semaphore(CALLS_PER_SERVICE)
        self._is_refresh_wanted = self._is_running = self._has_looked = False
        self.refreshed_at = -inf

    def on_members(self) -> None:
        """Forget the servers that have left, and look at any new ones."""
        members = self._pool.members.by_endpoint
        self._servers = {endpoint: server for endpoint, server in self._servers.items() if endpoint in members}
        self._has_new_members.set()

    def on_availability(self) -> None:
        """Look again at the servers that could not be recognised or read, or whose models were still loading."""
        self.on_members()
        for endpoint, server in self._servers.items():
            if self._pool.members.by_endpoint[endpoint].health.probe_error:
                continue
            if server.search.error:
                server.search.attempts_left = SIGNATURE_ATTEMPTS
            if server.error or server.search.error:  # its retries may have ended while it was down
                server.failures = 1
                self._may_be_due.set()
        if any(profile.listing and profile.ready for profile in self._pool.models.profiles):
            self.refresh()

    def refresh(self, max_age_seconds: float = 0.0) -> None:
        """Read the servers' models again soon, unless that was done within `max_age_seconds`."""
        if not self._is_refresh_wanted and self._clock.monotonic() - self.refreshed_at >= max_age_seconds:
            self._is_refresh_wanted = True
            self._may_be_due.set()

    def refresh_for_listing(self, max_age_seconds: float) -> float:
        """Have outdated lists read again, and return the value of `refreshed_at` from which they are current."""
        now = self._clock.monotonic()
        if not self._is_refresh_wanted and now - self.refreshed_at < max_age_seconds:
            return -inf
        self.refresh()
        return now

    @property
    def is_recognising(self) -> bool:
        """Whether a server that counts as generic may still turn out to be a known engine."""
        profile_of = self._pool.models.profile_of
        pending = (name for name, each in self._servers.items() if each.has_answered and each.search.attempts_left)
        return self._pool.settings.llm and any(profile_of(name).is_generic for name in pending)

    @property
    def awaits_first_look(self) -> bool:
        """Whether it is not known yet what the servers of a service that is not an LLM are."""
        pool = self._pool
        if pool.settings.llm or not (self._is_running and pool.servers) or pool.servers[0].inspection:
            return False
        return not (self._has_looked or pool.routes.profiles)

    def api_keys(self) -> set[str | None]:
        """Return the keys that the servers need: empty text for none, and None for one that the gateway lacks."""
        return {server.api_key for server in self._servers.values() if server.has_answered}

    def problems(self) -> list[str]:
        """Describe what could not be found out, for the log."""
        unusable = self._pool.members.addresses.unusable
        problems = [f"{endpoint} is left out: {reason}" for endpoint, reason in unusable.items()]
        down = set(self._pool.health.down_endpoints())  # the pool reports these
        servers = {endpoint: server for endpoint, server in self._servers.items() if endpoint not in down}
        failed = [(endpoint, server.error) for endpoint, server in servers.items() if server.error]
        if failed:
            endpoint, error = failed[0]
            more = f" and {len(failed) - 1} more" if len(failed) > 1 else ""
            problems.append(f"cannot read the models of {endpoint}{more}: {error}")
        for endpoint, server in servers.items():
            if server.search.error:
                problems.append(f"cannot identify {endpoint}, so its profile does not apply: {server.search.error}")
                break
        return problems

    async def run(self) -> None:
        """Ask the servers until cancelled. A new one never waits for a call to a known one that hangs."""
        self._is_running = True
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._ask_known_servers())
            while not is_cancelled():
                if new := self._find_new_servers():
                    self._servers |= new
                    tasks.create_task(self._ask_new_servers(new))
                self._on_change()
                await wait_for_event(self._has_new_members, None)

    def _find_new_servers(self) -> dict[str, _ServerState]:
        """Return the servers that have not been looked at, or whose models were not needed at that time."""
        pool = self._pool
        is_list_wanted = pool.models.is_enabled
        seen = {endpoint for endpoint, server in self._servers.items() if server.is_list_wanted or not is_list_wanted}
        if is_list_wanted:  # `serve` may recognise a server only after it has been asked
            seen -= {each for each in pool.models.unasked() if each in seen and self._has_new_api(each)}
        unseen = (
            each for each in (pool.models.unasked() if is_list_wanted else pool.members.by_endpoint) if each not in seen
        )
        is_resolving = pool.members.addresses.resolver.is_resolving
        profiles = {each: pool.models.profile_of(each) for each in unseen if not is_resolving(each)}
        return {
            endpoint: _ServerState(is_list_wanted=is_list_wanted, lists_only_natively=profile.lists_only_natively)
            for endpoint, profile in profiles.items()
        }

    def _has_new_api(self, endpoint: str) -> bool:
        """Return whether a server lists its models elsewhere than where it was last asked."""
        return self._pool.models.profile_of(endpoint).lists_only_natively != self._servers[endpoint].lists_only_natively

    def _seconds_until(self, due_at: float) -> float | None:
        """Return how long to wait for an event at most; None if nothing is due."""
        return None if due_at == inf else max(due_at - self._clock.monotonic(), 0.0)

    async def _ask_new_servers(self, new: dict[str, _ServerState]) -> None:
        """Ask servers for the first time."""
        started_at = self._clock.monotonic()
        await asyncio.gather(*(self._ask(endpoint, server, self._first_calls) for endpoint, server in new.items()))
        if new.keys() == self._servers.keys():
            self.refreshed_at = max(self.refreshed_at, started_at)
        self._may_be_due.set()  # a failed call is retried

    async def _ask_known_servers(self) -> None:
        """Ask the servers that are due for a retry, or all that have a list if a refresh is wanted, until cancelled."""
        while not is_cancelled():
            now = self._clock.monotonic()
            is_refresh = self._is_refresh_wanted and now - self.refreshed_at >= MIN_REFRESH_SECONDS
            if is_refresh:
                self._is_refresh_wanted = False
            calls = [
                self._ask(endpoint, server, self._repeated_calls)
                for endpoint, server in self._servers.items()
                if now >= server.retry_at or (is_refresh and self._has_list(endpoint, server))
            ]
            await asyncio.gather(*calls)
            if is_refresh:
                self.refreshed_at = now
                self._on_change()
            due_times = [server.retry_at for server in self._servers.values()]
            if self._is_refresh_wanted:
                due_times.append(self.refreshed_at + MIN_REFRESH_SECONDS)
            await wait_for_event(self._may_be_due, self._seconds_until(min(due_times, default=inf)))

    def _has_list(self, endpoint: str, server: _ServerState) -> bool:
        """Return whether a server may list its models, in any API."""
        is_outdated = self._clock.monotonic() - server.asked_at >= MISSING_LIST_SECONDS
        return server.has_list or is_outdated or self._pool.models.profile_of(endpoint).listing is not None

    async def _ask(self, endpoint: str, server: _ServerState, calls: asyncio.Semaphore) -> None:
        """Find out what one server is, and read its models into the catalog if routing needs them."""
        pool = self._pool
        member = pool.members.by_endpoint.get(endpoint)
        if member is not None and member.address and not (pool.settings.llm or member.inspection):
            async with calls:
                await self._recognise(endpoint, member.upstream, server.search, None)
        profile = pool.models.profile_of(endpoint)
        server.lists_only_natively = profile.lists_only_natively
        if pool.models.is_enabled and not profile.lists_only_natively:
            await self._ask_for_models(endpoint, server, calls)
            return
        server.error = ""
        if profile.listing is not None:
            server.has_answered = True
            async with calls:
                await self._read_native_list(endpoint, pool.members.addresses.upstream(endpoint), server)
            pool.models.record(endpoint, None)
        server.record_attempt(self._clock.monotonic(), has_failed=bool(server.error or server.search.error))
        self._on_change()

    async def _ask_for_models(self, endpoint: str, server: _ServerState, calls: asyncio.Semaphore) -> None:
        """Read `GET /v1/models`, and recognise an LLM server whose models do not identify it."""
        cards = None
        error = ""
        is_reachable = True
        try:
            async with calls:
                upstream = self._pool.members.addresses.upstream(
                    endpoint
                )  # without an address if it has left in the meantime
                cards = await self._client.fetch(upstream) if upstream.address else None
            if cards is not None:
                if not server.has_list:  # its other pages were missing too
                    server.search.attempts_left = SIGNATURE_ATTEMPTS
                server.has_answered = server.has_list = True
                server.api_key = self._client.key_of(upstream)
        except NoModelList:
            server.has_answered = True
            server.has_list = False
        except ModelListError as failure:
            error = str(failure)
            if isinstance(failure, KeyRefused):
                server.has_answered = True
                server.api_key = None
            else:
                is_reachable = False
                server.search.attempts_left = SIGNATURE_ATTEMPTS  # another program may take over the port
        server.error = error
        server.record_attempt(self._clock.monotonic(), has_failed=bool(error or not upstream.address))
        self._pool.models.record(endpoint, cards)
        self._on_change()
        if upstream.address and is_reachable:
            async with calls:
                if self._pool.settings.llm and (cards is None or cards.profile.is_generic):
                    await self._recognise(endpoint, upstream, server.search, cards)
                await self._read_native_list(endpoint, upstream, server)

    async def _recognise(
        self, endpoint: str, upstream: Upstream, search: ProfileSearch, cards: ModelList | None
    ) -> None:
        """Record a server's profile, unless the search for it has ended."""
        if not search.attempts_left:
            return
        profile = await self._recogniser.find_profile(upstream, search, cards, is_llm=self._pool.settings.llm)
        if not search.error:
            profiles = self._client.profiles
            unrecognised = profiles.openai if self._pool.models.has_list(endpoint) else profiles.http
            self._pool.record_profile(endpoint, profile or unrecognised)
        self._has_looked = True
        self._on_change()

    async def _read_native_list(self, endpoint: str, upstream: Upstream, server: _ServerState) -> None:
        """Read a server's models from its own API, if its profile has one. After a failure, the last list stays."""
        if (listing := self._pool.models.profile_of(endpoint).listing) is None:
            return
        try:
            with suppress(NoModelList):
                self._pool.models.record_native_list(endpoint, await self._client.read_listing(upstream, listing))
        except ModelListError as failure:
            server.error = server.error or str(failure)
