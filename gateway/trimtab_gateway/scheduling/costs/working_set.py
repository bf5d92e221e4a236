"""The cost of a long prompt in a cache that recent prompts have filled.

Sessions that pause between turns are neither in flight nor in the reported usage, but a new prompt evicts them.
"""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context

RECENT_SECONDS = 40.0
"""How long a prompt counts as in use. More also counts sessions that have ended."""
MIN_CACHE_SHARE = 0.02
"""A prompt below this part of a cache evicts too little to be worth the CPU time."""
FULL_CACHE_WEIGHT = 4.0
"""What a full cache adds to the factor. More balances the sessions better, and the requests in flight less."""


def costs(engines: Sequence[Engine], context: Context) -> Sequence[float] | None:
    """Return a factor that grows with the part of each cache that is in use, including the prompt."""
    if not context.is_by_prompt:
        return None
    factors = []
    for engine in engines:
        index = engine.pool.state.index_of(engine.stats)
        if index is None or not index.is_size_known:
            return None
        if context.prompts[engine.pool].size_bytes < MIN_CACHE_SHARE * index.capacity_bytes:
            return None
        used_bytes = index.bytes_used_between(context.now - RECENT_SECONDS, context.now)
        share = (used_bytes + context.uncached_bytes(engine)) / index.capacity_bytes
        factors.append(1.0 + FULL_CACHE_WEIGHT * share**2)
    return factors
