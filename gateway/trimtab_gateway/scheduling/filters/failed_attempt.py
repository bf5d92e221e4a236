"""Sends a job's next attempt to another server than its last."""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the server on which the job has failed, unless no other works."""
    address = context.request.failed_on
    if not address:
        return engines
    return [engine for engine in engines if engine.address != address and not engine.is_failing] or engines
