"""The dashboard's figures. Recent values are the difference between a counter and an earlier sample of it."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from trimtab.contract import Admission
from trimtab_gateway.admission.counters import WAIT_SECONDS_BUCKETS
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.admission.waiter import Gate, YieldReason
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.load import load_of
from trimtab_gateway.pool.pool import Server, Tier
from trimtab_gateway.scheduling.metrics import NO_REQUESTS, Histogram, ServerMetrics, metrics_of
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service

WINDOW_SECONDS = 60.0
"""The period that the figures cover. A longer one gives steadier figures, which follow a change later."""
SAMPLE_SECONDS = 10.0
"""The step in which the window moves. A shorter one keeps more samples in memory."""
MAX_MODELS = 20
"""The model names that are listed for a service, which may have thousands of adapters."""
MAX_YIELDING_ROWS = 10
"""The yielding tenants and kinds of request that are listed for a service."""


@dataclass(frozen=True, slots=True)
class _Sample:
    """A copy of one service's counters. The defaults are those of a new service."""

    servers: Mapping[Server, ServerMetrics] = field(default_factory=dict)
    refused: Mapping[str, int] = field(default_factory=dict)
    wait_seconds: Histogram = field(default_factory=lambda: Histogram(WAIT_SECONDS_BUCKETS))


class DashboardData:
    """Describes a directory's services. Use it only on the event loop."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._clock = directory.shared.clock
        self._samples: deque[tuple[float, dict[Service, _Sample]]] = deque(
            [(self._clock.monotonic(), {})], maxlen=round(WINDOW_SECONDS / SAMPLE_SECONDS) + 1
        )

    @contextmanager
    def sampling(self) -> Iterator[None]:
        """Sample the counters at regular intervals, until the block ends."""
        task = asyncio.create_task(self._sample_regularly())
        try:
            yield
        finally:
            task.cancel()

    async def _sample_regularly(self) -> None:
        """Add a sample of each service at each interval, and let requests run between two services."""
        while True:
            await asyncio.sleep(SAMPLE_SECONDS)
            sampled_at = self._clock.monotonic()
            samples = {}
            for service in self._directory.all_services:
                samples[service] = self._sample(service)
                await asyncio.sleep(0)
            self._samples.append((sampled_at, samples))

    def _sample(self, service: Service) -> _Sample:
        """Copy a service's counters."""
        totals = {server: metrics_of(server) for server in service.pool.members.values()}
        servers = {server: metrics.copy() for server, metrics in totals.items() if metrics.requests}
        return _Sample(servers, self._refused(service), service.hold_queue.counters.wait_seconds.copy())

    def _refused(self, service: Service) -> Counter[str]:
        """Return a service's refused requests since its start, by reason."""
        refused = Counter({str(reason): count for reason, count in service.hold_queue.counters.refused.items()})
        refused["buffer_full"] = self._directory.proxy_buffers.refused[service.policy]
        return refused

    def services(self) -> Iterator[dict[str, Any]]:
        """Yield each service's description as JSON, with None for what has not been measured."""
        for service in sorted(self._directory.all_services, key=lambda service: service.policy):
            sampled_at, samples = self._samples[0]
            earlier = samples.get(service) or _Sample()
            pool = service.pool
            models = sorted(pool.models.cards())
            servers = _describe_servers(service, earlier, self._clock.monotonic())
            yield {
                "policy": service.policy,
                "window_seconds": self._clock.monotonic() - sampled_at,
                "llm": pool.settings.llm,
                "prefix_aware": pool.settings.prefix_aware,
                "asleep": pool.is_asleep,
                "models": models[:MAX_MODELS],
                "model_count": len(models),
                "slo": _describe_slo(service.hold_queue.stated_rules),
                "problems": service.describe()[1],
                "queue": self._describe_queue(service, earlier),
                "servers": servers,
            }

    def _describe_queue(self, service: Service, earlier: _Sample) -> dict[str, Any]:
        """Describe the requests that wait now, and those that were admitted or refused since an earlier sample."""
        queue = service.hold_queue
        refused = {reason: count - earlier.refused.get(reason, 0) for reason, count in self._refused(service).items()}
        return {
            "waiting": len(queue),
            "refused": refused,
            "yielding": _describe_yielding(queue),
            "mean_wait_seconds": queue.counters.wait_seconds.since(earlier.wait_seconds).mean(),
        }


