"""All Prometheus metrics that the controller exports, in base units.

Per-policy metrics are computed from the last tick at scrape time, so that no stale series remain.
"""

import contextlib
from collections import Counter as Count
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.utils import floatToGoString

from trimtab import __version__
from trimtab._project import DOCS
from trimtab_common.errors import Fault
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import ERRORS, LATENCY
from trimtab_controller.decide.slo import latency_targets
from trimtab_controller.model.objective import Objective, measure_instance
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import EndpointState
from trimtab_controller.model.reason import Code
from trimtab_controller.model.sample import count_by_freshness
from trimtab_controller.model.snapshot import NotAsked, QueueView, known, mean_cache_hit_rate
from trimtab_controller.model.tick import PolicyTick
from trimtab_controller.report.dashboard_data import requests_in_flight
from trimtab_controller.report.gpu_pool_metrics import GPU_POOL_METRICS, GpuPoolCollector
from trimtab_controller.report.in_force import find_publish_failure
from trimtab_controller.report.recent_ticks import PolicyHistory, RecentTicks, change_kind

TICK_RESULTS = ("ok", "held", "failed")
ACTUATORS = ("publish", "output", "hpa", "restore", "limit")
FRESHNESS = ("fresh", "stale", "absent", "invalid")
KUBERNETES = "Kubernetes"
PROMETHEUS = "Prometheus"
REDIS = "Redis"
MAX_ENDPOINT_SERIES = 200
"""The cap on per-instance series of one policy, which bounds cardinality. Redis and the journal have all weights."""
_number: Callable[[float], str] = floatToGoString

type Family = GaugeMetricFamily | CounterMetricFamily
type Values = Mapping[tuple[str, ...], float | None]
"""Metric values by their label values, excluding `policy`. None omits the series."""


