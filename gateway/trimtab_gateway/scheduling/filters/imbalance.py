"""Keeps cache hits from piling requests onto one llama.cpp or Ollama server."""

from collections.abc import Sequence
from statistics import StatisticsError, fmean, linear_regression

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the busier engines whose cache hit saves less time than their other requests would add.

    This applies to engines with a cache for each slot. Their batches are small, and their requests largely take turns.
    """
    if not (context.is_by_prompt and context.has_slot_caches):
        return engines
    working = [engine for engine in engines if not engine.is_failing]
    responses = [response for engine in engines for response in engine.state.recent_responses]
    if not (working and responses):
        return engines
    lightest = min(working, key=lambda engine: (engine.state.requests, context.uncached_bytes(engine)))
    seconds_per_byte, answer_seconds = _fit_response_time(responses, lightest.prefill_seconds(1, context.now))

    def is_costly_hit(engine: Engine) -> bool:
        saved_bytes = context.cached_bytes(engine) - context.cached_bytes(lightest)
        if saved_bytes <= 0 or engine.server.profile.cache.shares_prefixes:
            return False
        # A prefill delays every request on its engine.
        saved_seconds = saved_bytes * seconds_per_byte * (lightest.state.requests + 1.0)
        added_seconds = answer_seconds * (engine.state.requests - lightest.state.requests)
        return added_seconds > saved_seconds

    return [engine for engine in engines if not is_costly_hit(engine)]


def _fit_response_time(responses: Sequence[tuple[int, float]], least_seconds_per_byte: float) -> tuple[float, float]:
    """Regress response times on uncached bytes, and return the seconds for each byte and those for the answer.

    The slope has a lower bound, because a series of cache hits says little about a long prefill.
    """
    uncached_bytes, seconds = zip(*responses, strict=True)
    try:
        slope = linear_regression(uncached_bytes, seconds).slope
    except StatisticsError:  # all sizes are equal
        slope = 0.0
    seconds_per_byte = max(slope, least_seconds_per_byte)
    return seconds_per_byte, max(fmean(seconds) - seconds_per_byte * fmean(uncached_bytes), 0.0)