def _describe_yielding(queue: HoldQueue) -> list[dict[str, Any]]:
    """Describe who may use only spare capacity, why, and what most of their waiting requests wait for."""
    gates: dict[tuple[str, str | None], Counter[Gate | None]] = defaultdict(Counter)
    if any(queue.low_priority_requests):
        gates[YieldReason.LOW_PRIORITY, None] = Counter()
    for waiter in queue.waiters:
        if waiter.yield_reason is YieldReason.FLOOD:
            gates[YieldReason.FLOOD, waiter.tenant.name][waiter.gate] += 1
        elif waiter.is_low_priority or waiter.cache_share is not None:
            session = "evicted_session" if waiter.is_running_session else "new_session"
            gates[waiter.yield_reason or session, None][waiter.gate] += 1
    rows = [
        {
            "reason": reason,
            "tenant": tenant,
            "waiting": counts.total(),
            "waits_for": max(counts, key=counts.__getitem__, default=None),
        }
        for (reason, tenant), counts in sorted(gates.items(), key=lambda item: -item[1].total())
    ]
    return rows[:MAX_YIELDING_ROWS]


def _describe_slo(rules: Admission | None) -> dict[str, float | None] | None:
    """Return the SLO's targets. A gateway is only told of them if the policy has admission control."""
    if rules is None:
        return None
    return {
        "ttft_seconds": rules.first_token_seconds,
        "itl_seconds": rules.inter_token_seconds,
        "latency_seconds": rules.response_seconds,
    }


def _describe_servers(service: Service, earlier: _Sample, now: float) -> list[dict[str, Any]]:
    """Describe a service's servers and their traffic since an earlier sample, with the unhealthy ones first."""
    servers = sorted(service.pool.members.values(), key=lambda server: (_is_well(server), server.endpoint))
    recent = {server: metrics_of(server).since(earlier.servers.get(server, NO_REQUESTS)) for server in servers}
    total_requests = sum(metrics.requests for metrics in recent.values())
    slowdowns = service.pool.slowdowns(now) if service.pool.settings.prefix_aware else {}
    return [
        {
            "endpoint": server.endpoint,
            "description": server.description,
            "health": server.health.state.value if server.address else None,
            "probe_error": server.health.probe_error,
            "unweighted": server.tier in (Tier.UNWEIGHTED, Tier.ASLEEP),
            "ranks": len(server.engines) if len(server.engines) > 1 else None,
            "slowdown": slowdowns.get(server.endpoint),
            "in_flight": server.stats.in_flight,
            "load": _describe_load(server, now),
            "load_problem": service.poller.problem_of(server),
            "requests": metrics.requests,
            "share": metrics.requests / total_requests if total_requests else None,
            "cache_hit_rate": metrics.cached_bytes / metrics.prompt_bytes if metrics.prompt_bytes else None,
            "ttft_seconds": _summarize(metrics.ttft_seconds),
            "latency_seconds": _summarize(metrics.latency_seconds),
        }
        for server, metrics in recent.items()
    ]


def _describe_load(server: Server, now: float) -> dict[str, float | None]:
    """Describe the state of a server's engines."""
    load = load_of(server, now)
    return {"running": load.running, "waiting": load.waiting, "kv_usage": load.kv_usage, "slots": load.slots}


def _is_well(server: Server) -> bool:
    """Return whether nothing keeps requests from a server."""
    return bool(server.address) and server.health.state is HealthState.HEALTHY and server.tier is Tier.NORMAL


def _summarize(histogram: Histogram) -> dict[str, float | None]:
    """Return the mean and the 95th percentile of some durations."""
    return {"mean": histogram.mean(), "p95": histogram.quantile(0.95)}
