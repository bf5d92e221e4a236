"""The dashboard's figures that belong to no single service."""

from collections import Counter, defaultdict
from typing import Any

from trimtab_gateway.dashboard.recent_requests import describe_requests
from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.services.directory import Directory


def is_unidentified(server: Server) -> bool:
    """Return whether a listed server has never answered, so that it is in its service only for want of another."""
    pool = server.pool
    is_grouped_by_model = not pool.state.expects_ranking and pool.settings.models is None and bool(pool.models.cards())
    return is_grouped_by_model and server.tier >= Tier.DOWN and not pool.models.has_list(server.endpoint)


def describe_fleet(directory: Directory) -> dict[str, Any]:
    """Describe the servers without a known model, the requests without a service, and the tenants, busiest first."""
    servers = (server for service in directory.all_services for server in service.pool.members.by_endpoint.values())
    usage: dict[str, Counter[str]] = defaultdict(Counter)
    for (_, tenant, token_type), count in directory.usage.tokens.items():
        usage[tenant][token_type] += count
    for (_, tenant), count in directory.usage.unmetered.items():
        usage[tenant]["unmetered"] += count
    tenants = sorted(usage.items(), key=lambda item: -item[1].total())
    return {
        "unidentified": [
            {"endpoint": server.endpoint, "probe_error": server.health.probe_error}
            for server in servers
            if is_unidentified(server)
        ],
        "unrouted_requests": describe_requests(directory.unrouted_outcomes, (), directory.shared.clock)["failed"],
        "tenants": [
            {"tenant": tenant, **{name: counts[name] for name in ("input", "output", "unmetered")}}
            for tenant, counts in tenants
        ],
    }
