"""Prefers the servers at which admission control would not hold the request."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Drop the servers that are full, unless all are."""
    if not context.full:
        return servers
    return [server for server in servers if server.endpoint not in context.full] or servers
