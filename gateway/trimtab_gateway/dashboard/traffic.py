"""Samples of a service's counters, and the traffic between two of them. This module does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import sub
from typing import NamedTuple

from trimtab.balancer.shared_state import BYTES_PER_TOKEN
from trimtab_gateway.admission.counters import WAIT_SECONDS_BUCKETS
from trimtab_gateway.dashboard.model_loads import ModelLoads
from trimtab_gateway.pool.server import Engine, Server
from trimtab_gateway.scheduling.metrics import NO_REQUESTS, RESPONSE_SECONDS_BUCKETS, Failure, Histogram, ServerMetrics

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
    """A copy of one service's counters. The defaults are those of a new service."""

    servers: Mapping[Server, ServerMetrics] = field(default_factory=dict)
    engines: Mapping[Engine, EngineWork] = field(default_factory=dict)
    refused: Mapping[str, int] = field(default_factory=dict)
    failures: Mapping[Failure, int] = field(default_factory=dict)
    wait_seconds: Histogram = field(default_factory=lambda: Histogram(WAIT_SECONDS_BUCKETS))
    ttft_seconds: Histogram = field(default_factory=lambda: Histogram(RESPONSE_SECONDS_BUCKETS))
    model_loads: Mapping[Server, ModelLoads] = field(default_factory=dict)
    latency: Latency | None = None
    job_failures: Mapping[Failure, int] = field(default_factory=dict)

    def since(self, earlier: Sample) -> Sample:
        """Return what has been counted since an earlier sample, for the servers that are still there."""
        return Sample(
            {server: total.since(earlier.servers.get(server, NO_REQUESTS)) for server, total in self.servers.items()},
            {
                engine: EngineWork(*map(sub, total, earlier.engines.get(engine, EngineWork()), strict=True))
                for engine, total in self.engines.items()
            },
            subtract_counts(self.refused, earlier.refused),
            subtract_counts(self.failures, earlier.failures),
            self.wait_seconds.since(earlier.wait_seconds),
            self.ttft_seconds.since(earlier.ttft_seconds),
            {
                server: ModelLoads(*map(sub, total, earlier.model_loads.get(server, ModelLoads()), strict=True))
                for server, total in self.model_loads.items()
            },
            self.latency.since(earlier.latency) if self.latency else None,
            subtract_counts(self.job_failures, earlier.job_failures),
        )

    @property
    def job_attempts(self) -> int:
        """How often a stored job was sent to a server."""
        return sum(metrics.job_attempts for metrics in self.servers.values())

    @property
    def client_requests(self) -> int:
        """How often any other request was."""
        return sum(metrics.requests for metrics in self.servers.values()) - self.job_attempts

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
    batch_size: float | None = None


def subtract_counts[K](counts: Mapping[K, int], part: Mapping[K, int]) -> dict[K, int]:
    """Return the counts without a part of them. Unlike a `Counter`, it keeps those that become 0."""
    return {key: count - part.get(key, 0) for key, count in counts.items()}


def read_work(engine: Engine) -> EngineWork:
    """Copy an engine's counters."""
    decoding = engine.state.decoding
    input_tokens = engine.state.backlog.processed_bytes / BYTES_PER_TOKEN
    return EngineWork(decoding.total_tokens, decoding.total_seconds, input_tokens)


def measure_traffic(counted: Sample, seconds: float) -> TrafficSummary:
    """Return the rates and latencies of what was counted in a period, with None for what was not measured."""
    if seconds <= 0.0:
        return TrafficSummary()
    reported = counted.reported_work()
    work = EngineWork(*map(sum, zip(*reported, strict=True)))
    calls = sum(metrics.combined_calls for metrics in counted.servers.values())
    return TrafficSummary(
        requests_per_second=counted.client_requests / seconds,
        job_attempts_per_second=counted.job_attempts / seconds,
        batch_size=sum(metrics.combined for metrics in counted.servers.values()) / calls if calls else None,
        refused_per_second=sum(counted.refused.values()) / seconds,
        output_tokens_per_second=work.output_tokens / seconds if reported else None,
        ttft_seconds=counted.ttft_seconds.quantile(QUANTILE),
        itl_seconds=work.itl_seconds,
        latency_seconds=counted.latency_seconds().quantile(QUANTILE),
        wait_seconds=counted.latency.wait.quantile(QUANTILE) if counted.latency else None,
        server_seconds=counted.latency.server.quantile(QUANTILE) if counted.latency else None,
    )
