"""Weighted power-of-d-choices, which keeps clients with stale counts from all choosing the same server."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab.balancer.shared_state import DEFAULT_CHOICES
from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Keep a few random draws, in the order drawn, or all servers if every draw is slow or failing."""
    if context.is_by_prompt or len(servers) == 1:
        return servers
    weighers = {pool: pool.state.draw_weigher(context.uses_peer_load(pool)) for pool in context.pools}
    weights = [weighers[server.pool](server.stats) for server in servers]
    drawn = dict.fromkeys(context.random.choices(servers, weights, k=DEFAULT_CHOICES))
    if all(s.pool.state.is_heavily_penalized(s.stats, context.now, context.uses_peer_load(s.pool)) for s in drawn):
        drawn.update(dict.fromkeys(servers))
    return list(drawn)
