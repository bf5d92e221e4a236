"""The choice between the services that have the same model, such as a canary or a second GPU type.

Their servers are compared as one fleet. The request then belongs to the service of the best server, and counts towards
that service's limit and demand. This module does no I/O.
"""

from collections.abc import Sequence

from trimtab_gateway.pool.models import context_tokens_of
from trimtab_gateway.pool.server import ServerPool
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.context import Prompts
from trimtab_gateway.scheduling.filters.context_length import estimate_tokens
from trimtab_gateway.scheduling.pipeline import choose_server
from trimtab_gateway.services.service import Service, Shared

TYPICAL_BYTES_PER_TOKEN = 4
"""A cold start is too slow to be caused by a prompt that only might be too long for the running servers."""


def choose_service(services: Sequence[Service], request: Request, prompts: Prompts, shared: Shared) -> Service:
    """Return the service with the best server for a request. If none can take it, prefer one that can start one."""
    running: dict[ServerPool, Service] = {s.pool: s for s in services if not s.hold_queue.cold_start.is_active}
    pools = [service.pool for service in running.values()]
    open_pools = [pool for pool, service in running.items() if not service.hold_queue.is_at_limit(request)]
    with_room = [e for pool in open_pools for e in pool.engines] if len(open_pools) < len(running) else None
    waiting = {pool: len(service.hold_queue) for pool, service in running.items()}
    now = shared.clock.monotonic()
    server = choose_server(pools, request, prompts, now=now, random=shared.random, with_room=with_room, waiting=waiting)
    starting = [service for service in services if service.pool not in running]
    if not starting:
        return services[0] if server is None else running[server.pool]
    tokens = estimate_tokens(request, prompts, TYPICAL_BYTES_PER_TOKEN)
    large_enough = [s for s in starting if tokens <= context_tokens_of(s.pool.models.cards().get(request.model, {}))]
    if server is None:
        return (large_enough or starting)[0]
    is_too_long = tokens > server.pool.models.context_tokens(server.endpoint, request.model)
    return large_enough[0] if is_too_long and large_enough else running[server.pool]
