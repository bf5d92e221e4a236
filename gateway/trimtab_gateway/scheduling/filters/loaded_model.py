"""Prefers the servers that have the request's model in memory, among those that load models on demand."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context, wait_seconds

SWAP_SECONDS = 30.0
"""The assumed cost of evicting a model and loading it again later. On average, a model spreads once the waits for it
add up to this.
"""


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the engines that have the model. If those are full, add the ones that hold no model, or else all."""
    model = context.request.model
    if not model or all(engine.server.loaded_models is None for engine in engines):
        return engines
    working = [engine for engine in engines if not engine.is_failing]
    loaded = [engine for engine in working if engine.has_loaded(model)]
    shortest_wait = min(wait_seconds(loaded).values(), default=inf)
    if not shortest_wait:
        return loaded
    if empty := [engine for engine in working if _holds_no_model(engine)]:
        return loaded + empty
    return engines if shortest_wait > context.random.random() * SWAP_SECONDS else loaded


def _holds_no_model(engine: Engine) -> bool:
    """Return whether an engine can load a model without evicting one."""
    return engine.server.loaded_models == frozenset() and not engine.state.models_in_flight
