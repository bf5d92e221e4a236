"""The picker's Prometheus metrics, which are built from the services' counters for each scrape."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate, chain
from typing import Any, NamedTuple

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    SummaryMetricFamily,
)

from trimtab_gateway.capacity.record import SlotUsage
from trimtab_gateway.combining.comparison import Verdict
from trimtab_gateway.dashboard.data import DashboardData
from trimtab_gateway.dashboard.fleet import describe_fleet
from trimtab_gateway.dashboard.http import HttpServer
from trimtab_gateway.dashboard.jobs import JobFigures
from trimtab_gateway.dashboard.loop_reader import TIMEOUT_SECONDS, read_on_loop
from trimtab_gateway.dashboard.viewer import Viewer
from trimtab_gateway.engines.reading import EngineReading
from trimtab_gateway.metrics.jobs import job_metrics
from trimtab_gateway.metrics.model_loads import swap_metrics
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.load import load_of, slots_of
from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.request.proxy_buffers import UNKNOWN_SERVICE, ProxyBuffers
from trimtab_gateway.scheduling.metrics import Histogram, ServerMetrics, metrics_of
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.jobs import describe_services
from trimtab_gateway.services.service import Service

PREFIX = "trimtab_gateway_"
MAX_SERVERS = 200
"""The servers of a service that get series of their own, up to 15 each. This bounds the load on Prometheus."""


class _ServerReading(NamedTuple):
    """A copy of one server's state, which another thread may read."""

    labels: tuple[str, str]
    health: HealthState
    in_flight: float
    totals: ServerMetrics
    load: EngineReading
    usage: SlotUsage


class Collector:
    """The Prometheus collector of a directory's services."""

    def __init__(self, directory: Directory, loop: asyncio.AbstractEventLoop, jobs: JobFigures | None = None) -> None:
        self._jobs = jobs
        self._directory = directory
        self._loop = loop

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics. The metrics server calls this from its own thread."""
        yield from read_on_loop(self._loop, _service_metrics(self._directory))
        readings = read_on_loop(self._loop, _read_servers(self._directory))
        yield from _server_metrics(list(chain.from_iterable(readings)))
        yield from job_metrics(self._jobs.document if self._jobs else None)


def _service_metrics(directory: Directory) -> Iterator[Metric]:
    """Yield the metrics that have series for each service."""
    services = directory.all_services
    buffers = directory.proxy_buffers
    yield from _routing_metrics(services)
    yield from _admission_metrics(services, buffers)
    yield from swap_metrics(PREFIX, services, MAX_SERVERS)
    yield _buffered_bytes(services, buffers)
    text = "Requests for no known service: unknown_model, unknown_service or no_model."
    unrouted = CounterMetricFamily(f"{PREFIX}unrouted_total", text, labels=["reason"])
    for reason, count in directory.unrouted.items():
        unrouted.add_metric([str(reason)], count)
    yield unrouted
    usage = directory.usage
    yield _by_tenant(
        "tokens", "Tokens that the responses have reported, by authenticated tenant.", usage.tokens, "type"
    )
    yield _by_tenant("unmetered_responses", "Successful responses that have reported no tokens.", usage.unmetered)


def _by_tenant(name: str, text: str, counts: Mapping[tuple[str, ...], int], *more_labels: str) -> Metric:
    """Build a counter with series for each service and tenant."""
    family = CounterMetricFamily(f"{PREFIX}{name}_total", text, labels=["policy", "tenant", *more_labels])
    for labels, count in counts.items():
        family.add_metric(labels, count)
    return family


def _read_servers(directory: Directory) -> Iterator[list[_ServerReading]]:
    """Yield each service's servers, up to `MAX_SERVERS`. The order by name keeps the same series in every scrape."""
    for service in directory.all_services:
        servers = sorted(service.pool.servers, key=lambda server: server.endpoint)[:MAX_SERVERS]
        yield [
            _ServerReading(
                (service.policy, s.endpoint),
                s.health.state,
                s.stats.in_flight,
                metrics_of(s).copy(),
                load_of(s),
                slots_of(s),
            )
            for s in servers
        ]


