"""The pool of one service's servers, which joins their membership, the ranking's advice and their health.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import partial
from itertools import islice
from math import inf

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.shared_state import EndpointStats, SharedState
from trimtab.contract import Admission, Endpoint
from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_gateway.capacity.record import stated_slots
from trimtab_gateway.engines.load_time import LoadTime
from trimtab_gateway.engines.model_cache import ModelCache
from trimtab_gateway.engines.predictions import compare_speeds
from trimtab_gateway.engines.reading import Reading, combine
from trimtab_gateway.engines.speed import DEFAULT_SECONDS_PER_BYTE, Speeds, beyond_tolerance
from trimtab_gateway.engines.state import EngineState
from trimtab_gateway.pool.address import NO_UPSTREAM, AddressBook, host_and_port
from trimtab_gateway.pool.advice import advise
from trimtab_gateway.pool.dns import Resolver
from trimtab_gateway.pool.health import NOT_PROBED, STALL_MEMORY_SECONDS, Health, HealthState
from trimtab_gateway.pool.identify import Inspection
from trimtab_gateway.pool.life_cycle import DRAIN_SECONDS, Drain, PendingResults, Startup
from trimtab_gateway.pool.membership import Member, MembershipSource
from trimtab_gateway.pool.models import ModelCatalog
from trimtab_gateway.pool.routes import ServiceRoutes
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.pool.upstream import IP_SUFFIX, Upstream, Upstreams
from trimtab_gateway.profiles.catalog import Profiles
from trimtab_gateway.profiles.profile import Profile
from trimtab_gateway.request.headers import Request
from trimtab_gateway.runtime.lag import Lag

SLEEP_SECONDS = 60.0
"""How long the pods that were running at a scale to zero get no requests.

The controller announces it first, and then removes them. If they are still there after this time, it has failed to.
"""
PROGRESS_SECONDS = 15.0
"""An engine that has produced output this recently is full, and not hung. Its prefixes then stay with it."""
MIN_STALL_SECONDS = 0.6
"""The margin by which a first token must be overdue. More sends more requests to an engine that hangs."""
MAX_STALL_SECONDS = 60.0
"""A stalled engine is tried again after this long, so that one request that hangs cannot close it for good."""
MAX_PEERS = 8
"""The servers with which a silent one is compared. More cost CPU time whenever a client leaves."""

MAX_MODEL_CHARACTERS = 256
"""The part of a model's name that counts, which bounds the memory for it."""


class Tier(IntEnum):
    """The order in which servers are used. A request goes to the lowest tier that can answer it."""

    NORMAL = 0
    STALLED = 1
    STARTING = 2
    UNWEIGHTED = 3
    """Ejected by the controller, or terminating."""
    DOWN = 4
    ASLEEP = 5
    """Put to sleep. It gets no inference even as a last resort, because that would hang."""


