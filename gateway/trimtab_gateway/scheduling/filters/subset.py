"""Obeys the subset hint of the Endpoint Picker Protocol."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Keep the servers to which the proxy restricts the request."""
    subset = context.request.subset
    return servers if subset is None else [server for server in servers if server.address in subset]
