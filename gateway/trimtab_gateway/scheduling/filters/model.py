"""Keeps a request to the servers that have its model, which matters for adapters."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Drop the servers that are known to lack the model, or have yet to list their models."""
    model = context.request.model
    if not model:
        return servers
    return [server for server in servers if server.endpoint not in server.pool.models.endpoints_without(model)]