@dataclass(slots=True, weakref_slot=True, eq=False)
class Server:
    """One address that answers requests, with its health and its models.

    Attributes:
        endpoint: its name in the ranking and in Redis.
        stats: its weight, load, latency and failures.
        upstream: how to reach it.
        address: the IP:PORT by which the proxy knows it; empty if it has none.
        description: what its membership source knows about it, such as its kind; may be empty.
        engines: one for each data-parallel rank.
        model_cache: the models in its memory.
        reports_sleep: whether its readings say if it has been put to sleep.
        commanded_at: when it last confirmed a command to sleep or wake up.
        inspection: what is known about a listed URL; None for any other server.
        awaits_inspection: whether that URL has been down, and must be identified again.
        drain: None until it is removed.
    """

    pool: Pool
    endpoint: str
    ready_at: float | None
    stats: EndpointStats
    health: Health
    address: str = ""
    tier: Tier = Tier.NORMAL
    description: str = ""
    engines: Sequence[Engine] = ()
    model_cache: ModelCache = field(init=False)
    upstream: Upstream = NO_UPSTREAM
    reports_sleep: bool = False
    is_asleep: bool = False
    has_slept: bool = False
    commanded_at: float = -inf
    inspection: Inspection | None = None
    awaits_inspection: bool = False
    startup: Startup = field(default_factory=Startup)
    drain: Drain | None = None
    results: PendingResults = field(default_factory=PendingResults)

    def __post_init__(self) -> None:
        self.model_cache = ModelCache(self.pool.load_time)

    @property
    def profile(self) -> Profile:
        """What it has been recognised as."""
        return self.pool.models.profile_of(self.endpoint) if self.drain is None else self.drain.profile

    @property
    def location(self) -> object:
        """What identifies it under any name, and in any service."""
        upstream = self.upstream
        return upstream.real_addresses or (upstream.address,), upstream.server_name, upstream.base_path

    def has_awaited_results(self, now: float) -> bool:
        """Return whether it is draining, and a client may still return for a result."""
        return self.drain is not None and self.results.are_awaited(now, removed_at=self.drain.deadline - DRAIN_SECONDS)

    def record_reading(self, reading: Reading, now: float) -> None:
        """Correct the engines' states. The load of another number of ranks cannot be assigned to them."""
        self.model_cache.record_report(reading, now)
        self.pool.reports_models |= reading.loaded_models is not None
        by_rank = [combine(reading.engines)] if len(self.engines) == 1 < len(reading.engines) else reading.engines
        for number, engine in enumerate(self.engines):
            engine.state.capacity.batch.assumed = reading.assumed_slots
            if len(by_rank) == len(self.engines):
                self.pool.speeds.record_counters(by_rank[number], engine.state.last_reading)
                self.pool.timed_tokens += engine.state.record_reading(by_rank[number], now)
            else:
                engine.state.refresh(now)


class Engine:
    """One scheduler with its batch and its KV cache: a data-parallel rank, or a whole server that has no ranks.

    Attributes:
        rank: its number; None if the server has no others.
        name: the endpoint, followed by `#` and the number for a rank.
        health: that of its server.
        turn: its place among equally good engines, where the lowest goes first.
    """

    __slots__ = (
        "__weakref__",
        "endpoint",
        "health",
        "name",
        "pool",
        "rank",
        "server",
        "state",
        "stats",
        "tier",
        "turn",
    )

    def __init__(self, server: Server, stats: EndpointStats, rank: int | None = None) -> None:
        self.server = server
        self.pool = server.pool
        self.endpoint = server.endpoint
        self.health = server.health
        self.tier = server.tier
        self.stats = stats
        self.name = stats.name
        self.rank = rank
        self.turn = 0.0
        self.state = EngineState(stats)

    @property
    def address(self) -> str:
        """Its server's IP:PORT."""
        return self.server.address

    @property
    def is_failing(self) -> bool:
        """Whether its requests have been failing, so that looking empty is no reason to prefer it."""
        return self.health.has_recent_failures

    @property
    def has_claimed_trial(self) -> bool:
        """Whether its server's breaker is open, and admission is about to send it a request."""
        return self.health.breaker.is_open and self.state.capacity.claims.pending > 0

    def prefill_seconds(self, uncached_bytes: float, now: float, *, may_guess: bool = True) -> float:
        """Estimate how long it takes to process this much prompt text. Without a measured speed or a guess, it is 0."""
        slowdown = self.pool.slowdowns(now).get(self.endpoint, 1.0)
        speeds = self.pool.speeds
        guess = DEFAULT_SECONDS_PER_BYTE if may_guess else 0.0
        return uncached_bytes * (speeds.seconds_per_byte or speeds.reported_seconds_per_byte or guess) * slowdown

    def is_stalled(self, now: float) -> bool:
        """Return whether a first token is overdue, and the engine produces no other output."""
        oldest = self.state.oldest_unstarted
        may_be_loading = self.server.model_cache.swaps
        if oldest is None or may_be_loading or now - self.state.progressed_at <= PROGRESS_SECONDS:
            return False
        overdue_seconds = now - oldest.sent_at - 2.0 * self.prefill_seconds(oldest.uncached_bytes, now)
        return MIN_STALL_SECONDS < overdue_seconds < MAX_STALL_SECONDS

    @property
    def keeps_its_models(self) -> bool:
        """Whether it is an LLM engine that loads its model once. Its adapters are routed by their lists."""
        profile = self.server.profile
        is_known_engine = self.state.reports_batch or (profile.is_llm and not profile.swaps_models)
        return is_known_engine and self.server.model_cache.reported is None

    def has_loaded(self, model: str) -> bool:
        """Return whether a model is in memory, or is being loaded for another request."""
        return self.keeps_its_models or model in self.server.model_cache.held

    def wait_seconds(self, now: float) -> float:
        """Estimate how long one more request would wait for a slot, by its models' times."""
        requests = max(self.state.requests, self.state.occupied_slots) + self.state.capacity.claims.pending
        return self.server.model_cache.wait_seconds(requests, self.state.parallel_requests, now)


