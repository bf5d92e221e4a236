"""Prefers the servers at which admission control would not hold the request."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Drop the servers that are full, unless all others are failing: a wait is better than an error."""
    if not context.full:
        return servers
    with_room = [server for server in servers if server.name not in context.full]
    return servers if all(server.health.state is HealthState.FAILING for server in with_room) else with_room
