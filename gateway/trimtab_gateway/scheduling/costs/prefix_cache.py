"""The cost of a prompt: its uncached part, the work and requests in flight, and failures."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence

from trimtab.balancer.prompt import BLOCK_ENDS, Prompt
from trimtab.balancer.shared_state import prompt_cost
from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context

MIN_HOT_REQUESTS = 4
"""A prefix is hot if this many of an engine's requests use it. With fewer, a copy may never be used again."""
MIN_HOT_SHARE = 0.25
"""The least share of an engine's requests for a hot prefix. With a lower one, the copies evict each other."""


def costs(engines: Sequence[Engine], context: Context) -> Sequence[float] | None:
    """Return each server's cost for the prompt. The requests that use a hot prefix share the cost of copying it."""
    if not context.is_by_prompt:
        return None
    fleet = [engine.stats for engine in engines]
    cached = [context.cached_bytes(engine) for engine in engines]
    longest_bytes = max(cached)
    holder = engines[cached.index(longest_bytes)]
    sharers = _sharers(holder, prefix_key(context.prompts[holder.pool], longest_bytes))
    factors = []
    for engine, cached_bytes in zip(engines, cached, strict=True):
        credited_bytes = longest_bytes - (longest_bytes - cached_bytes) // sharers
        size_bytes = context.prompts[engine.pool].size_bytes
        factors.append(prompt_cost(engine.stats, size_bytes, credited_bytes, fleet, context.now))
    return factors


def prefix_key(prompt: Prompt, size_bytes: int) -> str:
    """Return what identifies a prompt's first bytes; empty if they are less than a block."""
    blocks = min(bisect(BLOCK_ENDS, size_bytes), len(prompt.hashes))
    return prompt.hashes[blocks - 1] if blocks else ""


def _sharers(holder: Engine, prefix: str) -> int:
    """Return the requests that use a prefix on an engine if it is hot there, and otherwise 1."""
    requests = holder.state.prefixes_in_flight[prefix]
    return requests if requests >= max(MIN_HOT_REQUESTS, MIN_HOT_SHARE * holder.stats.in_flight) else 1
