"""A warning about servers that seem full while nothing shows a wait, as with pushed metrics or a metrics port."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from math import inf, isfinite

from trimtab_common.errors import DependencyError
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.schema import LoadPolicy, Spec
from trimtab_common.signals import Signal
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot, known
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.diagnosis.full_workers import MAX_WORKERS, STEADY_WINDOWS, count_full_workers
from trimtab_controller.observe.prometheus.promql import Join, SignalQuery, batch_queries
from trimtab_controller.observe.prometheus.query_runner import QueryRunner
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics

CHECK_INTERVAL_SECONDS = 300.0
"""How long the result of a policy's two range queries is reused. Shorter warns sooner but costs more queries."""
NEAR_WHOLE_REQUESTS = 0.15
"""The history is read only if the current mean is this close to a whole number. Long requests make it noisy."""
MAX_WINDOW_SECONDS = 3600
"""A longer rate window, as after one stray sample, would take too long a history."""
GATEWAY_REMEDY = (
    "To make the wait visible, send the requests through the gateway with slots: "
    "add `routing`, and set concurrency.perInstance to {workers}"
)
BACKLOG_REMEDY = "To make the wait visible, name all of the workers' queues in `backlog`, and turn prefetching off"


class FullWorkersDetector:
    """The reader of the recent mean in flight of services whose wait no signal shows."""

    def __init__(self) -> None:
        self._checked_at: dict[str, float] = {}
        self._workers: dict[str, int | None] = {}

    def detect(self, runner: QueryRunner, queries: Mapping[str, Sequence[SignalQuery]]) -> None:
        """Set `full_workers` in each policy's metrics. A failed query keeps the previous result."""
        for key, policy_queries in queries.items():
            if not policy_queries[0].policy.spec.reads_socket_wait:
                continue
            metrics = runner.metrics[key]
            is_due = runner.at - self._checked_at.get(key, -inf) >= CHECK_INTERVAL_SECONDS
            if is_due and (self._workers.get(key) or _is_near_whole_number(metrics)):
                self._checked_at[key] = runner.at
                with suppress(DependencyError):
                    self._workers[key] = _read_full_workers(runner, policy_queries)
            metrics.full_workers = self._workers.get(key)

    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""
        retain_only(kept, self._checked_at)
        retain_only(kept, self._workers)


def _is_near_whole_number(metrics: PolicyMetrics) -> bool:
    """Return whether the servers' current mean in flight is close to a possible number of workers."""
    counts = [count for count in metrics.values.get(Signal.IN_FLIGHT, {}).values() if isfinite(count)]
    mean = sum(counts) / max(len(counts), 1)
    return any(abs(mean - workers) <= NEAR_WHOLE_REQUESTS for workers in range(1, MAX_WORKERS + 1))


def _read_full_workers(runner: QueryRunner, queries: Sequence[SignalQuery]) -> int | None:
    """Read a service's last windows, and return the whole number at which its mean in flight stayed, if any."""
    batches = {query.measurement: batch_queries([query])[0] for query in queries}
    in_flight = batches.get(Signal.IN_FLIGHT)
    rate = batches.get(Signal.RATE)
    if in_flight is None or rate is None or Join.PODS in {in_flight.join, rate.join}:  # those cover a namespace
        return None
    window_seconds = max(round(queries[0].policy.spec.signals.window), 1)
    if window_seconds > MAX_WINDOW_SECONDS:
        return None
    since = runner.at - (STEADY_WINDOWS - 1) * window_seconds
    means = runner.run_diagnostic_range(f"avg(({in_flight.query}) >= 0)", since, window_seconds)
    rates = runner.run_diagnostic_range(f"sum(({rate.query}) >= 0)", since, window_seconds)
    return count_full_workers(means, rates, window_seconds)


def warn_unseen_wait(policy: LoadPolicy, service: ServiceSnapshot, workers: int | None) -> str | None:
    """Return a warning if the mean in flight stays at `workers`, and no limit or scrape accounts for a wait."""
    serving = [instance for instance in service.instances if instance.serving]
    if workers is None or not serving:
        return None
    is_limited = workers in _limits_per_replica(policy.spec, service, len(serving))
    if is_limited or 2 * sum(map(_has_waiting_scrapes, serving)) >= len(serving):
        return None
    remedy = describe_unseen_wait(policy.spec) or GATEWAY_REMEDY.format(workers=workers)
    if (backlog := known(service.backlog)) is not None:
        if backlog.waiting:  # the wait is visible
            return None
        remedy = BACKLOG_REMEDY
    return (
        f"{policy.key}: warning: the mean in flight stays at {workers} per server, which no limit or slot explains. "
        "Unless clients keep to a fixed concurrency or pace, the servers are probably full, and their latency "
        f"leaves out a wait. {remedy[0].upper()}{remedy[1:]}"
    )


def describe_unseen_wait(spec: Spec) -> str:
    """Say where requests wait unseen according to the policy's preset; empty if that does not apply."""
    preset = spec.signals.preset
    return load_preset(preset).unseen_wait if preset is not None and spec.reads_socket_wait else ""


def _limits_per_replica(spec: Spec, service: ServiceSnapshot, replicas: int) -> set[int]:
    """Return the requests per replica that the policy, the published limit and the gateways' slots allow."""
    limits = set[int]()
    if spec.concurrency is not None:
        limits.add(spec.concurrency.perInstance)
    if (published := known(service.published)) is not None and published.limit:
        limits.add(round(published.limit / replicas))
    if (traffic := known(service.traffic)) is not None and traffic.slots:
        limits.add(round(traffic.slots))
    return limits


def _has_waiting_scrapes(instance: Instance) -> bool:
    """Return whether a server's scrapes fail, or take longer than its requests, so that they show its wait."""
    scrape_seconds = instance.optional_signals.get(Signal.SCRAPE_WAIT, 0.0)
    has_failed_scrapes = instance.optional_signals.get(Signal.SCRAPE_SUCCESS, 1.0) < 1.0
    return has_failed_scrapes or scrape_seconds > (instance.fresh_value(Signal.LATENCY) or inf)
