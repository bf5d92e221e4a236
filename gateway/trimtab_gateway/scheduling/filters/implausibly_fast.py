"""Limits the share of servers that may be answering without doing the work. They would win every comparison."""

from collections.abc import Sequence

from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Let implausibly fast servers compete for an equal share of the requests, and for prompts that only they have."""
    state = HealthState.IMPLAUSIBLY_FAST
    suspects = [engine for engine in engines if engine.health.state is state]
    if not suspects or context.random.random() * len(engines) < len(suspects):
        return engines
    others = [engine for engine in engines if engine.health.state is not state]
    best_elsewhere = max(map(context.cached_bytes, others))
    return others + [engine for engine in suspects if context.cached_bytes(engine) > best_elsewhere]