class Pool:
    """The servers of one policy.

    Args:
        state: keeps the servers' statistics, and reads the ranking.

    Attributes:
        sources: the membership sources. The first one that knows the servers decides.
        source: that source; None while none does.
        settings: `policy_settings`, updated with those of any ranking.
        policy_settings: the settings from the flags or the policy's file.
        has_inferred_slots: whether requests wait because a server has been seen to refuse them while it is busy.
        has_recent_refusal: whether a server has refused a prediction, perhaps because another gateway had filled it.
        has_had_trials: whether a failing server has ever been due for a trial. Until then, routing skips that check.
        members: the servers that are starting or ready, by endpoint.
        draining: the others, which get only follow-ups.
        servers: the members that have an address, and so can get requests.
        engines: the engines of those servers.
        all_engines: the same with those of the draining servers.
        speeds: how fast each server prefills, compared with the others.
        load_time: how long they take to load a model.
        reports_models: whether one has reported which models it has loaded.
        timed_tokens: the output tokens whose latency the readings have reported.
        neighbours: the pools of other services that have one of this service's models.
        is_asleep: whether the service is scaled to zero, and will scale up for a request.
        lag: how far the picker is behind.
        on_update: called after `update`.
        on_availability: called when a server has gone down or come back.
        on_suspicion: called when a server needs a probe.
    """

    def __init__(
        self,
        state: SharedState,
        clock: Clock = SYSTEM_CLOCK,
        upstreams: Upstreams | None = None,
        profiles: Profiles | None = None,
    ) -> None:
        self._clock = clock
        self._by_address: dict[str, Server] = {}
        self._serving: list[Server] | None = None  # caches `serving`
        self._engines_by_name: dict[str, Engine] = {}
        self._stalled: Collection[str] = ()
        self._listed: Collection[str] = ()  # the endpoints of the last update
        self._locations: Collection[object] = ()
        self._stalled_at = 0.0
        self._current_turn = 0.0
        self._slowdowns_by_weight: Mapping[str, float] = {}
        self._sleep_started_at: float | None = None
        self._put_to_sleep: frozenset[tuple[str, float | None]] = frozenset()
        self.state = state
        self.policy = state.policy
        self.sources: Sequence[MembershipSource] = ()
        self.source: MembershipSource | None = None
        self.settings = self.policy_settings = ServiceSettings()
        self.has_had_trials = False
        self.has_waiting_submissions = False
        self.has_inferred_slots = self.has_recent_refusal = False
        self.members: dict[str, Server] = {}
        self.draining: dict[str, Server] = {}
        self.servers: list[Server] = []
        self.engines: list[Engine] = []
        self.all_engines: list[Engine] = []
        self.speeds = Speeds()
        self.load_time = LoadTime()
        self.reports_models = False
        self.timed_tokens = 0.0
        self.neighbours: Sequence[Pool] = ()
        self.resolver = Resolver(clock)
        self.addresses = AddressBook(self.resolver, upstreams or Upstreams())
        self.models = ModelCatalog(profiles)
        self._routes = ServiceRoutes(self.models.all_profiles)
        self._routes_basis = (-1, False, False)
        self.is_asleep = False
        self.lag = Lag()
        self.on_update: Callable[[], None] = lambda: None
        self.on_availability: Callable[[], None] = lambda: None
        self.on_suspicion: Callable[[Server], None] = lambda _: None
        state.follow_ranking(self.update)

    # Loaded models

    @property
    def swaps_models(self) -> bool:
        """Whether the servers are known to load models on demand."""
        return self.reports_models or self.load_time.seconds is not None

    @property
    def may_swap_models(self) -> bool:
        """Whether they do, or the responses have yet to rule that out."""
        return self.load_time.is_undecided or self.swaps_models

    def model_of(self, request: Request) -> str:
        """Return the model that a request needs in memory; empty if it names none."""
        return self.models.listed_name(request.checkpoint or request.model)[:MAX_MODEL_CHARACTERS]

    # Membership and advice

    @property
    def is_loading(self) -> bool:
        """Whether a source or Redis has yet to give its first answer, which may change the servers."""
        awaits_ranking = not (self.members or self.state.has_tried_redis)
        return awaits_ranking or any(source.is_loading for source in self.sources)

    @property
    def limit(self) -> int | None:
        """The concurrency limit of all gateways together; None if there is none."""
        if (ranking := self.state.ranking) is not None:
            return ranking.limit
        rules = self.settings.concurrency
        return None if rules is None else base_limit(rules, len(self.serving()))

    def update(self) -> None:
        """Rebuild the pool from its membership source and the ranking."""
        ranking = self.state.ranking
        self.settings = self.policy_settings
        if ranking is not None:
            self.settings = self.settings.updated_with(ranking.gateway_settings)
        listed = self._read_members()
        members = self._without_sleeping([member for member in listed if not member.is_draining])
        rows = advise(members, ranking, self.settings, have_weights_expired=self.state.have_weights_expired)
        if self.addresses.resolver is self.resolver:
            self.resolver.set_endpoints(member.endpoint for member in members)
            members, rows = self._expand_names(members, rows)
        previous = [*self.draining.values(), *self.servers]
        all_stats = self.state.install(rows, self.settings)
        self.members = {m.endpoint: self._server_for(m, stats) for m, stats in zip(members, all_stats, strict=True)}
        self.addresses.set_endpoints(self.members)
        self._update_draining(previous, listed)
        for row in rows:
            engines = self.members[row.endpoint].engines
            for engine in engines:
                engine.state.cache_tokens = row.cache_tokens and row.cache_tokens // len(engines)
        self.speeds.keep_only(self.members)
        top_weight = max((row.weight for row in rows), default=0.0)
        self._slowdowns_by_weight = beyond_tolerance({r.endpoint: top_weight / r.weight for r in rows if r.weight})
        self.models.set_endpoints(list(self.members), self.settings.models)
        for member in members:
            is_engine = self.models.profile_of(member.endpoint).lists_models  # its list of models has identified it
            if member.profile is not None and not (is_engine and member.profile.is_generic):
                self.record_profile(member.endpoint, member.profile)
        self._apply_addresses()
        self._keep_results(previous)
        self.on_update()

    def record_profile(self, endpoint: str, profile: Profile) -> None:
        """Store what a server has been recognised as, and have it asked whether it is ready."""
        server = self.members.get(endpoint)
        if server is not None and server.profile is not profile:
            self.models.record_profile(endpoint, profile)
            if profile.ready is not None:
                self.suspect(server)

    @property
    def routes(self) -> ServiceRoutes:
        """The routes that the servers' profiles describe."""
        settings = self.settings
        if (basis := (self.models.version, settings.llm, settings.has_openai_api)) != self._routes_basis:
            self._routes_basis = basis
            self._routes.set_profiles(self.models.profiles, is_llm=settings.llm, has_openai_api=settings.has_openai_api)
        return self._routes

    def _expand_names(self, members: Sequence[Member], rows: list[Endpoint]) -> tuple[list[Member], list[Endpoint]]:
        """Repeat each member and its row for every server behind its host name."""
        all_members = []
        all_rows = []
        for member, row in zip(members, rows, strict=True):
            for endpoint in self.resolver.expand(member.endpoint):
                is_same = endpoint == member.endpoint
                all_members.append(member if is_same else replace(member, endpoint=endpoint))
                all_rows.append(row if is_same else replace(row, endpoint=endpoint))
        return all_members, all_rows

    def _apply_addresses(self) -> None:
        """Give each server its current address from the address book."""
        now = self._clock.monotonic()
        for server in self.members.values():
            server.upstream = self.addresses.upstream(server.endpoint)
            server.address = server.upstream.address
            self.update_health(server, now)
        self.servers = [server for server in self.members.values() if server.address]
        self.engines = [engine for server in self.servers for engine in server.engines]
        self.all_engines = self.engines + [engine for server in self.draining.values() for engine in server.engines]
        self._engines_by_name = {engine.name: engine for engine in self.engines}
        self._serving = None
        self._locations = {server.location for server in self.servers}
        self._by_address = {server.address: server for server in self.servers}
        for server in self.servers:
            if server.health.needs_probe:
                self.on_suspicion(server)

    def check_sleep(self) -> None:
        """Return to the pods that a scale to zero should have removed by now. Call this regularly."""
        started_at = self._sleep_started_at
        if self._put_to_sleep and started_at is not None and self._clock.monotonic() - started_at >= SLEEP_SECONDS:
            self._put_to_sleep = frozenset()
            self.update()

    def _read_members(self) -> Sequence[Member]:
        """Return the servers according to the first source that knows them."""
        for source in self.sources:
            members = source.members(self.state.ranking)
            if members is not None:
                self.source = source
                return members
        self.source = None
        return ()

    def _without_sleeping(self, members: Sequence[Member]) -> Sequence[Member]:
        """Leave out the servers that a scale to zero is removing. Any other server ends the sleep."""
        if not self.state.asleep:
            self._sleep_started_at = None
            self.is_asleep = False
            return members
        if self._sleep_started_at is None:
            self._sleep_started_at = self._clock.monotonic()
            self._put_to_sleep = frozenset((member.endpoint, member.ready_at) for member in members)
        awake = [m for m in members if not m.is_terminating and (m.endpoint, m.ready_at) not in self._put_to_sleep]
        self.is_asleep = not awake
        return awake

    def _server_for(self, member: Member, stats: EndpointStats) -> Server:
        """Return a member's record. A pod that has become ready again, or has another's address, gets a new one."""
        server = self.members.get(member.endpoint)
        if server is None or server.ready_at != member.ready_at:
            # A ready pod may not listen at all, like the workers of a multi-node replica.
            is_proven = member.ready_at is None
            server = Server(self, member.endpoint, member.ready_at, stats, Health(stats, is_proven=is_proven))
            server.is_asleep = server.has_slept = member.is_asleep
            self.speeds.forget(member.endpoint)
        server.description = member.description
        server.inspection = member.inspection
        if member.inspection is not None:
            server.startup = member.inspection.startup
        rank_stats = self.state.ranks_of(stats)
        if max(len(rank_stats), 1) != len(server.engines):
            ranks = [Engine(server, each, number) for number, each in enumerate(rank_stats)]
            server.engines = ranks or [Engine(server, stats)]
        return server

    # Life cycle

    def record_start(self, server: Server, *, is_starting: bool) -> None:
        """Note whether a new server says that it is not ready yet."""
        if is_starting != server.startup.is_starting:
            server.startup.is_starting = is_starting
            self.update_health(server, self._clock.monotonic())
            self.on_availability()

    def _update_draining(self, previous: Sequence[Server], listed: Sequence[Member]) -> None:
        """Keep the servers that are no longer members for their follow-ups, unless they are known to be gone."""
        servers = {server.endpoint: server for server in previous}
        for server in previous:
            if (endpoint := self._displaced_endpoint(server)) and endpoint not in servers:
                servers[endpoint] = self._adopt(endpoint, server.upstream)
                servers[endpoint].results = server.results
                server.results = PendingResults()
        for member in listed:
            if member.is_draining and member.endpoint not in servers and member.endpoint not in self._listed:
                with suppress(ValueError):  # it has no address
                    servers[member.endpoint] = pod = self._adopt(member.endpoint, self.addresses.build(member.endpoint))
                    pod.results.record_use(self._clock.monotonic())  # it had tasks before this gateway started
        self._listed = {member.endpoint for member in listed}
        lists_draining = self.source is not None and self.source.lists_draining
        self.draining = {}
        for endpoint, server in servers.items():
            if endpoint not in self.members and (endpoint in self._listed or not lists_draining):
                server.drain = server.drain or Drain(self._clock.monotonic() + DRAIN_SECONDS, server.profile)
                self.draining[endpoint] = server

    def _displaced_endpoint(self, server: Server) -> str:
        """Return a new endpoint for a server whose host name now stands for another; empty for any other server."""
        old = server.upstream
        new = self.addresses.upstream(server.endpoint)
        if new is old or not new.address or old.server_name:  # an HTTPS name stands for one ingress
            return ""
        address = (*old.real_addresses, old.address)[0]
        ip, _ = host_and_port(address) or ("", 0)
        return "" if address in (new.address, *new.real_addresses) else f"{server.endpoint}{IP_SUFFIX}{ip}"

    def _adopt(self, endpoint: str, upstream: Upstream) -> Server:
        """Return a record for a draining server that has not been a member under this endpoint."""
        stats = EndpointStats(endpoint)
        server = Server(self, endpoint, None, stats, Health(stats, is_proven=True), upstream.address, upstream=upstream)
        server.engines = [Engine(server, stats)]
        return server

    def _keep_results(self, previous: Sequence[Server]) -> None:
        """Let a server that is listed again, or under another name, keep its unfetched tasks."""
        results = {server.location: server.results for server in previous if server.drain is not None}
        for server in self.servers if results else ():
            server.results = results.get(server.location, server.results)

    def forget(self, server: Server) -> None:
        """End a server's drain."""
        if self.draining.get(server.endpoint) is server:
            del self.draining[server.endpoint]
            self.all_engines = [engine for engine in self.all_engines if engine.server is not server]
            self.on_availability()

    @property
    def is_draining(self) -> bool:
        """Whether a removed server may still have requests or tasks."""
        return any(server.drain and not server.drain.is_drained for server in self.draining.values())

    @property
    def has_awaited_results(self) -> bool:
        """Whether a client may still return to a removed server."""
        now = self._clock.monotonic()
        return any(server.has_awaited_results(now) for server in self.draining.values())

    def draining_engines(self, name: str) -> Sequence[Engine]:
        """Return the engines of a draining server, or the one of them that has this name."""
        engines = self.all_engines[len(self.engines) :]
        return [engine for engine in engines if name in (engine.name, engine.endpoint)]

    def draining_holders(self, request: Request) -> Sequence[Engine]:
        """Return the draining engines to which a follow-up is bound; none for any other request."""
        return () if request.holder is None else self.draining_engines(request.holder.name)

    # Health

    def set_neighbours(self, pools: Sequence[Pool]) -> None:
        """Set the pools with whose servers these are compared to find outliers, such as one that answers only 404."""
        self.neighbours = pools
        self.state.compare_with([server.stats for pool in pools for server in pool.serving()])

    def refresh(self, now: float) -> None:
        """Bring the statistics and the health of all servers up to date, if that is due."""
        if self.state.refresh_if_due(now):
            for server in self.servers:
                server.health.check_silence(partial(self.peers_of, server), now)
                self.update_health(server, now)
            for engine in self.all_engines:
                engine.state.refresh(now)
            self._record_stalls(now)
            compare_speeds([] if self.settings.llm else [engine.state.predictions for engine in self.engines], now)
            self._update_capacities(now)

    def stated_slots(self, rules: Admission) -> float:
        """Return the most predictions that one engine may have by these rules."""
        return stated_slots(rules, self.limit, len(self.serving()), len(self.serving_engines()))

    def _update_capacities(self, now: float) -> None:
        """Record the stated slots, and whether a wait in the gateway would avoid a server's refusal."""
        settings = self.settings
        stated = self.stated_slots(settings.limits.servers)
        is_worth_waiting = has_refused = False
        for engine in self.engines:
            capacity = engine.state.capacity
            runs_predictions = capacity.runs_predictions or not settings.llm
            capacity.stated = stated if runs_predictions else inf
            reader = engine.server.profile.reader
            capacity.has_no_queue = reader.refuses_when_busy
            capacity.reported = reader.slots or capacity.reported
            is_worth_waiting |= runs_predictions and capacity.learner.refuses_when_busy
            has_refused |= capacity.learner.has_refused_recently(now)
        self.has_inferred_slots = settings.may_infer_slots and is_worth_waiting
        self.has_recent_refusal = settings.may_infer_slots and has_refused and not settings.llm

    def update_health(self, server: Server, now: float) -> None:
        """Derive a server's health state and tier from the latest evidence."""
        health = server.health
        health.update(now, is_implausibly_fast=self.state.is_implausibly_fast(server.stats))
        if health.state is HealthState.DOWN:
            tier = Tier.DOWN
            for engine in server.engines:
                engine.state.capacity.learner.record_outage()
        elif server.is_asleep:
            tier = Tier.ASLEEP
        elif not server.stats.weight:
            tier = Tier.UNWEIGHTED
        elif server.startup.is_starting:
            tier = Tier.STARTING
        elif (health.breaker.is_open or health.state is HealthState.STALLED) and not health.breaker.is_trial_due(now):
            tier = Tier.STALLED
        else:
            tier = Tier.NORMAL
            self.has_had_trials |= health.breaker.is_open
        if tier is not server.tier:
            server.tier = tier
            self._serving = None
        for engine in server.engines:
            is_stalled = engine.name in self._stalled and now < self._stalled_at + STALL_MEMORY_SECONDS
            engine.tier = max(tier, Tier.STALLED) if is_stalled else tier

    def peers_of(self, server: Server) -> list[Health]:
        """Return the health of some other servers that work, also in other services that have the same model."""
        others = (each.health for pool in (self, *self.neighbours) for each in pool.serving() if each is not server)
        return list(islice((health for health in others if not health.breaker.is_open), MAX_PEERS))

    def suspect(self, server: Server) -> None:
        """Have a server probed, because a request has failed in a way that a dead server would cause."""
        server.health.needs_probe = True
        self.on_suspicion(server)

    def record_probe(self, server: Server, error: str) -> None:
        """Apply a probe's result, where an empty error means that the server is up."""
        has_changed = error != server.health.probe_error
        server.health.record_probe(error)
        self.update_health(server, self._clock.monotonic())
        if has_changed:
            self.on_availability()

    def record_sleep(self, server: Server, *, is_asleep: bool) -> None:
        """Note whether a server has been put to sleep."""
        if is_asleep != server.is_asleep:
            server.is_asleep = is_asleep
            server.has_slept = True
            self.update_health(server, self._clock.monotonic())
            self.on_availability()

    def record_command(self, server: Server, path: str) -> None:
        """Apply a successful request to sleep or wake up at once, since the client's next one follows at once."""
        if server.reports_sleep and path.endswith(("/sleep", "/wake_up")):
            server.commanded_at = self._clock.monotonic()
            self.record_sleep(server, is_asleep=path.endswith("/sleep"))

    def _record_stalls(self, now: float) -> None:
        """Find the engines that may hang. One stalled rank does not stall its server's others."""
        earlier = self._stalled
        read_until = now - 2.0 * self.lag.seconds(now)  # both the route and the first token's report are delayed
        names = {engine.name for engine in self.engines if engine.is_stalled(read_until)}
        self._stalled = names
        self._stalled_at = now
        for name in {*names, *earlier}:
            if engine := self.engine(name):
                server = engine.server
                server.health.record_stall(is_stalled=name in names and engine.rank is None, now=now)
                self.update_health(server, now)
                if name not in earlier:
                    self.suspect(server)

    def problems(self) -> list[str]:
        """Describe what is wrong with the membership sources and the servers, for the log."""
        problems = [source.problem for source in self.sources if source.problem]
        by_state: dict[str, list[str]] = {}
        for server in self.servers:
            if server.health.probe_error not in ("", NOT_PROBED):
                by_state.setdefault(f"down ({server.health.probe_error})", []).append(server.endpoint)
            elif server.is_asleep:
                by_state.setdefault("asleep", []).append(server.endpoint)
            elif server.health.breaker.is_hung:
                by_state.setdefault("stalled (it finishes no requests while others do)", []).append(server.endpoint)
            elif server.health.state is HealthState.FAILING:
                by_state.setdefault("failing (its last requests have all failed; see its log)", []).append(
                    server.endpoint
                )
        for state, (first, *others) in by_state.items():
            more = f", and so are {len(others)} more" if others else ""
            problems.append(f"{first} is {state}{more}")
        return problems

    # Lookups

    @property
    def are_all_servers_asleep(self) -> bool:
        """Whether there are servers, and all have been put to sleep. Unlike with `is_asleep`, no request wakes them."""
        return bool(self.servers) and self.serving()[0].tier is Tier.ASLEEP

    def down_endpoints(self) -> list[str]:
        """Return the endpoints that fail the probe."""
        return [endpoint for endpoint, server in self.members.items() if server.tier is Tier.DOWN]

    def serving(self) -> list[Server]:
        """Return the servers that requests go to: those that are up and have a weight, or else the last resorts."""
        if self._serving is None:
            worst_tier = max(min((server.tier for server in self.servers), default=Tier.NORMAL), Tier.STALLED)
            self._serving = [server for server in self.servers if server.tier <= worst_tier]
        return self._serving

    def serving_engines(self) -> list[Engine]:
        """Return the engines of the servers that requests go to."""
        if len(self.serving()) == len(self.servers):
            return self.engines
        return [engine for server in self.serving() for engine in server.engines]

    def slowdowns(self, now: float) -> Mapping[str, float]:
        """Return the factor by which each slow server is slower. Without any first tokens, the weights tell."""
        measured = self.speeds.slowdowns(now)
        return measured if self.speeds.seconds_per_byte else self._slowdowns_by_weight

    def take_turn(self, engine: Engine) -> None:
        """Move an engine back in line by the inverse of its weight, as in start-time fair queueing."""
        self._current_turn = max(self._current_turn, engine.turn)
        engine.turn = self._current_turn + engine.server.stats.inverse_weight

    def engine(self, name: str) -> Engine | None:
        """Return the engine with this name, if it can get requests."""
        return self._engines_by_name.get(name)

    def has_member_like(self, server: Server) -> bool:
        """Return whether a server of any pool is a member of this one, under any name."""
        return server.location in self._locations

    def server_at(self, address: str) -> Server | None:
        """Return the server with this IP:PORT."""
        return self._by_address.get(address)
