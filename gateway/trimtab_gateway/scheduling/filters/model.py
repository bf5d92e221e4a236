"""Keeps a request to the servers that have its model, which matters for adapters."""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the servers that are known to lack the model, or have yet to list their models."""
    model = context.request.model
    for pool in context.pools if model else ():
        if lacking := pool.models.endpoints_without(model):
            engines = [engine for engine in engines if engine.pool is not pool or engine.endpoint not in lacking]
    return engines
