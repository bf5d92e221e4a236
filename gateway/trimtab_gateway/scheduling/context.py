"""What filters and cost terms know about the request that is being scheduled."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from random import Random

from trimtab.balancer.prompt import Prompt
from trimtab_gateway.pool.pool import Pool, Server
from trimtab_gateway.pool.speed import tolerate
from trimtab_gateway.request.headers import Request

Prompts = Mapping[Pool, Prompt]
"""A request's prompt for each pool with cache-aware routing. Each policy hashes prompts with its own key."""


@dataclass(slots=True)
class Context:
    """One choice of a server.

    Attributes:
        pools: those whose servers are the candidates.
        is_by_prompt: whether all pools have the request's prompt, so that it is routed by cached prefixes.
        now: the monotonic time.
        full: the names of the engines at which admission control would hold the request.
        waiting: the requests in each pool's hold queue, if the choice is between several services.
        peer_load_draw: a random number from 0 to 1 that decides whether to use other clients' load.
    """

    request: Request
    pools: Sequence[Pool]
    prompts: Prompts
    is_by_prompt: bool
    now: float
    random: Random
    full: Collection[str]
    waiting: Mapping[Pool, int]
    peer_load_draw: float

    def uses_peer_load(self, pool: Pool) -> bool:
        """Return whether other clients' load on a pool's servers is fresh enough to count."""
        return self.peer_load_draw < pool.state.peer_load_confidence

    def cached_bytes(self, server: Server) -> int:
        """Return how much of the prompt a server is expected to have cached."""
        prompt = self.prompts.get(server.pool)
        return 0 if prompt is None else server.pool.state.cached_bytes(server.stats, prompt)

    def slowdowns(self, servers: Sequence[Server]) -> Sequence[float] | None:
        """Return how many times slower than the fastest each server is; None if none is."""
        by_pool = {pool: pool.slowdowns(self.now) for pool in self.pools}
        if len(by_pool) > 1:  # a second type of GPU often has a service of its own
            fastest = min((rate for pool in by_pool if (rate := pool.speeds.seconds_per_byte)), default=1.0)
            factors = {pool: tolerate(pool.speeds.seconds_per_byte / fastest) for pool in by_pool}
            return [by_pool[s.pool].get(s.endpoint, 1.0) * factors[s.pool] for s in servers]
        slowdowns = by_pool[self.pools[0]]
        return [slowdowns.get(server.endpoint, 1.0) for server in servers] if slowdowns else None
