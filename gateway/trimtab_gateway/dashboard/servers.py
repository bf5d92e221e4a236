"""The rows of a service's table of servers. This module does no I/O."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any

from trimtab_gateway.dashboard.model_loads import ModelLoads, describe_loads
from trimtab_gateway.dashboard.traffic import QUANTILE, Sample
from trimtab_gateway.engines.reading import EngineReading
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.load import load_of, load_of_engine
from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.scheduling.metrics import NO_REQUESTS, Histogram, ServerMetrics
from trimtab_gateway.services.request_counts import SUCCEEDED, RequestCounts
from trimtab_gateway.services.service import Service


def sort_servers(servers: Iterable[Server]) -> list[Server]:
    """Return the unhealthy servers first, and `gpu-2` before `gpu-10`."""
    return sorted(servers, key=lambda s: (_is_well(s), re.sub(r"\d+", lambda number: number[0].zfill(5), s.endpoint)))


def describe_servers(service: Service, servers: Iterable[Server], counts: RequestCounts) -> list[dict[str, Any]]:
    """Describe each server's health, and the requests that have ended on it. Shares include servers that have left."""
    results: dict[str, Counter[str]] = defaultdict(Counter)
    for (endpoint, result), count in counts.by_server.items():
        results[endpoint][result] = count
    total_requests = counts.by_server.total()
    return [
        {
            "endpoint": server.endpoint,
            "health": server.health.state.value if server.address else None,
            "probe_error": server.health.probe_error,
            "load_problem": service.poller.problem_of(server),
            "starting": server.tier is Tier.STARTING,
            "unweighted": server.tier in (Tier.UNWEIGHTED, Tier.ASLEEP),
            "requests": (own := results[server.endpoint]).total(),
            "share": own.total() / total_requests if total_requests else None,
            "failures": {result: count for result, count in own.items() if result != SUCCEEDED},
            "retries": counts.retried[server.endpoint],
        }
        for server in servers
    ]


def describe_shared_load(
    service: Service,
    servers: Iterable[Server],
    counted: Sample,
    replaced: Iterable[tuple[str, ServerMetrics]],
    *,
    window_seconds: float,
    now: float,
) -> list[dict[str, Any]]:
    """Describe each server's load, models and speed, which all tenants and models have a part in.

    Args:
        replaced: what each endpoint counted before a restart, so that its times cover the same requests as its share.
    """
    slowdowns = service.pool.slowdowns(now) if service.pool.settings.prefix_aware else {}
    recent = {server: counted.servers.get(server, NO_REQUESTS) for server in servers}
    by_endpoint = {server.endpoint: server for server in recent}
    for endpoint, earlier in replaced:
        if server := by_endpoint.get(endpoint):
            recent[server] = recent[server].copy()
            recent[server].add_times(earlier)
    return [
        {
            "description": server.description,
            "ranks": len(server.engines) if len(server.engines) > 1 else None,
            "slowdown": slowdowns.get(server.endpoint),
            "in_flight": server.stats.in_flight,
            "load": _describe_load(load_of(server)),
            "engines": [_describe_load(load_of_engine(e.state)) for e in server.engines if service.pool.settings.llm],
            "capacity": [engine.state.slot_usage._asdict() for engine in server.engines],
            "swaps": describe_loads(server, counted.model_loads.get(server, ModelLoads()), window_seconds),
            "cache_hit_rate": metrics.cached_bytes / metrics.prompt_bytes if metrics.prompt_bytes else None,
            "ttft_seconds": _summarize(metrics.ttft_seconds),
            "latency_seconds": _summarize(metrics.latency_seconds),
        }
        for server, metrics in recent.items()
    ]


def _describe_load(load: EngineReading) -> dict[str, float | None]:
    """Describe the state of an engine, or of all those of a server."""
    return {"running": load.running, "waiting": load.waiting, "kv_usage": load.kv_usage, "slots": load.slots}


def _is_well(server: Server) -> bool:
    """Return whether nothing keeps requests from a server."""
    return bool(server.address) and server.health.state is HealthState.HEALTHY and server.tier is Tier.NORMAL


def _summarize(histogram: Histogram) -> dict[str, float | None]:
    """Return the mean and the 95th percentile of some durations."""
    return {"mean": histogram.mean(), "p95": histogram.quantile(QUANTILE)}
