"""Session affinity for requests that are not routed by their prompt."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab.balancer.shared_state import endpoint_for_key
from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the first server in the session's rendezvous order that is neither failing nor overloaded."""
    session = None if context.is_by_prompt else context.request.session
    if not session:
        return engines
    healthy = {e.stats: e for e in engines if e.stats.weight and not e.is_failing}
    home = endpoint_for_key(session, list(healthy), 1)
    return engines if home is None else [healthy[home]]
