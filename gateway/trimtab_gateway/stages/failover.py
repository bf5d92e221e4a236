"""Decides whether Envoy may repeat a request on another server after a reset connection or a 500."""

from __future__ import annotations

from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.profiles.routes import Route
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.scheduler import Scheduler

MIN_OTHER_SERVERS = 2
"""The request itself may be what crashes servers, so one must remain after its retry."""


def is_repeatable(request: Request, route: Route) -> bool:
    """Return whether a request may run twice, and has no other retry. `failover.lua` looks for the state field."""
    if not route.is_repeatable or request.is_stored or (route.state_field and not request.may_name_model):
        return False
    return request.traffic.has_caller and not request.is_retry


def has_spare_servers(scheduler: Scheduler, request: Request, chosen: Server) -> bool:
    """Return whether a retry would leave a healthy server for the request's model untouched."""
    pool = scheduler.pool
    servers = pool.health.serving()
    if pool.models.servers_differ:
        servers = list({engine.server for engine in scheduler.eligible(request)})
    spare_count = 0
    for server in servers:
        if server is not chosen and server.tier is Tier.NORMAL and not server.engines[0].is_failing:
            spare_count += 1
            if spare_count == MIN_OTHER_SERVERS:
                return True
    return False
