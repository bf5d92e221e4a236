"""Obeys the InferencePool and the subset hint of the Endpoint Picker Protocol."""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the servers to which the proxy restricts the request, by IP:PORT or by IP address alone."""
    if (pool_ips := context.request.pool_ips) is not None:
        engines = [engine for engine in engines if _ip_of(engine) in pool_ips]
    subset = context.request.subset
    if subset is None:
        return engines
    return [e for e in engines if e.address in subset or _ip_of(e) in subset]


def _ip_of(engine: Engine) -> str:
    """Return a server's address without the port."""
    return engine.address.rpartition(":")[0].strip("[]")
