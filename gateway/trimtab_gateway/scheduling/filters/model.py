"""Keeps a request to the servers that have its model, which matters for adapters."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Drop the servers that are known to lack the model, or have yet to list their models."""
    model = context.request.model
    for pool in context.pools if model else ():
        if lacking := pool.models.endpoints_without(model):
            servers = [server for server in servers if server.pool is not pool or server.endpoint not in lacking]
    return servers
