"""Pins a request that refers to a stored response to the server that has it."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep only the server or rank that has stored the previous response, if it is among the candidates."""
    for pool, prompt in context.prompts.items():
        if prompt.previous_response and (name := pool.state.server_of_previous_response(prompt)):
            holders = [engine for engine in engines if engine.pool is pool and name in (engine.name, engine.endpoint)]
            if holders:
                return holders
    return engines