def _server_metrics(servers: Sequence[_ServerReading]) -> Iterator[Metric]:
    """Yield the metrics that have series for each server. Those without a measurement are left out."""
    name = f"{PREFIX}server_"
    labels = ["policy", "server"]
    health = GaugeMetricFamily(f"{name}health", "1 for the server's current health.", labels=[*labels, "health"])
    in_flight = GaugeMetricFamily(f"{name}in_flight_requests", "This gateway's requests in flight.", labels=labels)
    requests = CounterMetricFamily(f"{name}requests_total", "Requests sent, including retries.", labels=labels)
    prompts = CounterMetricFamily(f"{name}prompt_bytes_total", "Size of the prompts routed by prefix.", labels=labels)
    text = "The part of those prompts that the server was expected to have cached."
    cached = CounterMetricFamily(f"{name}expected_cached_bytes_total", text, labels=labels)
    text = "Time from the choice of the server to the first token."
    ttft = SummaryMetricFamily(f"{name}ttft_seconds", text, labels=labels)
    text = "Time from the choice of the server to the end of a successful response."
    latency = SummaryMetricFamily(f"{name}latency_seconds", text, labels=labels)
    for server in servers:
        totals = server.totals
        health.add_metric([*server.labels, server.health], 1)
        in_flight.add_metric(server.labels, server.in_flight)
        requests.add_metric(server.labels, totals.requests)
        if totals.prompt_bytes:
            prompts.add_metric(server.labels, totals.prompt_bytes)
            cached.add_metric(server.labels, totals.cached_bytes)
        for family, histogram in ((ttft, totals.ttft_seconds), (latency, totals.latency_seconds)):
            if histogram.count:
                family.add_metric(server.labels, histogram.count, histogram.total)
    yield from (health, in_flight, requests, prompts, cached, ttft, latency)
    text = "Requests in the server's batches, whoever has sent them."
    yield _load_gauge("running_requests", text, servers, lambda load: load.running)
    yield _load_gauge("waiting_requests", "Requests in the server's own queue.", servers, lambda load: load.waiting)
    text = "The part of the server's KV cache that requests hold."
    yield _load_gauge("kv_cache_usage_ratio", text, servers, lambda load: load.kv_usage)
    yield from _slot_metrics(servers)
    yield from _combining_metrics(servers)


def _combining_metrics(servers: Sequence[_ServerReading]) -> Iterator[Metric]:
    """Yield the combined calls of the servers that have had any."""
    labels = ["policy", "server"]
    text = "The requests in each successful combined call."
    sizes = SummaryMetricFamily(f"{PREFIX}server_batch_requests", text, labels=labels)
    text = "Combined calls whose requests had to go alone."
    failed = CounterMetricFamily(f"{PREFIX}server_failed_batches_total", text, labels=labels)
    text = "Members of combined calls that were also sent alone: equal, changed, reordered or refused."
    checks = CounterMetricFamily(f"{PREFIX}server_combine_checks_total", text, labels=[*labels, "result"])
    for server in servers:
        totals = server.totals
        if totals.combined_calls or totals.failed_combined_calls:
            sizes.add_metric(server.labels, totals.combined_calls, totals.combined)
            failed.add_metric(server.labels, totals.failed_combined_calls)
            for verdict in Verdict:
                checks.add_metric([*server.labels, verdict], totals.checks[verdict])
    yield from (sizes, failed, checks)


def _slot_metrics(servers: Sequence[_ServerReading]) -> Iterator[Metric]:
    """Yield each server's slots, their source and their use."""
    name = f"{PREFIX}server_slots"
    labels = ["policy", "server"]
    slots = GaugeMetricFamily(name, "The most requests that the server runs at once.", labels=labels)
    text = "1 for how those slots are known: stated, reported or learned."
    source = GaugeMetricFamily(f"{name}_source", text, labels=[*labels, "source"])
    in_use = GaugeMetricFamily(f"{name}_in_use", "The slots that requests and tasks hold.", labels=labels)
    for server in servers:
        usage = server.usage
        in_use.add_metric(server.labels, usage.in_use)
        if usage.slots is not None and usage.source is not None:
            slots.add_metric(server.labels, usage.slots)
            source.add_metric([*server.labels, usage.source], 1)
    yield from (slots, source, in_use)


