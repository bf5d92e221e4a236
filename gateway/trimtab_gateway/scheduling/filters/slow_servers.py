"""Keeps much slower servers in reserve while the fast ones have little to do, and from prompts that are too long.

The cost alone would leave a session for good on the slow server that has its history.
"""

from collections.abc import Sequence
from statistics import fmean

from trimtab.balancer.prompt import least_uncached_bytes
from trimtab_gateway.engines.speed import MIN_SAMPLE_BYTES
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context

MIN_SLOWDOWN = 2.0
"""A server that is this much slower is kept in reserve. Below that, moving its sessions costs more than it gains."""
REQUESTS_PER_SLOWDOWN = 2.0
"""It is used once the fast servers run this many requests each, times its slowdown. More lets their caches thrash."""
MAX_TTFT_SHARE = 0.8
"""It gets only prompts that it can prefill in this part of the SLO, because they also stall its running responses."""


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the slow servers that are not needed, or would miss the SLO. Keep only one that is due for a test."""
    slowdowns = context.slowdowns(engines) if context.is_by_prompt else None
    if slowdowns is None:
        return engines
    pairs = list(zip(engines, slowdowns, strict=True))
    for engine, slowdown in pairs:
        if slowdown >= MIN_SLOWDOWN and _is_good_test(engine, context):
            return [engine]
    fast = [engine for engine, slowdown in pairs if slowdown < MIN_SLOWDOWN]
    loads = [engine.stats.fleet_requests() for engine in fast if engine.health.state is HealthState.HEALTHY]
    if not loads:
        return engines
    needed_slowdown = fmean(loads) / REQUESTS_PER_SLOWDOWN
    return [
        engine
        for engine, slowdown in pairs
        if slowdown < MIN_SLOWDOWN or (slowdown <= needed_slowdown and _is_in_time(engine, context))
    ]


def _is_in_time(engine: Engine, context: Context) -> bool:
    """Return whether a server can prefill the prompt soon enough. The SLO is known only with admission control."""
    pool = engine.pool
    rules = pool.settings.admission
    if rules is None or rules.first_token_seconds is None:
        return True
    seconds = engine.prefill_seconds(context.uncached_bytes(engine), context.now)
    return seconds <= MAX_TTFT_SHARE * rules.first_token_seconds


def _is_good_test(engine: Engine, context: Context) -> bool:
    """Return whether the request would show an idle server's present speed, at an acceptable delay."""
    if engine.server.stats.fleet_requests() or engine.is_failing or not context.request.is_streaming:
        return False
    uncached_bytes = context.uncached_bytes(engine)
    budget_seconds = engine.pool.speeds.retest_budget_seconds(engine.endpoint, context.now)
    sample_bytes = least_uncached_bytes(context.prompts[engine.pool].size_bytes, context.cached_bytes(engine))
    return sample_bytes >= MIN_SAMPLE_BYTES and engine.prefill_seconds(uncached_bytes, context.now) < budget_seconds
