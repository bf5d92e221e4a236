"""The cost of waiting behind the requests that a service holds, in a choice between several services."""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def costs(engines: Sequence[Engine], context: Context) -> Sequence[float] | None:
    """Return a factor that grows with the requests that wait for each server's service."""
    if not context.waiting:
        return None
    return [1 + context.waiting[engine.pool] / len(engine.pool.engines) for engine in engines]
