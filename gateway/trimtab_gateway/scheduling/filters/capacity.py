"""Prefers the servers at which admission control would not hold the request."""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the servers that are full, unless all are."""
    if context.with_room is None:
        return engines
    return list(filter(set(context.with_room).__contains__, engines)) or engines
