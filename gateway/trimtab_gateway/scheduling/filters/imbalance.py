"""Keeps a hot prefix from piling requests onto one server."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab.balancer.shared_state import request_bound
from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the servers that have many times the requests of the least loaded one."""
    if not context.is_by_prompt:
        return engines
    most_requests = request_bound([engine.stats for engine in engines], context.now)
    return [engine for engine in engines if engine.stats.fleet_requests() <= most_requests]
