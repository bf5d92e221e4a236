"""Decides whether Envoy may repeat a request on another server after a reset connection, a 500 or a 503."""

from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.profiles.routes import Route
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.assignment import Assignment
from trimtab_gateway.scheduling.scheduler import Scheduler

MIN_OTHER_SERVERS = 2
"""The request itself may be what crashes servers, so one must remain after its retry."""


def is_repeatable(request: Request, route: Route) -> bool:
    """Return whether a request may run twice, and has no other retry."""
    if not _may_run_twice(request, route) or request.is_stored:
        return False
    return request.traffic.has_caller and not request.is_retry


def may_resend_after_503(request: Request, route: Route, assignment: Assignment) -> bool:
    """Return whether a second run would be harmless, or a 503 would show that there was no first one.

    An application may answer 503 after a side effect. A job runs again after a 503 in any case.
    """
    is_harmless = _may_run_twice(request, route) or request.is_read or not request.traffic.has_caller
    return is_harmless or route.refuses_before_work or assignment.expects_503


def _may_run_twice(request: Request, route: Route) -> bool:
    """Return whether the route is repeatable, and `failover.lua` can search the body for any state field."""
    return route.is_repeatable and (not route.state_field or request.may_name_model)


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
