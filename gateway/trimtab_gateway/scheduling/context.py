"""What filters and cost terms know about the request that is being scheduled."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from random import Random
from statistics import fmean

from trimtab.balancer.prompt import Prompt
from trimtab_gateway.engines.speed import tolerate
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine, ServerPool
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.reasons import ChosenBy
from trimtab_gateway.scheduling.slot_cache import usable_bytes

DEFAULT_SERVICE_SECONDS = 10.0
"""The time for which a request is assumed to hold a slot, before the first one has ended."""
UNKNOWN_LIMIT_FACTOR = 1.5
"""An engine without a known limit is assumed to have room for at least this multiple of its last batch."""
MAX_DETOUR_FACTOR = 1.5
"""Engines have about as much of a prompt if its uncached part differs by this factor. More scatters the prefixes."""
NEGLIGIBLE_BYTES = 4096
"""They may also differ by this much, so that a short prefix ties no request to an engine."""

type Prompts = Mapping[ServerPool, Prompt]
"""A request's prompt for each pool with cache-aware routing. Each policy hashes prompts with its own key."""


@dataclass(slots=True)
class Context:
    """One choice of a server.

    Attributes:
        pools: those whose servers are the candidates.
        is_by_prompt: whether all pools have the request's prompt, so that it is routed by cached prefixes.
        now: the monotonic time.
        with_room: the engines at which admission control would not hold the request; None for all.
        waiting: the requests in each pool's hold queue, if the choice is between several services.
        peer_load_draw: a random number from 0 to 1 that decides whether to use other clients' load.
        cache_hits: the results of `cached_bytes` so far.
        narrowed_by: the last filter that has dropped a server.
    """

    request: Request
    pools: Sequence[Pool]
    prompts: Prompts
    is_by_prompt: bool
    now: float
    random: Random
    with_room: Collection[Engine] | None
    waiting: Mapping[ServerPool, int]
    peer_load_draw: float
    cache_hits: dict[Engine, int] = field(default_factory=dict)
    narrowed_by: ChosenBy = ChosenBy.ONLY_SERVER

    @property
    def has_slot_caches(self) -> bool:
        """Whether any candidate holds a copy of the prompt in each slot."""
        return any(pool.models.has_slot_caches for pool in self.pools)

    def uses_peer_load(self, pool: ServerPool) -> bool:
        """Return whether other clients' load on a pool's servers is fresh enough to count."""
        return self.peer_load_draw < pool.state.peer_load_confidence

    def cached_bytes(self, engine: Engine) -> int:
        """Return how much of the prompt a server is expected to take from its cache."""
        if engine not in self.cache_hits:
            prompt = self.prompts.get(engine.pool)
            self.cache_hits[engine] = 0 if prompt is None else usable_bytes(engine, prompt)
        return self.cache_hits[engine]

    def uncached_bytes(self, engine: Engine) -> int:
        """Return how much of the prompt an engine would have to process; 0 if the prompt is unknown."""
        prompt = self.prompts.get(engine.pool)
        return 0 if prompt is None else prompt.size_bytes - self.cached_bytes(engine)

    def slowdowns(self, engines: Sequence[Engine]) -> Sequence[float] | None:
        """Return how many times slower than the fastest each server is; None if none is."""
        by_pool: dict[ServerPool, Mapping[str, float]] = {pool: pool.slowdowns(self.now) for pool in self.pools}
        if len(by_pool) > 1:  # a second type of GPU often has a service of its own
            fastest = min((rate for pool in by_pool if (rate := pool.speeds.seconds_per_byte)), default=1.0)
            factors = {pool: tolerate(pool.speeds.seconds_per_byte / fastest) for pool in by_pool}
            return [by_pool[e.pool].get(e.endpoint, 1.0) * factors[e.pool] for e in engines]
        slowdowns = by_pool[self.pools[0]]
        return [slowdowns.get(engine.endpoint, 1.0) for engine in engines] if slowdowns else None


def detour_limit(least_uncached_bytes: float) -> float:
    """Return the most uncached bytes with which an engine is an alternative to the one with the longest prefix."""
    return MAX_DETOUR_FACTOR * least_uncached_bytes + NEGLIGIBLE_BYTES


def wait_seconds(engines: Sequence[Engine]) -> dict[Engine, float]:
    """Estimate how long one more request would wait for a slot on each engine.

    The engines share one service time, because their own differ mostly by the lengths of their last answers. One whose
    limit is unknown is assumed to be like the others, or else it would get a whole burst before its next reading.
    """
    measured = [engine.state.service_seconds for engine in engines if engine.state.service_seconds]
    service_seconds = fmean(measured) if measured else DEFAULT_SERVICE_SECONDS
    largest_limit = max((each.state.batch_limit for each in engines if each.state.batch_limit < inf), default=inf)
    waits = {}
    for engine in engines:
        state = engine.state
        assumed_limit = max(largest_limit, UNKNOWN_LIMIT_FACTOR * (state.reading.running or 0.0))
        limit = assumed_limit if state.batch_limit == inf else state.batch_limit
        # The request that ends first is half done on average.
        waits[engine] = service_seconds * max(state.requests + 0.5 - limit, 0.0) / limit
    return waits
