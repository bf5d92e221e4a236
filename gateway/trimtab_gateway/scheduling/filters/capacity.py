"""Prefers the servers at which admission control would not hold the request."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the servers that are full, unless all others are failing and none of those is due for a trial."""
    if context.with_room is None:
        return engines
    with_room = list(filter(set(context.with_room).__contains__, engines))
    if not all(engine.is_failing for engine in with_room):
        return with_room
    return [engine for engine in with_room if engine.is_worth_trying(context.request, context.now)] or engines
