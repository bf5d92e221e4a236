"""Weighted power-of-d-choices, which keeps clients with stale counts from all choosing the same server."""

from collections.abc import Sequence

from trimtab.balancer.shared_state import DEFAULT_CHOICES
from trimtab_gateway.pool.server import Engine, ServerPool
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep a few random draws, in the order drawn, or all servers if every draw is slow or failing."""
    if context.is_by_prompt or len(engines) == 1:
        return engines
    pools: Sequence[ServerPool] = context.pools
    weighers = {pool: pool.state.draw_weigher(context.uses_peer_load(pool)) for pool in pools}
    weights = [weighers[engine.pool](engine.stats) for engine in engines]
    drawn = dict.fromkeys(context.random.choices(engines, weights, k=DEFAULT_CHOICES))
    if all(e.pool.state.is_heavily_penalized(e.stats, context.now, context.uses_peer_load(e.pool)) for e in drawn):
        drawn.update(dict.fromkeys(engines))
    return list(drawn)
