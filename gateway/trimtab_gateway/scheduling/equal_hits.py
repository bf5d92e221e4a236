"""Chooses among the engines with equal cache hits, by the load that the work in flight does not show.

A prompt should not queue behind a long prefill on an engine with few requests, and long answers to short prompts should
not pile up on one engine. This is a second step after the cost terms, so that it never gives up a cache hit. As a cost
term, it would move prompts away from their prefixes until every cache has to hold every prefix.
"""

from collections.abc import Sequence
from math import inf

from trimtab.balancer.shared_state import MISS_WEIGHT
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import MAX_DETOUR_FACTOR, NEGLIGIBLE_BYTES, Context

PENDING_PREFILL_WEIGHT = MISS_WEIGHT
"""A byte that awaits its prefill delays the first token as much as an uncached byte of the prompt itself."""
ANSWER_WEIGHT = 4
"""The work of one byte of an answer in flight. More evens out the requests better, and the prompts less."""


def adjust_costs(engines: Sequence[Engine], costs: Sequence[float], context: Context) -> Sequence[float]:
    """Add pending prefills and answers to the work of the engines that have as much of the prompt as the cheapest.

    The others get an infinite cost. So does a failing engine, which has neither because it fails.
    """
    if not context.is_by_prompt:
        return costs
    cheapest = engines[costs.index(min(costs))]
    least_uncached_bytes = context.uncached_bytes(cheapest)
    # Even a short prefix is worth keeping if it is most of the prompt.
    most_uncached_bytes = min(least_uncached_bytes + NEGLIGIBLE_BYTES, MAX_DETOUR_FACTOR * least_uncached_bytes)
    # The engines share one size, because their own differ mostly by the age of their answers.
    answer_bytes = sum(engine.state.usual_answer_bytes for engine in engines) / len(engines)
    adjusted = []
    for engine, cost in zip(engines, costs, strict=True):
        uncached_bytes = context.uncached_bytes(engine)
        is_alternative = engine is cheapest or (uncached_bytes <= most_uncached_bytes and not engine.is_failing)
        adjusted.append(cost * _growth(engine, uncached_bytes, answer_bytes) if is_alternative else inf)
    return adjusted


def _growth(engine: Engine, uncached_bytes: int, answer_bytes: float) -> float:
    """Return the factor by which the added work raises an engine's `prompt_cost`."""
    counted = engine.state.work_bytes + MISS_WEIGHT * max(uncached_bytes, 1)
    prefills = PENDING_PREFILL_WEIGHT * engine.state.pending_prefill_bytes
    answers = ANSWER_WEIGHT * answer_bytes * engine.stats.fleet_requests()
    return 1.0 + (prefills + answers) / counted
