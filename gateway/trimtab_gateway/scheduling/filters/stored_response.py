"""Pins a request that refers to a stored response to the server that has it."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Keep only the server or rank that has stored the previous response, if it is among the candidates."""
    for pool, prompt in context.prompts.items():
        if prompt.previous_response and (name := pool.state.server_of_previous_response(prompt)):
            holders = [server for server in servers if server.pool is pool and name in (server.name, server.endpoint)]
            if holders:
                return holders
    return servers
