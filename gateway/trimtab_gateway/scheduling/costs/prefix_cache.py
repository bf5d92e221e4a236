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
    size_bytes = context.prompts[servers[0].pool].size_bytes
    return [prompt_cost(s.stats, size_bytes, context.cached_bytes(s), fleet, context.now) for s in servers]
