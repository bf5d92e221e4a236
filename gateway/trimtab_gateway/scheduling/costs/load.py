"""The cost of a request without a prompt: requests in flight, weight, latency and failures."""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine, ServerPool
from trimtab_gateway.scheduling.context import Context

IDLE_DISCOUNT = 0.99
"""Makes an idle first draw just cheaper than any other server, so that the other cost terms still have a say."""


def costs(engines: Sequence[Engine], context: Context) -> Sequence[float] | None:
    """Return each server's cost. The first draw wins if it is idle, so that shares at low load equal the weights."""
    if context.is_by_prompt:
        return None
    first = engines[0]
    uses_peer_load: dict[ServerPool, bool] = {pool: context.uses_peer_load(pool) for pool in context.pools}
    loads = [engine.pool.state.load_cost(engine.stats, context.now, uses_peer_load[engine.pool]) for engine in engines]
    if first.pool.state.needs_no_comparison(first.stats, context.now, uses_peer_load[first.pool]):
        loads[0] = IDLE_DISCOUNT * min(loads)
    return loads
