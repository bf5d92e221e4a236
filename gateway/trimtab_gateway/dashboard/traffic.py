"""Samples of a service's counters, and the traffic between two of them. This module does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from operator import sub
from typing import NamedTuple

from trimtab.balancer.shared_state import BYTES_PER_TOKEN
from trimtab_gateway.dashboard.model_loads import ModelLoads
from trimtab_gateway.pool.server import Engine, Server
from trimtab_gateway.scheduling.metrics import (
    NO_REQUESTS,
    RESPONSE_SECONDS_BUCKETS,
    Histogram,
    ServerMetrics,
    metrics_of,
)
from trimtab_gateway.services.request_counts import RequestCounts
from trimtab_gateway.services.service import Service

QUANTILE = 0.95


class EngineWork(NamedTuple):
    """An engine's output tokens, the sum of their ITLs, and this gateway's uncached input tokens."""

    output_tokens: float = 0.0
    output_seconds: float = 0.0
    input_tokens: float = 0.0

    @property
    def itl_seconds(self) -> float | None:
        """The mean ITL; None without output."""
        return self.output_seconds / self.output_tokens if self.output_tokens else None


class Latency(NamedTuple):
    """The seconds from arrival to end, and their parts before and after the choice of the server."""

    total: Histogram
    wait: Histogram
    server: Histogram

    def since(self, earlier: Latency | None) -> Latency:
        """Return the observations that an earlier copy lacks."""
        return self if earlier is None else Latency(*map(Histogram.since, self, earlier, strict=True))


@dataclass(frozen=True, slots=True)
class Sample:
    """A copy of the counters that measure one service's times and work, for all tenants together."""

    servers: Mapping[Server, ServerMetrics]
    engines: Mapping[Engine, EngineWork]
    wait_seconds: Histogram
    ttft_seconds: Histogram
    model_loads: Mapping[Server, ModelLoads]
    latency: Latency | None

    def since(self, earlier: Sample) -> Sample:
        """Return what has been counted since an earlier sample, for the servers that are still there."""
        return Sample(
            {server: total.since(earlier.servers.get(server, NO_REQUESTS)) for server, total in self.servers.items()},
            {
                engine: EngineWork(*map(sub, total, earlier.engines.get(engine, EngineWork()), strict=True))
                for engine, total in self.engines.items()
            },
            self.wait_seconds.since(earlier.wait_seconds),
            self.ttft_seconds.since(earlier.ttft_seconds),
            {
                server: ModelLoads(*map(sub, total, earlier.model_loads.get(server, ModelLoads()), strict=True))
                for server, total in self.model_loads.items()
            },
            self.latency.since(earlier.latency) if self.latency else None,
        )

    def latency_seconds(self) -> Histogram:
        """Return the times that clients saw, or those of the servers if the service has no clients of its own."""
        if self.latency is not None:
            return self.latency.total
        merged = Histogram(RESPONSE_SECONDS_BUCKETS)
        for metrics in self.servers.values():
            merged.add(metrics.latency_seconds)
        return merged

    def reported_work(self) -> list[EngineWork]:
        """Return the work of the engines that report their output tokens."""
        return [w for e, w in self.engines.items() if w.output_tokens or e.state.reading.itl_count is not None]


class Window(NamedTuple):
    """What was counted in a period. That of a single tenant has no `counted`, which would include the others."""

    seconds: float
    requests: RequestCounts
    counted: Sample | None

    def latency_seconds(self) -> Histogram:
        """Return the times of the successful inferences."""
        return self.requests.latency_seconds if self.counted is None else self.counted.latency_seconds()


class TrafficSummary(NamedTuple):
    """A service's traffic in one period. The ITL is a mean, and the other times are at `QUANTILE`."""

    requests_per_second: float | None = None
    refused_per_second: float | None = None
    output_tokens_per_second: float | None = None
    ttft_seconds: float | None = None
    itl_seconds: float | None = None
    latency_seconds: float | None = None
    wait_seconds: float | None = None
    server_seconds: float | None = None
    job_attempts_per_second: float | None = None
    failed_per_second: float | None = None
    batch_size: float | None = None


def read_sample(service: Service) -> Sample:
    """Copy a service's counters."""
    totals = {server: metrics_of(server) for server in service.pool.members.by_endpoint.values()}
    return Sample(
        servers={server: metrics.copy() for server, metrics in totals.items() if metrics.requests},
        engines={engine: _read_work(engine) for server in totals for engine in server.engines},
        wait_seconds=service.hold_queue.counters.wait_seconds.copy(),
        ttft_seconds=service.scheduler.metrics.ttft_seconds.copy(),
        latency=_read_latency(service),
        model_loads={
            server: ModelLoads(cache.loads, cache.load_seconds)
            for server in totals
            if (cache := server.model_cache).loads
        },
    )


def _read_latency(service: Service) -> Latency | None:
    """Copy the latencies of a service's clients. A prefill service has no clients of its own."""
    if service.hold_queue.decode_queues:
        return None
    outcomes = service.outcomes
    return Latency(outcomes.latency_seconds.copy(), outcomes.wait_seconds.copy(), outcomes.server_seconds.copy())


def _read_work(engine: Engine) -> EngineWork:
    """Copy an engine's counters."""
    decoding = engine.state.decoding
    input_tokens = engine.state.backlog.processed_bytes / BYTES_PER_TOKEN
    return EngineWork(decoding.total_tokens, decoding.total_seconds, input_tokens)


def measure_traffic(window: Window) -> TrafficSummary:
    """Return the rates and latencies of what was counted in a period, with None for what was not measured."""
    seconds, requests, counted = window
    if seconds <= 0.0:
        return TrafficSummary()
    summary = TrafficSummary(
        requests_per_second=requests.requests / seconds,
        refused_per_second=requests.refused.total() / seconds,
        failed_per_second=requests.failed / seconds,
        job_attempts_per_second=requests.job_results.total() / seconds,
        batch_size=requests.combined / requests.combined_calls if requests.combined_calls else None,
        latency_seconds=window.latency_seconds().quantile(QUANTILE),
    )
    if counted is None:
        return summary
    reported = counted.reported_work()
    work = EngineWork(*map(sum, zip(*reported, strict=True)))
    return summary._replace(
        output_tokens_per_second=work.output_tokens / seconds if reported else None,
        ttft_seconds=counted.ttft_seconds.quantile(QUANTILE),
        itl_seconds=work.itl_seconds,
        wait_seconds=counted.latency.wait.quantile(QUANTILE) if counted.latency else None,
        server_seconds=counted.latency.server.quantile(QUANTILE) if counted.latency else None,
    )
