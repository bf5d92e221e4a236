"""The dashboard's figures that belong to no single service."""

from collections import Counter, defaultdict
from typing import Any

from trimtab_gateway.dashboard.recent_requests import describe_requests
from trimtab_gateway.dashboard.viewer import EVERYONE, Viewer
from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service

MAX_TENANT_ROWS = 50
"""Bounds the size of each refresh of the dashboard."""


def find_unidentified(directory: Directory, service: Service) -> list[Server]:
    """Return the listed servers that have never answered, and so might as well belong to another service."""
    pool = service.pool
    is_grouped_by_model = not pool.state.expects_ranking and pool.settings.models is None and bool(pool.models.cards())
    if not is_grouped_by_model or directory.given_names_of(service):
        return []
    servers = pool.members.by_endpoint.values()
    silent = [each for each in servers if each.tier >= Tier.DOWN and not pool.models.has_list(each.endpoint)]
    has_rival = silent and any(each is not service and not directory.given_names_of(each) for each in directory)
    return silent if has_rival else []


def describe_fleet(directory: Directory, viewer: Viewer = EVERYONE) -> dict[str, Any]:
    """Describe the servers without a known model, the requests without a service, and the busiest tenants.

    The first two may name any service, so a key that is limited to some gets neither.
    """
    fleet = {"unidentified": [], "unrouted_requests": [], "tenants": _describe_usage(directory, viewer)}
    if viewer.models is None:
        servers = (server for service in directory.all_services for server in find_unidentified(directory, service))
        fleet["unidentified"] = [{"endpoint": s.endpoint, "probe_error": s.health.probe_error} for s in servers]
        unrouted = describe_requests(directory.unrouted_outcomes, (), directory.shared.clock, viewer.tenant)
        fleet["unrouted_requests"] = unrouted["failed"]
    return fleet


def _describe_usage(directory: Directory, viewer: Viewer) -> list[dict[str, Any]]:
    """Describe the tokens of the viewer's tenants and services, the busiest tenant first."""
    policies = {service.policy for service in viewer.list_services(directory)}
    unmetered = {(*key, "unmetered"): count for key, count in directory.usage.unmetered.items()}
    usage: dict[str, Counter[str]] = defaultdict(Counter)
    for (policy, tenant, name), count in {**directory.usage.tokens, **unmetered}.items():
        if viewer.covers(tenant) and (viewer.models is None or policy in policies):
            usage[tenant][name] += count
    tenants = sorted(usage.items(), key=lambda item: -item[1].total())[:MAX_TENANT_ROWS]
    return [
        {"tenant": tenant, **{name: counts[name] for name in ("input", "output", "unmetered")}}
        for tenant, counts in tenants
    ]