def _load_gauge(
    name: str, text: str, servers: Sequence[_ServerReading], read: Callable[[EngineReading], float | None]
) -> Metric:
    """Build a gauge of the engine state, with one series for each server whose value is known."""
    family = GaugeMetricFamily(f"{PREFIX}server_{name}", text, labels=["policy", "server"])
    for server in servers:
        if (value := read(server.load)) is not None:
            family.add_metric(server.labels, value)
    return family


def _routing_metrics(services: Sequence[Service]) -> Iterator[Metric]:
    """Yield the metrics about the choice of servers."""
    yield _labelled(
        "picks",
        "Servers chosen: by prefix, by load, or pinned by a stored response.",
        "method",
        services,
        lambda s: s.scheduler.metrics.picks,
    )
    text = (
        "Failed requests and attempts: no_server, retried (the first server refused or was unreachable), "
        "refused (429, 503), server_error, client_error, error_event, cut_stream, timeout, "
        "or unanswered (the client left before the first byte)."
    )
    yield _labelled("failures", text, "class", services, lambda s: s.scheduler.metrics.failures)
    text = "Size of the prompts routed by prefix."
    yield _counter("prompt_bytes", text, services, lambda s: s.scheduler.metrics.prompt_bytes)
    text = "The part of those prompts that the chosen servers were expected to have cached."
    yield _counter("expected_cached_bytes", text, services, lambda s: s.scheduler.metrics.cached_bytes)
    text = "Prompts routed by load because the body was malformed, compressed, too large or withheld."
    yield _counter("unread_prompts", text, services, lambda s: s.scheduler.metrics.unread_prompts)
    text = "Blocks in the prefix index."
    yield _gauge("index_blocks", text, services, lambda s: s.pool.state.index_blocks())
    text = "Prompts of a decode service, by whether a prefill server has processed them, or why not."
    yield _labelled("prefills", text, "outcome", services, lambda s: s.prefill.outcomes if s.prefill else {})
    yield _servers_by_health(services)
    text = "1 from when no request or job is answered for unusually long, until one succeeds."
    yield _gauge("hung", text, services, lambda s: s.outcomes.hang.since is not None)
    text = "Periods in which the picker could not keep up. Add gateways, or use --balancer=envoy."
    yield _counter("overloads", text, services, lambda s: s.overloads)
    text = "1 while Envoy balances the service by itself. Only Envoy's cluster `direct` counts those requests."
    yield _gauge("bypassed", text, services, lambda s: s.is_bypassed)
    text = "Time spent hashing a prompt and choosing a server."
    yield _histogram("pick_seconds", text, services, lambda s: s.scheduler.metrics.pick_seconds)
    text = "Time from a stream's arrival to its first token, including its wait for admission."
    llms = [service for service in services if service.pool.settings.llm]
    yield _histogram("ttft_seconds", text, llms, lambda s: s.scheduler.metrics.ttft_seconds)
    text = "Time from arrival to the end of a successful inference, including the wait. Jobs are left out."
    yield _histogram("latency_seconds", text, services, lambda s: s.outcomes.latency_seconds)
    text = "The part of trimtab_gateway_latency_seconds after the choice of the server."
    yield _histogram("upstream_seconds", text, services, lambda s: s.outcomes.server_seconds)


def _health_of(server: Server) -> HealthState:
    """Return a server's state. One that is starting fails the probe, and so counts as down."""
    return HealthState.DOWN if server.tier is Tier.STARTING else server.health.state


def _servers_by_health(services: Sequence[Service]) -> Metric:
    """Build the gauge of each service's servers by their health state."""
    family = GaugeMetricFamily(f"{PREFIX}servers", "Servers, by health.", labels=["policy", "health"])
    for service in services:
        counts = Counter(map(_health_of, service.pool.servers))
        for state in HealthState:
            family.add_metric([service.policy, state], counts[state])
    return family