class Metrics:
    """The Prometheus registry of the process, with methods to record into it.

    Args:
        history: the recent ticks, from which per-policy metrics are computed.
    """

    def __init__(self, history: RecentTicks | None = None) -> None:
        self.history = history or RecentTicks()
        self.registry = CollectorRegistry()
        self._of_process = CollectorRegistry()
        gauge = partial(self._add, Gauge)
        counter = partial(self._add, Counter)
        gauge("trimtab_build_info", "Always 1; the version is a label.", ["version"]).labels(__version__).set(1)
        self.leader = gauge(
            "trimtab_leader",
            "1 on the leader; with --shares, the fraction of the policies that this replica manages. The "
            "replicas sum to 1.",
        )
        self.ticks = counter("trimtab_ticks", "Ticks by result: ok, held, failed.", ["result"])
        self.missed = counter("trimtab_ticks_missed", "Ticks that did not start on time.")
        self.turns_missed = counter(
            "trimtab_limiter_turns_missed", "Runs of the limit's one-second loop that did not start on time."
        )
        self.duration = self._add(
            Histogram,
            "trimtab_tick_duration_seconds",
            "Duration of one tick.",
            buckets=(0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30),
        )
        self.last_tick = gauge("trimtab_last_tick_timestamp_seconds", "When the last tick ended.")
        self.interval = gauge(
            "trimtab_interval_seconds", "Time from one tick to the next: the shortest interval of all policies."
        )
        self.policies = gauge("trimtab_policies", "Active policies.")
        self.late = gauge("trimtab_policies_late", "Policies that were due in the last tick but were deferred.")
        self.policy_load_success = gauge("trimtab_policy_load_success", "1 if all policy files loaded without errors.")
        self.policy_faults = gauge(
            "trimtab_policy_faults",
            "Errors in a policy file; the policy label is empty if it is unknown.",
            ["policy", "file"],
        )
        self.up = gauge(
            "trimtab_dependency_up",
            "1 while the last call to Prometheus, Redis or Kubernetes succeeded; no series if no policy needs it.",
            ["system"],
        )
        self.answered = gauge(
            "trimtab_dependency_last_success_timestamp_seconds", "When a system last answered.", ["system"]
        )
        self.actions = counter(
            "trimtab_actions",
            "Writes by actuator and result: done, unchanged, refused, failed, or replaced (overwrote "
            "another writer's value).",
            ["actuator", "result"],
        )
        self.journal = counter("trimtab_journal_records", "Decision records: kept, lost.", ["result"])
        for definition in GPU_POOL_METRICS:
            collector = GpuPoolCollector(self.history.gpu_pools, *definition)
            self.registry.register(collector)
            self._of_process.register(collector)
        self._of_policies = [_PolicyCollector(self.history, *metric) for metric in POLICY_METRICS]
        for metric in self._of_policies:
            self.registry.register(metric)
        for result in ("kept", "lost"):
            self.journal.labels(result)
        for result in TICK_RESULTS:
            self.ticks.labels(result)
        for actuator in ACTUATORS:
            for outcome in Result:
                self.actions.labels(actuator, outcome.value)
        self.up.labels(REDIS).set(0)  # not every policy needs the others: their series come with the first call

    def render(self) -> bytes:
        """Render all metrics in Prometheus' text exposition format."""
        return generate_latest(self._of_process) + b"".join(metric.render() for metric in self._of_policies)

    def _add[M: Counter | Gauge | Histogram](self, metric_type: Callable[..., M], *args: Any, **options: Any) -> M:
        """Create and register a process-level metric."""
        metric = metric_type(*args, **options, registry=self.registry)
        self._of_process.register(metric)
        return metric

    def dependencies(self, asked: Iterable[str], down: Iterable[str], at: float) -> None:
        """Set each queried system's `up` gauge and, unless it is down, its last-success time."""
        failed = set(down)
        for system in asked:
            self.up.labels(system).set(0 if system in failed else 1)
            if system not in failed:
                self.answered.labels(system).set(at)

    def loaded(self, policies: int, faults: Sequence[Fault]) -> None:
        """Record the number of active policies and the errors in policy files."""
        self.policies.set(policies)
        self.policy_load_success.set(0 if faults else 1)
        self.policy_faults.clear()
        for fault in faults:
            self.policy_faults.labels(fault.policy, fault.file).inc()

    def keep(self, policies: Sequence[LoadPolicy]) -> None:
        """Restrict the metrics to these policies and the systems that they may need, and update the interval gauge."""
        self.history.keep(policies)
        self.interval.set(min((policy.spec.interval for policy in policies), default=0.0))
        with contextlib.suppress(KeyError):
            self.up.remove(KUBERNETES)
        if not any(policy.spec.has_signals for policy in policies):
            with contextlib.suppress(KeyError):
                self.up.remove(PROMETHEUS)

    def acted(self, outcomes: Iterable[Outcome]) -> None:
        """Count write outcomes by actuator and result."""
        for outcome in outcomes:
            self.actions.labels(outcome.actuator, outcome.result.value).inc()


class _PolicyCollector:
    """A prometheus-client collector of one metric across all policies."""

    def __init__(
        self,
        history: RecentTicks,
        name: str,
        documentation: str,
        labels: str,
        read: Callable[[PolicyHistory, PolicyTick], Values],
    ) -> None:
        self._history = history
        self._read = read
        self._labelnames = ("policy", *labels.split())
        self._name = name
        self._documentation = documentation

    def describe(self) -> Iterable[Family]:
        """Return the metric's family without samples, for registration."""
        family_type = CounterMetricFamily if self._name.endswith("_total") else GaugeMetricFamily
        return (family_type(self._name, self._documentation, labels=self._labelnames),)

    def collect(self) -> Iterator[Family]:
        """Yield the metric's family with samples from each policy's last tick."""
        (family,) = self.describe()
        for policy, values, since in self._series():
            for labels, value in values.items():
                if value is not None and isinstance(family, CounterMetricFamily):
                    family.add_metric((policy, *labels), value, created=since)
                elif value is not None:
                    family.add_metric((policy, *labels), value)
        yield family

    def render(self) -> bytes:
        """Render the metric as exposition text directly, which is faster than through prometheus-client."""
        if not self._name.endswith("_total"):
            return self._text(self._name, "gauge", self._series())
        series = [*self._series()]
        began = [(policy, dict.fromkeys(values, since), since) for policy, values, since in series if values]
        created = self._text(self._name.replace("_total", "_created"), "gauge", began) if began else b""
        return self._text(self._name, "counter", series) + created

    def _series(self) -> Iterator[tuple[str, Values, float]]:
        """Yield the key, metric values and counter start time of each policy that has had a tick."""
        for policy, service in tuple(self._history.services.items()):
            if service.last is not None:
                yield policy, self._read(service, service.last), service.since

    def _text(self, name: str, of_type: str, series: Iterable[tuple[str, Values, float]]) -> bytes:
        """Format one metric's HELP, TYPE and sample lines in the exposition format."""
        label_template = ",".join(
            f'{label}="{{{self._labelnames.index(label)}}}"' for label in sorted(self._labelnames)
        )
        lines = [f"# HELP {name} {self._documentation}\n# TYPE {name} {of_type}\n"]
        for policy, values, _ in series:  # the key of a policy has nothing to escape
            texts = "".join(chain.from_iterable(values))
            labels = (
                values if _escaped(texts) == texts else [tuple(map(_escaped, label_values)) for label_values in values]
            )
            lines += [
                f"{name}{{{label_template.format(policy, *label_values)}}} "
                f"{float(value) if 0 <= value < 1e6 else _number(value)}\n"
                for label_values, value in zip(labels, values.values(), strict=True)
                if value is not None
            ]
        return "".join(lines).encode()


