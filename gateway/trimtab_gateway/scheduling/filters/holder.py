"""Keeps a follow-up to the server that has its state: a task, a session, a file or a stored response."""

from collections.abc import Sequence

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep only the holder. If it is not among the candidates, keep the others only if they may share its state."""
    if (holder := context.request.holder) is not None:
        holders = [engine for engine in engines if holder.name in (engine.name, engine.endpoint)]
        return holders if holders or holder.is_required else engines
    # The client library publishes its stored responses with its prefixes.
    for pool, prompt in context.prompts.items():
        if prompt.previous_response and (name := pool.state.server_of_previous_response(prompt)):
            holders = [engine for engine in engines if engine.pool is pool and name in (engine.name, engine.endpoint)]
            if holders:
                return holders
    return engines
