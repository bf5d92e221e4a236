"""The cost of a prompt: its uncached part, the work and requests in flight, and failures."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab.balancer.shared_state import prompt_cost
from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context


def costs(engines: Sequence[Engine], context: Context) -> Sequence[float] | None:
    """Return each server's cost for the prompt."""
    if not context.is_by_prompt:
        return None
    fleet = [engine.stats for engine in engines]
    factors = []
    for engine in engines:
        prompt = context.prompts[engine.pool]
        cached_bytes = engine.pool.state.cached_bytes(engine.stats, prompt)
        factors.append(prompt_cost(engine.stats, prompt.size_bytes, cached_bytes, fleet, context.now))
    return factors
