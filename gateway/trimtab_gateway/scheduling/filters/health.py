"""Keeps requests away from servers that are stalled, ejected, terminating or down, while there are others."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context

_TIER = attrgetter("tier")


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:  # noqa: ARG001 - the interface
    """Keep the servers of the best tier."""
    if not any(map(_TIER, servers)):
        return servers
    best_tier = min(map(_TIER, servers))
    return [server for server in servers if server.tier == best_tier]
