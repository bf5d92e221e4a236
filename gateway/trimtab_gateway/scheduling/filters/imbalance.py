"""Keeps a hot prefix from piling requests onto one server."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab.balancer.shared_state import request_bound
from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Drop the servers that have many times the requests of the least loaded one."""
    if not context.is_by_prompt:
        return servers
    most_requests = request_bound([server.stats for server in servers], context.now)
    return [server for server in servers if server.stats.fleet_requests() <= most_requests]
