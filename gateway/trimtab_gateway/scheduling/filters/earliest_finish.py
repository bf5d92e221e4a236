"""Sends a request to a server that is not an LLM where it will finish first, by the servers' requests and speeds."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the servers with the earliest finish. Failing ones stay too, so that their cost decides on a new trial."""
    if len(engines) == 1 or any(pool.settings.llm for pool in context.pools) or len(context.pools) > 1:
        return engines
    uses_peer_load = context.uses_peer_load(context.pools[0])
    finishes = {}
    for engine in engines:
        if not engine.is_failing:
            predictions = engine.state.predictions
            requests = engine.stats.fleet_requests() if uses_peer_load else engine.stats.in_flight
            finishes[engine] = (requests + predictions.claimed + 1) * predictions.slowdown
    earliest = min(finishes.values(), default=0.0)
    return [engine for engine in engines if finishes.get(engine, earliest) == earliest]
