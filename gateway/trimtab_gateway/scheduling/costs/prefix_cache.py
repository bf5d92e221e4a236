"""The cost of a prompt: its uncached part, the work and requests in flight, and failures."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab.balancer.shared_state import prompt_cost
from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def costs(servers: Sequence[Server], context: Context) -> Sequence[float] | None:
    """Return each server's cost for the prompt."""
    if not context.is_by_prompt:
        return None
    fleet = [server.stats for server in servers]
    factors = []
    for server in servers:
        prompt = context.prompts[server.pool]
        cached_bytes = server.pool.state.cached_bytes(server.stats, prompt)
        factors.append(prompt_cost(server.stats, prompt.size_bytes, cached_bytes, fleet, context.now))
    return factors
