"""Obeys the subset hint of the Endpoint Picker Protocol."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Keep the servers to which the proxy restricts the request, by IP:PORT or by IP address alone."""
    subset = context.request.subset
    if subset is None:
        return servers
    return [s for s in servers if s.address in subset or s.address.rpartition(":")[0].strip("[]") in subset]
