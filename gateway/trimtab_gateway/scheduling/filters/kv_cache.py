"""Keeps requests away from a KV cache that is filling up, because the engine would preempt running answers."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context, detour_limit

FULL_USAGE = 0.7
"""Above this usage, a cache needs the rest for its answers to grow. Lower overrules the cost terms more often."""


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the full engines for which there is an emptier one with about as much of the prompt."""
    if all(engine.state.reading.kv_usage is None for engine in engines):
        return engines
    uncached = {engine: context.uncached_bytes(engine) for engine in engines}
    usages = {engine: engine.state.kv_usage(uncached[engine]) for engine in engines}
    if all(usage is None or usage <= FULL_USAGE for usage in usages.values()):
        return engines
    # New answers take no room yet, so by its present usage one engine would get them all.
    answer_bytes = sum(engine.state.usual_answer_bytes for engine in engines) / len(engines)
    for engine, usage in usages.items():
        if usage is not None:
            usages[engine] = usage + engine.state.answer_growth(answer_bytes)
    most_bytes = detour_limit(min(uncached.values()))
    alternatives = (usages[engine] for engine in engines if uncached[engine] <= most_bytes and not engine.is_failing)
    emptiest = min((usage for usage in alternatives if usage is not None), default=None)
    if emptiest is None:
        return engines
    return [engine for engine, usage in usages.items() if usage is None or usage <= max(FULL_USAGE, emptiest)]
