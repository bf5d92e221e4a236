"""The cost of a prompt on a slower server, such as an older GPU."""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def costs(engines: Sequence[Engine], context: Context) -> Sequence[float] | None:
    """Return each server's slowdown. Without a prompt, the weights already stand for the speeds."""
    if not context.is_by_prompt:
        return None
    return context.slowdowns(engines)
