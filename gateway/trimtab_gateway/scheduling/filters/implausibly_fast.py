"""Limits the share of servers that may be answering without doing the work. They would win every comparison."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.pool import Server
from trimtab_gateway.scheduling.context import Context


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Let implausibly fast servers compete for an equal share of the requests, and for prompts that only they have."""
    state = HealthState.IMPLAUSIBLY_FAST
    suspects = [server for server in servers if server.health.state is state]
    if not suspects or context.random.random() * len(servers) < len(suspects):
        return servers
    others = [server for server in servers if server.health.state is not state]
    best_elsewhere = max(map(context.cached_bytes, others))
    return others + [server for server in suspects if context.cached_bytes(server) > best_elsewhere]