def _buffered_bytes(services: Sequence[Service], buffers: ProxyBuffers) -> Metric:
    """Build the gauge of each service's request bodies in the proxy's memory."""
    text = "Request bodies in Envoy's memory. The policy `unknown` has those whose model has not been read yet."
    family = GaugeMetricFamily(f"{PREFIX}buffered_bytes", text, labels=["policy"])
    sizes = buffers.bytes_by_policy()
    for policy in (UNKNOWN_SERVICE, *(service.policy for service in services)):
        family.add_metric([policy], sizes[policy])
    return family


def _admission_metrics(services: Sequence[Service], buffers: ProxyBuffers) -> Iterator[Metric]:
    """Yield the metrics about the hold queues. Most exist only for policies with admission control."""
    text = "Requests that wait for a cold start or for admission."
    yield _gauge("waiting_requests", text, services, lambda s: len(s.hold_queue))
    text = "Requests that got no server: timeout, queue_full, yielded, cache_full, cold_start, buffer_full, abandoned."
    refused = _labelled("refused", text, "reason", services, lambda s: s.hold_queue.counters.refused)
    for policy in (UNKNOWN_SERVICE, *(service.policy for service in services)):
        refused.add_metric([policy, "buffer_full"], buffers.refused[policy])
    yield refused
    text = "Jobs that are waiting for a server, or running. Admission's counters omit jobs and requests with a lease."
    jobs = GaugeMetricFamily(f"{PREFIX}jobs", text, labels=["policy", "state"])
    for service in (each for each in services if each.hold_queue.jobs.were_seen):
        jobs.add_metric([service.policy, "waiting"], len(service.hold_queue.jobs.waiting))
        jobs.add_metric([service.policy, "running"], service.hold_queue.jobs.on_servers)
    yield jobs
    admitting = [service for service in services if service.hold_queue.terms.rules is not None]
    text = "Requests, without the retries that clients mark as such. Needs `admission`."
    yield _counter("arrivals", text, admitting, lambda s: s.hold_queue.counters.arrived)
    text = "Requests that could use only spare capacity: low_priority or flood."
    yield _labelled("yielded", text, "reason", admitting, lambda s: s.hold_queue.counters.yielded)
    text = "Output tokens whose ITL the servers' metrics have reported. While it stays at 0, slo.itl is not enforced."
    yield _counter("timed_tokens", text, admitting, lambda s: s.pool.timed_tokens)
    text = "Admitted requests that missed the SLO only because of their wait. Needs `admission`."
    yield _counter("late", text, admitting, lambda s: s.hold_queue.counters.late)
    text = "Time from a request's arrival to its admission. Needs `admission`."
    yield _histogram("wait_seconds", text, admitting, lambda s: s.hold_queue.counters.wait_seconds)
    text = "1 if admission is coordinated through Redis, 0 if this gateway decides alone. Needs `admission`."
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
def serve_metrics(directory: Directory, host: str, port: int) -> Iterator[HttpServer]:
    """Serve the metrics, and the dashboard at `/trimtab/`, until the block ends.

    Call this on the event loop that runs the directory's services.

    Raises:
        OSError: the address cannot be bound.
    """
    loop = asyncio.get_running_loop()
    data = DashboardData(directory)
    registry = CollectorRegistry()
    registry.register(Collector(directory, loop, data.jobs))
    ProcessCollector(registry=registry)

    def read_dashboard(viewer: Viewer) -> dict[str, Any]:
        """Return the figures of the dashboard."""
        (fleet,) = read_on_loop(loop, (describe_fleet(each, viewer) for each in [directory]))
        services = read_on_loop(loop, data.services(viewer))
        reading = data.jobs.describe(directory.shared.jobs, viewer, {service["policy"] for service in services})
        jobs = asyncio.run_coroutine_threadsafe(reading, loop).result(TIMEOUT_SECONDS)
        return {"services": services, "jobs": jobs, **fleet}

    def read_jobs(viewer: Viewer) -> dict[str, Any]:
        """Return how many jobs each service can take. That is for the jobs process, and includes all tenants' load."""
        return {"services": read_on_loop(loop, describe_services(directory))[0] if viewer.tenant is None else []}

    server = HttpServer(
        host,
        port,
        registry,
        read_dashboard,
        None if directory.shared.jobs is None else read_jobs,
        operators=directory.shared.job_operators,
    )
    server.start()
    try:
        with data.sampling():
            yield server
    finally:
        server.stop()
