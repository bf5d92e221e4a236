"""The picker's Prometheus metrics, which are built from the services' counters for each scrape."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any

from prometheus_client import CollectorRegistry, ProcessCollector, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from trimtab_gateway.dashboard.http import Application, serve_http
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.request.proxy_buffers import UNKNOWN_SERVICE, ProxyBuffers
from trimtab_gateway.scheduling.metrics import Histogram
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service

PREFIX = "trimtab_gateway_"


class Collector:
    """The Prometheus collector of a directory's services."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics. The metrics server calls this from its own thread."""
        services = list(self._directory)
        buffers = self._directory.proxy_buffers
        yield from _routing_metrics(services)
        yield from _admission_metrics(services, buffers)
        yield _buffered_bytes(services, buffers)
        unrouted = CounterMetricFamily(f"{PREFIX}unrouted_total", "Requests for no known service.", labels=["reason"])
        for reason, count in self._directory.unrouted.items():
            unrouted.add_metric([str(reason)], count)
        yield unrouted


def _routing_metrics(services: Sequence[Service]) -> Iterator[Metric]:
    """Yield the metrics about the choice of servers."""
    yield _labelled(
        "picks", "Servers chosen, by what decided.", "method", services, lambda s: s.scheduler.metrics.picks
    )
    text = "Failed requests and attempts, by class."
    yield _labelled("failures", text, "class", services, lambda s: s.scheduler.metrics.failures)
    text = "Size of the prompts routed by prefix."
    yield _counter("prompt_bytes", text, services, lambda s: s.scheduler.metrics.prompt_bytes)
    text = "The part of those prompts that the chosen servers were expected to have cached."
    yield _counter("expected_cached_bytes", text, services, lambda s: s.scheduler.metrics.cached_bytes)
    text = "Prompts routed by load because the body was malformed, compressed, too large or withheld."
    yield _counter("unread_prompts", text, services, lambda s: s.scheduler.metrics.unread_prompts)
    text = "Blocks in the prefix index."
    yield _gauge("index_blocks", text, services, lambda s: s.pool.state.index_blocks())
    yield _servers_by_health(services)
    text = "Time spent hashing a prompt and choosing a server."
    yield _histogram("pick_seconds", text, services, lambda s: s.scheduler.metrics.pick_seconds)


def _servers_by_health(services: Sequence[Service]) -> Metric:
    """Build the gauge of each service's servers by their health state."""
    family = GaugeMetricFamily(f"{PREFIX}servers", "Servers, by health.", labels=["policy", "health"])
    for service in services:
        counts = Counter(server.health.state for server in service.pool.servers)
        for state in HealthState:
            family.add_metric([service.policy, state], counts[state])
    return family


def _buffered_bytes(services: Sequence[Service], buffers: ProxyBuffers) -> Metric:
    """Build the gauge of each service's request bodies in the proxy's memory."""
    family = GaugeMetricFamily(f"{PREFIX}buffered_bytes", "Request bodies in Envoy's memory.", labels=["policy"])
    sizes = buffers.bytes_by_policy()
    for policy in (UNKNOWN_SERVICE, *(service.policy for service in services)):
        family.add_metric([policy], sizes[policy])
    return family


def _admission_metrics(services: Sequence[Service], buffers: ProxyBuffers) -> Iterator[Metric]:
    """Yield the metrics about the hold queues. Most exist only for policies with admission control."""
    yield _gauge("waiting_requests", "Requests in the hold queue.", services, lambda s: len(s.hold_queue))
    text = "Requests that were refused, or left the hold queue without a server."
    refused = _labelled("refused", text, "reason", services, lambda s: s.hold_queue.counters.refused)
    for policy in (UNKNOWN_SERVICE, *(service.policy for service in services)):
        refused.add_metric([policy, "buffer_full"], buffers.refused[policy])
    yield refused
    admitting = [service for service in services if service.hold_queue.rules is not None]
    text = "Requests, without the retries that clients mark as such."
    yield _counter("arrivals", text, admitting, lambda s: s.hold_queue.counters.arrived)
    text = "Admitted requests that missed the SLO only because of their wait."
    yield _counter("late", text, admitting, lambda s: s.hold_queue.counters.late)
    text = "Time from a request's arrival to its admission."
    yield _histogram("wait_seconds", text, admitting, lambda s: s.hold_queue.counters.wait_seconds)
    text = "1 if admission is coordinated through Redis, 0 if this gateway decides alone."
    yield _gauge("admission_shared", text, admitting, lambda s: not s.exchange.error)


def _counter(name: str, text: str, services: Sequence[Service], read: Callable[[Service], float]) -> Metric:
    """Build a counter with one series for each service."""
    family = CounterMetricFamily(f"{PREFIX}{name}_total", text, labels=["policy"])
    for service in services:
        family.add_metric([service.policy], read(service))
    return family


def _gauge(name: str, text: str, services: Sequence[Service], read: Callable[[Service], float]) -> Metric:
    """Build a gauge with one series for each service."""
    family = GaugeMetricFamily(f"{PREFIX}{name}", text, labels=["policy"])
    for service in services:
        family.add_metric([service.policy], read(service))
    return family


def _labelled(
    name: str, text: str, label: str, services: Sequence[Service], read: Callable[[Service], Mapping[Any, int]]
) -> CounterMetricFamily:
    """Build a counter with one series for each service and value of another label."""
    family = CounterMetricFamily(f"{PREFIX}{name}_total", text, labels=["policy", label])
    for service in services:
        for value, count in read(service).items():
            family.add_metric([service.policy, str(value)], count)
    return family


def _histogram(name: str, text: str, services: Sequence[Service], read: Callable[[Service], Histogram]) -> Metric:
    """Build a histogram with one series for each service."""
    family = HistogramMetricFamily(f"{PREFIX}{name}", text, labels=["policy"])
    for service in services:
        histogram = read(service)
        bounds = [*map(str, histogram.bounds), "+Inf"]
        buckets = list(zip(bounds, accumulate(histogram.counts), strict=True))
        family.add_metric([service.policy], buckets, histogram.total)
    return family


@contextmanager
def serve_metrics(directory: Directory, host: str, port: int) -> Iterator[int]:
    """Serve the metrics, and the dashboard at `/trimtab/`, until the block ends. Yield the bound port.

    Call this on the event loop that runs the directory's services.

    Raises:
        OSError: the address cannot be bound.
    """
    registry = CollectorRegistry()
    registry.register(Collector(directory))
    ProcessCollector(registry=registry)
    application = Application(make_wsgi_app(registry), lambda: {"services": []})
    with serve_http(application, host, port) as bound_port:
        yield bound_port
