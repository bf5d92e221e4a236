"""Keeps requests away from a KV cache that is filling up, because the engine would preempt or fail answers."""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context, detour_limit
from trimtab_gateway.scheduling.filters.context_length import MIN_BYTES_PER_TOKEN
from trimtab_gateway.scheduling.slot_cache import context_bytes

FULL_USAGE = 0.7
"""Above this usage, a cache needs the rest for its answers to grow. Lower overrules the cost terms more often."""


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the full engines for which there is an emptier one with about as much of the prompt."""
    if context.is_by_prompt and context.has_slot_caches:
        engines = _avoid_overflow(engines, context)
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


def _avoid_overflow(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the engines whose slots may overflow their shared context. No cache hit is worth failing their requests."""
    usages = {engine: _context_usage(engine, context) for engine in engines}
    emptiest = min((usage for engine, usage in usages.items() if not engine.is_failing), default=None)
    if emptiest is None:
        return engines
    return [engine for engine, usage in usages.items() if usage <= max(1.0, emptiest)]


def _context_usage(engine: Engine, context: Context) -> float:
    """Return the part of a shared context that the prompts would take as dense text. Prose leaves half for answers."""
    tokens = context_bytes(engine, context.prompts[engine.pool]) / MIN_BYTES_PER_TOKEN
    return tokens / engine.pool.models.shared_context_tokens(engine.endpoint, context.request.model)
