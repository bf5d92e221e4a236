"""The cost of a prompt: its uncached part, the work and requests in flight, and failures."""

from collections.abc import Sequence

from trimtab.balancer.shared_state import prompt_cost
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def costs(engines: Sequence[Engine], context: Context) -> Sequence[float] | None:
    """Return each server's cost for the prompt. The requests that use a popular prefix share the cost of copying it."""
    if not context.is_by_prompt:
        return None
    fleet = [engine.stats for engine in engines]
    cached: Sequence[int] = [context.cached_bytes(engine) for engine in engines]
    longest_bytes = max(cached)
    if min(cached) < longest_bytes:
        pool = engines[cached.index(longest_bytes)].pool
        idle = [position for position, each in enumerate(engines) if each.state.requests <= 0 and not each.is_failing]
        cached = pool.state.credit_copies(context.prompts[pool].prefix_hash(longest_bytes), fleet, cached, idle)
    return [
        prompt_cost(engine.stats, context.prompts[engine.pool].size_bytes, cached_bytes, fleet, context.now)
        for engine, cached_bytes in zip(engines, cached, strict=True)
    ]
