"""Session affinity for requests that are not routed by their prompt."""

from collections.abc import Sequence

from trimtab.balancer.shared_state import endpoint_for_key
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the first server in the session's rendezvous order that is neither failing nor overloaded."""
    session = None if context.is_by_prompt else context.request.session
    if not session:
        return engines
    healthy = {e.stats: e for e in engines if e.stats.weight and not e.is_failing}
    home = endpoint_for_key(session, list(healthy), 1)
    return engines if home is None or _would_queue(healthy[home], context) else [healthy[home]]


def _would_queue(home: Engine, context: Context) -> bool:
    """Return whether a new session's work would wait behind tasks, which the hash's load bound does not count.

    Where files collide, the session is bound to its first server, so it can start on any.
    """
    is_bound_later = home.server.pool.routes.state.files_collide
    return is_bound_later and not context.request.is_read and home.state.tasks.unfinished > 0
