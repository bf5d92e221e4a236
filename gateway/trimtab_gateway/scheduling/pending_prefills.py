"""Keeps a prompt from queueing behind a long prefill on an engine that has few requests.

This is a second step after the cost terms, and never gives up a cache hit. As a cost term, it would move prompts away
from their prefixes whenever a prefill is under way, until every cache holds every prefix and none fits.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from trimtab.balancer.prefix_router import MISS_WEIGHT
from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import NEGLIGIBLE_BYTES, Context


def adjust_costs(engines: Sequence[Engine], costs: Sequence[float], context: Context) -> Sequence[float]:
    """Add the pending prefills to the costs of the engines that have as much of the prompt as the cheapest one.

    The others get an infinite cost. So does a failing engine, which has no pending prefills because it fails.
    """
    cheapest = engines[costs.index(min(costs))]
    if not context.is_by_prompt or not cheapest.state.pending_prefill_bytes:
        return costs
    most_uncached_bytes = context.uncached_bytes(cheapest) + NEGLIGIBLE_BYTES
    adjusted = []
    for engine, cost in zip(engines, costs, strict=True):
        uncached_bytes = context.uncached_bytes(engine)
        is_alternative = uncached_bytes <= most_uncached_bytes and not engine.is_failing
        adjusted.append(cost * _factor(engine, uncached_bytes) if is_alternative or engine is cheapest else inf)
    return adjusted


def _factor(engine: Engine, uncached_bytes: int) -> float:
    """Return how much `prompt_cost` grows if the pending bytes weigh as much as the prompt's own uncached bytes."""
    counted_bytes = engine.state.work_bytes + MISS_WEIGHT * max(uncached_bytes, 1)
    return 1.0 + MISS_WEIGHT * engine.state.pending_prefill_bytes / counted_bytes
