"""Prefers the servers at which admission control would not hold the request."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the servers that are full, unless all others are failing: a wait is better than an error."""
    if context.with_room is None:
        return engines
    with_room = list(filter(set(context.with_room).__contains__, engines))
    return engines if all(engine.health.state is HealthState.FAILING for engine in with_room) else with_room