def _escaped(text: str) -> str:
    """Escape backslashes, newlines and quotes in a Prometheus label value."""
    return text.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")


def _sample_counts(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Count a tick's samples by freshness: fresh, stale, absent or invalid."""
    counts = count_by_freshness(instance.signals for instance in tick.service.instances)
    return {(state,): counts.get(state, 0) for state in FRESHNESS}


def _instance_values(objective: str, _: PolicyHistory, tick: PolicyTick) -> Values:
    """Return each instance's TTFT, ITL or end-to-end latency; None for one without a fresh sample."""
    instances = tick.service.instances[:MAX_ENDPOINT_SERIES]
    return {(instance.name,): measure_instance(instance, objective) for instance in instances}


def _objectives(tick: PolicyTick) -> tuple[Objective, ...]:
    """Return the objectives of the SLO that a tick was judged by."""
    return () if tick.plan.level is None else tick.plan.level.objectives


def _latency_targets(service: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the TTFT, ITL and end-to-end targets, by objective. Assumed ones depend on what the servers report."""
    if service.policy is not None and service.policy.spec.slo.assumes_token_targets:
        return {(objective.name,): objective.target for objective in _objectives(tick) if objective.name != ERRORS}
    targets = {} if service.policy is None else latency_targets(service.policy.spec)
    return {(name,): seconds for name, seconds in targets.items()}


def _measured_latencies(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the service's value for each latency objective; None while it is unknown."""
    has_backlog = not isinstance(tick.service.backlog, NotAsked)
    latencies = (objective for objective in _objectives(tick) if objective.name != ERRORS)
    return {(each.name,): _decisive_value(each) if has_backlog else each.measured for each in latencies}


def _decisive_value(objective: Objective) -> float | None:
    """Return the value or bound that proves a verdict. Without one, tasks may wait longer than any value shows."""
    if objective.violated is None:
        return None
    return objective.upper_bound if objective.is_lower_bound and not objective.violated else objective.measured


def _violations(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return 1 for each violated objective and 0 for each that is met, omitting those that are unknown."""
    return {(o.name,): int(o.violated) for o in _objectives(tick) if o.violated is not None}


def _instance_cache_hit_rates(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return each instance's prefix cache hit rate; None for one that is idle or does not report it."""
    return {(instance.name,): instance.cache_hit_rate for instance in tick.service.instances[:MAX_ENDPOINT_SERIES]}


def _queue_counts(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the requests in the workers' queue by state."""
    return _counts_by_state(known(tick.service.queue), tick)


def _job_counts(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the HTTP jobs by state."""
    return _counts_by_state(known(tick.service.jobs), tick)


def _counts_by_state(queue: QueueView | None, tick: PolicyTick) -> Values:
    """Count a queue's requests: waiting, running and, for deferred jobs, due and late."""
    if queue is None:
        return {}
    late = sum(step.requests for step in queue.due if step.at < tick.service.at)
    due: Values = (
        {("due",): sum(step.requests for step in queue.due), ("late",): late} if queue.due_starts or queue.due else {}
    )
    return {("waiting",): queue.depth, ("running",): queue.in_flight, **due}


def _admission_counts(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the requests at all gateways by state: waiting and running."""
    admission = None if tick.plan.level is None else tick.plan.level.admission
    return {} if admission is None else {("waiting",): admission.waiting, ("running",): admission.in_flight}


def _admission_violations(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the share of the last minute's requests that gateways refused or made late; empty if it is unknown."""
    admission = None if tick.plan.level is None else tick.plan.level.admission
    return {} if admission is None else {(): admission.violation_ratio}


def _endpoint_weights(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the endpoint weights that a tick published, by instance; empty if it published none."""
    is_published = tick.applied and find_publish_failure(tick) is None
    rows = (is_published and tick.plan.publish and tick.plan.publish.endpoints) or ()
    return {(row.instance,): row.weight for row in rows[:MAX_ENDPOINT_SERIES]}


def _endpoint_state_counts(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Count the endpoints in a tick's ranking by state."""
    counts = Count(row.state for row in (tick.plan.publish and tick.plan.publish.endpoints) or ())
    return {(state.value,): counts[state] for state in EndpointState if counts}


def _hpa_replica_counts(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the HPA's minimum, maximum and current replicas; empty if the HPA is unknown."""
    hpa = known(tick.service.hpa)
    if hpa is None:
        return {}
    return {("min",): hpa.spec.min_replicas, ("max",): hpa.spec.max_replicas, ("current",): hpa.current_replicas}


def _would_set(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the limit and replica bounds that an unapplied tick would have written; empty if it was applied."""
    if tick.applied:
        return {}
    publish = tick.plan.publish
    after = None if tick.plan.hpa is None else tick.plan.hpa.after
    bounds: Values = {} if after is None else {("min",): after.min_replicas, ("max",): after.max_replicas}
    return {("limit",): None if publish is None else publish.limit, **bounds}


def _surplus_replicas(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return the replicas that an autoscaler's target keeps beyond the need, by metric and remedy."""
    reports = (hold.reason.values for hold in tick.plan.holds if hold.reason.code is Code.SurplusReplicas)
    return {(str(values["metric"]), str(values["edit"])): float(values["surplus"]) for values in reports}


def _panic(_: PolicyHistory, tick: PolicyTick) -> Values:
    """Return 1 if the tick's ranking is in panic mode and 0 if not; empty without a ranking."""
    return {(): int(tick.plan.publish.panic)} if tick.plan.publish and tick.plan.publish.endpoints else {}


# fmt: off
POLICY_METRICS: tuple[tuple[str, str, str, Callable[[PolicyHistory, PolicyTick], Values]], ...] = (
    ("trimtab_changes_total",
        "Changed values, without refused and failed writes.",
        "kind",
        lambda s, _: {(k,): n for k, n in dict(s.changed).items()}),
    ("trimtab_samples",
        "Samples of the last tick: fresh, stale, absent, invalid.",
        "freshness", _sample_counts),
    ("trimtab_endpoint_weight_ratio",
        "The weight that this replica has published for an instance; the highest ones have series.",
        "instance", _endpoint_weights),
    ("trimtab_limit_requests",
        "The concurrency limit that this replica has published.",
        "", lambda s, _: {(): s.limit}),
    ("trimtab_overloaded",
        ("1 while more replicas are needed and none can be added, or requests wait with no server "
        "ready."),
        "",
        lambda _, tick: {(): int(tick.plan.overload is not None)}),
    ("trimtab_hpa_replicas",
        "The HPA's min, max and current replicas.",
        "of", _hpa_replica_counts),
    ("trimtab_desired_replicas",
        ("Replicas that schedules, demand and overload require now, also in observe mode; at least the "
        f"current count while metrics are missing. See {DOCS}/hpa.md#scale-on-desired-replicas."),
        "",
        lambda _, tick: {(): tick.plan.desired_replicas}),
    ("trimtab_held",
        ("1 while a change is blocked. Reasons include Paused, LeftAlone (another controller owns the "
        "HPA), AtZero, Cooldown, GradualScaleIn (prefix caches), ReplicasComing (still starting), "
        "Refused (another manager owns the fields), Failed and MissingData."),
        "actuator reason",
        lambda _, tick: {(change_kind(hold.field), hold.reason.code.name): 1 for hold in tick.plan.holds}),
    ("trimtab_surplus_replicas",
        "Replicas that the autoscaler's target on a metric keeps beyond the need, with the edit that ends it.",
        "metric edit", _surplus_replicas),
    ("trimtab_would_set",
        ("The limit, min and max that would be written, in observe mode, in a dry run and on a "
        "standby."),
        "of", _would_set),
    ("trimtab_ranking_expires_timestamp_seconds", "When the published weights expire unless they are renewed.", "",
        lambda s, _: {(): s.expires}),
    ("trimtab_panic", "1 while more than half of the instances fail and all weights are equal.", "", _panic),
    ("trimtab_response_time_seconds", "An instance's end-to-end latency at the SLO's quantile.", "instance",
        partial(_instance_values, LATENCY)),
    ("trimtab_ttft_seconds", "An instance's time to first token at the SLO's quantile.", "instance",
        partial(_instance_values, "ttft")),
    ("trimtab_itl_seconds", "An instance's inter-token latency at the SLO's quantile.", "instance",
        partial(_instance_values, "itl")),
    ("trimtab_slo_seconds", "The end-to-end latency target; no series if only token targets apply.", "",
        lambda s, tick: {(): _latency_targets(s, tick).get((LATENCY,))}),
    ("trimtab_slo_target_seconds", "The target of each latency objective: ttft, itl, latency.", "objective",
        _latency_targets),
    ("trimtab_slo_measured_seconds",
        ("The service's value for a latency objective; no series while it is unknown. For a backlog's oldest wait, "
        "the lower bound while it is violated, and the upper bound while it is met."),
        "objective", _measured_latencies),
    ("trimtab_slo_target_error_ratio", "The share of requests that may fail.", "",
        lambda s, _: {(): None if s.policy is None else s.policy.spec.slo.errors}),
    ("trimtab_slo_measured_error_ratio", "The share of requests that fail; no series while it is unknown.", "",
        lambda _, tick: {(): next((o.measured for o in _objectives(tick) if o.name == ERRORS), None)}),
    ("trimtab_slo_violated", "1 while an objective is violated, 0 while it is met; no series while it is unknown.",
        "objective", _violations),
    ("trimtab_slo_stated", "1 if the policy states an objective's target, 0 if a default applies.", "objective",
        lambda _, tick: {(objective.name,): int(not objective.is_default) for objective in _objectives(tick)}),
    ("trimtab_in_flight_requests", "Requests in flight on all servers; no series while that is unknown.", "",
        lambda _, tick: {(): requests_in_flight(tick)}),
    ("trimtab_cache_hit_ratio", "Share of the service's prompt tokens that were found in a prefix cache.", "",
        lambda _, tick: {(): mean_cache_hit_rate(tick.service.instances)}),
    ("trimtab_endpoint_cache_hit_ratio", "Share of an instance's prompt tokens that were found in its prefix cache.",
        "instance", _instance_cache_hit_rates),
    ("trimtab_queue_requests",
        "Requests in the queue: waiting, running, due (deferred) and late (deferred and overdue).",
        "state", _queue_counts),
    ("trimtab_jobs",
        "HTTP jobs, in the states of trimtab_queue_requests. Running includes those next in line for a slot.",
        "state", _job_counts),
    ("trimtab_admission_requests",
        "Requests at all gateways with admission control: waiting, running.",
        "state", _admission_counts),
    ("trimtab_admission_violation_ratio",
        ("Share of the last minute's requests that gateways refused or made late. Above 1 - "
        "slo.quantile, the SLO is violated."),
        "", _admission_violations),
    ("trimtab_endpoints",
        "Endpoints of the ranking: serving, warming, stale, ejected, down.",
        "state", _endpoint_state_counts),
)
"""Each per-policy metric's name, help text, extra label names, and the function that computes its values."""
# fmt: on
