"""Keeps requests away from servers that are stalled, ejected, terminating or down, while there are others."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context

_TIER = attrgetter("tier")


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:  # noqa: ARG001 - the interface
    """Keep the servers of the best tier."""
    if not any(map(_TIER, engines)):
        return engines
    best_tier = min(map(_TIER, engines))
    return [engine for engine in engines if engine.tier == best_tier]
