"""A server of a pool, and its engines. This module does no I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf
from typing import Protocol

from trimtab.balancer.shared_state import EndpointStats, SharedState
from trimtab_gateway.engines.load_time import LoadTime
from trimtab_gateway.engines.model_cache import ModelCache
from trimtab_gateway.engines.reading import Reading, combine
from trimtab_gateway.engines.speed import DEFAULT_SECONDS_PER_BYTE, Speeds
from trimtab_gateway.engines.state import EngineState
from trimtab_gateway.pool.address import NO_UPSTREAM
from trimtab_gateway.pool.hang import Hang
from trimtab_gateway.pool.health import Health
from trimtab_gateway.pool.identify import Inspection
from trimtab_gateway.pool.life_cycle import DRAIN_SECONDS, PendingResults, ServerDrain, Startup
from trimtab_gateway.pool.models import ModelCatalog
from trimtab_gateway.pool.routes import ServiceRoutes
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.profile import Profile
from trimtab_gateway.request.headers import Request

PROGRESS_SECONDS = 15.0
"""An engine that has produced output this recently is full, and not hung. Its prefixes then stay with it."""
MIN_STALL_SECONDS = 0.6
"""The margin by which a first token must be overdue. More sends more requests to an engine that hangs."""
MAX_STALL_SECONDS = 60.0
"""A stalled engine is tried again after this long, so that one request that hangs cannot close it for good."""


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


class PoolHealth(Protocol):
    """The part of `FleetHealth` that a request uses to report on its server, and to compare it with others."""

    hang: Hang

    def suspect(self, server: Server) -> None:
        """Have a server probed."""

    def record_probe(self, server: Server, error: str) -> None:
        """Apply a probe's result, where an empty error means that the server is up."""

    def record_command(self, server: Server, path: str) -> None:
        """Apply a successful request to sleep or wake up."""

    def update(self, server: Server, now: float) -> None:
        """Derive a server's health state and tier from the latest evidence."""

    def serving(self) -> list[Server]:
        """Return the servers that requests go to."""

    def peers_of(self, server: Server) -> list[Health]:
        """Return the health of some other servers that work."""


class ServerPool(Protocol):
    """The part of `Pool` that can be reached from a server. Membership and upkeep are left to the pool's owner."""

    state: SharedState
    policy: str
    settings: ServiceSettings
    models: ModelCatalog
    speeds: Speeds
    load_time: LoadTime
    reports_models: bool
    timed_tokens: float
    has_waiting_submissions: bool

    @property
    def health(self) -> PoolHealth:
        """The health of all its servers."""

    @property
    def neighbours(self) -> Sequence[ServerPool]:
        """The pools of other services that have one of its models."""

    @property
    def engines(self) -> list[Engine]:
        """The engines that can get requests."""

    @property
    def routes(self) -> ServiceRoutes:
        """The routes that the servers' profiles describe."""

    @property
    def swaps_models(self) -> bool:
        """Whether the servers are known to load models on demand."""

    def find_server(self, address: str) -> Server | None:
        """Return the server with this IP:PORT, in this pool or in a neighbour."""

    def model_of(self, request: Request) -> str:
        """Return the model that a request needs in memory; empty if it names none."""

    def slowdowns(self, now: float) -> Mapping[str, float]:
        """Return the factor by which each slow server is slower."""

    def take_turn(self, engine: Engine) -> None:
        """Move an engine back in line by the inverse of its weight."""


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

    pool: ServerPool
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
    drain: ServerDrain | None = None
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
