"""The demand suite: a FastAPI model whose work is not on the CPU, with the policy that `trimtab init` writes."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from lab.e2e.client_latency import STEADY_SECONDS, judge_recovery, recent_requests
from lab.e2e.clients import PredictionLoad, Request, post
from lab.e2e.cluster import Cluster, Deployment
from lab.e2e.commands import E2eError, report, wait_for
from lab.e2e.fleet import Fleet, enforce, replace_once
from lab.e2e.timeline import Sample, Timeline, p95_seconds
from lab.e2e.verdict import OK, ScalingVerdict, format_counts

NAMESPACE = "inference"
MODEL = Deployment("gpu-model", 2, NAMESPACE)
CONTROLLER = Deployment("trimtab", 1, NAMESPACE)
GATEWAY = Deployment("trimtab-gateway", 2, NAMESPACE)
PATH = "/predict-gpu"
REFUSED = "429"

SLOTS = 2
REPLICA_RPS = 2.5
"""Both are those of `GpuModel` in model/app.py."""
SLO_SECONDS = 2.0
CPU_TARGET_PERCENT = 70
"""That of the HPA in config/model.yaml."""
MAX_REPLICAS = 6
"""Twice what `HIGH_RPS` needs. With more, the scale-down could take a third step, and five more minutes."""
LOW_RPS = 2.0
"""Less than one replica serves. The requests are evenly spaced, so none waits, however they are balanced."""
HIGH_RPS = 7.0
"""Overloads two replicas by 40 %."""
SURGE_RPS = 1.5 * MAX_REPLICAS * REPLICA_RPS
"""No replica count within the HPA's range can serve this, so the servers never see a third of it."""

SURGE_SECONDS = 105.0
"""Covers the minute over which the controller averages arrivals, a scrape and two of its ticks."""
RATE_TOLERANCE = 0.15
"""How far the controller's rates may be from the true ones. It must stay well below the third that no server sees."""
SETUP_TIMEOUT_SECONDS = 330.0
"""Covers the three minutes until a pod has a CPU signal, and the five after which a decision is journaled again."""
SCALE_UP_TIMEOUT_SECONDS = 480.0
SCALE_DOWN_TIMEOUT_SECONDS = 1080.0
"""The first step comes about nine minutes after the peak, and the second five minutes later."""


def run_demand_suite(cluster: Cluster) -> Iterator[ScalingVerdict]:
    """Deploy the model, install Trimtab beside it as the quick start does, and yield the verdict of each check."""
    report("starting the FastAPI model whose work is not on the CPU")
    cluster.deploy_model(MODEL, max_replicas=MAX_REPLICAS)
    yield from DemandChecks(cluster).run()


class DemandChecks:
    """Checks on a running model. Each continues from the state that the one before it left."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._fleet = Fleet(cluster, CONTROLLER)
        self._timeline = Timeline(cluster, MODEL, CONTROLLER)

    def run(self) -> Iterator[ScalingVerdict]:
        """Yield the verdicts, and stop after a failed scale-up.

        Raises:
            E2eError: the installation did not reach the state that the next check needs.
        """
        with PredictionLoad(partial(post, self._cluster.model_url(MODEL, PATH)), LOW_RPS) as load:
            self._fleet.generate(PATH, MODEL)
            self._fleet.apply()  # unchanged, so in observe mode
            yield self._check_light_load(load)
            self._cluster.wait_until_ready(GATEWAY)
            gateway_url = f"http://{self._cluster.service_ip(GATEWAY.name, NAMESPACE)}{PATH}"
            wait_for("an answer through the gateway", lambda: post(gateway_url) == OK, SETUP_TIMEOUT_SECONDS, 1)

        with PredictionLoad(partial(post, gateway_url), HIGH_RPS) as load:
            scale_up = list(self._check_scale_up(load))
            yield from scale_up
            if any(verdict.failure for verdict in scale_up):
                return
            # Only now, because admission control alone would reveal the overload to the controller.
            self._fleet.edit_policy(MODEL, enable_admission)
            self._fleet.apply()
            self._follow_until("admission control", load, lambda sample: sample.dashboard.get("refused") is not None)
            yield from self._check_surge(load)
            yield from self._check_scale_down(load)

    def _check_light_load(self, load: PredictionLoad) -> ScalingVerdict:
        """Enforce the policy once the controller sees the CPU usage, from which it must not derive a capacity."""
        samples = self._follow_until("a CPU signal", load, _has_cpu_signal)
        cpu_seen_at = time.time()
        self._fleet.edit_policy(MODEL, partial(enforce, slo_seconds=SLO_SECONDS))
        self._fleet.apply()
        samples += self._follow_until("the enforced policy", load, lambda sample: sample.dashboard["mode"] == "enforce")

        def has_new_record(_: Sample) -> bool:
            record = self._fleet.explain(MODEL, "light-load")
            return bool(record["at"] > cpu_seen_at and record["capacity"])

        samples += self._follow_until("a decision with a capacity", load, has_new_record)
        return judge_light_load(samples, self._fleet.explain(MODEL, "light-load")["capacity"])

    def _check_scale_up(self, load: PredictionLoad) -> Iterator[ScalingVerdict]:
        report(f"overloading the model with {HIGH_RPS:g} requests/s")
        started_at = time.monotonic()
        samples = []
        for sample in self._timeline.follow(load, SCALE_UP_TIMEOUT_SECONDS):
            samples.append(sample)
            recent = recent_requests(load, SLO_SECONDS)
            if time.monotonic() > started_at + STEADY_SECONDS + SLO_SECONDS and p95_seconds(recent) <= SLO_SECONDS:
                break
        self._fleet.explain(MODEL, "scale-up")
        yield judge_scale_up(samples)
        yield judge_recovery(load.sent_between(started_at, time.monotonic() - SLO_SECONDS), recent, SLO_SECONDS)

    def _check_surge(self, load: PredictionLoad) -> Iterator[ScalingVerdict]:
        report(f"overloading the gateway with {SURGE_RPS:g} requests/s")
        load.rps = SURGE_RPS
        samples = list(self._timeline.follow(load, SURGE_SECONDS))
        ended = load.ended_since(time.monotonic() - STEADY_SECONDS)
        load.rps = LOW_RPS
        self._fleet.explain(MODEL, "surge")
        outcomes = Counter(request.outcome for request in ended)
        yield judge_admission(samples, outcomes)
        yield judge_demand(samples, outcomes)
        yield judge_saturated_capacity(samples[-1].dashboard["capacity"])

    def _check_scale_down(self, load: PredictionLoad) -> Iterator[ScalingVerdict]:
        report(f"waiting for the scale-down at {LOW_RPS:g} requests/s")
        started_at = time.monotonic()
        counts = []
        for sample in self._timeline.follow(load, SCALE_DOWN_TIMEOUT_SECONDS):
            counts.append(sample.replicas)
            if sample.replicas <= MODEL.replicas:
                break
        self._fleet.explain(MODEL, "scale-down")
        yield judge_scale_down(counts, time.monotonic() - started_at)

        def has_only_kept_pods(sample: Sample) -> bool:
            return len(self._cluster.pods.of(MODEL.name)) == sample.replicas

        self._follow_until("the end of the removed pods", load, has_only_kept_pods)
        # The surge's last requests still fill the gateway's queue at first.
        yield judge_quiet_period(load.sent_between(started_at + 2 * SLO_SECONDS, time.monotonic() - SLO_SECONDS))

    def _follow_until(self, what: str, load: PredictionLoad, condition: Callable[[Sample], bool]) -> list[Sample]:
        """Return the samples up to the first that meets the condition, or raise E2eError."""
        samples = []
        for sample in self._timeline.follow(load, SETUP_TIMEOUT_SECONDS):
            samples.append(sample)
            if condition(sample):
                return samples
        raise E2eError(f"timed out after {SETUP_TIMEOUT_SECONDS:g} s waiting for {what}")


def enable_admission(policy: str) -> str:
    """Uncomment `admission` in the text of a policy from `init`, and add the `concurrency` that its comment names."""
    comment = r"^  # admission: \{\}.*needs concurrency: \{perInstance: N\}$"
    return replace_once(policy, comment, f"  admission: {{}}\n  concurrency: {{perInstance: {SLOTS}}}")


def _has_cpu_signal(sample: Sample) -> bool:
    instances = sample.dashboard.get("instances", ())
    return sum("cpu" in instance["signals"] for instance in instances) >= MODEL.replicas


def judge_light_load(samples: Sequence[Sample], explained_capacity: dict[str, Any]) -> ScalingVerdict:
    """Require that neither `explain` nor any tick called the capacity measured, and that the fleet kept its size."""
    capacities = [explained_capacity, *(sample.dashboard.get("capacity") for sample in samples)]
    counts = [sample.replicas for sample in samples]
    failure = ""
    if measured := [capacity for capacity in capacities if capacity and capacity["is_measured"]]:
        failure = f"no replica has saturated, but the capacity was {measured[0]['summary']}"
    elif set(counts) != {MODEL.replicas}:
        failure = "the fleet moved under light load"
    summary = f"{format_counts(counts)}; explain: {_format_capacity(explained_capacity)}"
    return ScalingVerdict("before saturation", summary, failure)


def judge_scale_up(samples: Sequence[Sample]) -> ScalingVerdict:
    """Require that the replicas rose, without a cause in the HPA's CPU target or a concurrency limit."""
    counts = [MODEL.replicas, *(sample.replicas for sample in samples)]
    cpu_percent = max((sample.cpu_percent for sample in samples if sample.cpu_percent is not None), default=None)
    failure = ""
    if cpu_percent is None or cpu_percent >= CPU_TARGET_PERCENT:
        failure = f"the HPA must see a CPU usage below its target of {CPU_TARGET_PERCENT} %"
    elif any(sample.dashboard["limit"] is not None for sample in samples):
        failure = "a concurrency limit was in force"
    elif counts[-1] * REPLICA_RPS < HIGH_RPS:
        failure = f"{counts[-1]} replicas cannot serve {HIGH_RPS:g} requests/s"
    return ScalingVerdict("scale-up", f"{format_counts(counts)}, CPU at most {cpu_percent} %", failure)


def judge_admission(samples: Sequence[Sample], outcomes: Counter[str]) -> ScalingVerdict:
    """Require that the controller saw requests wait, and as many refusals as the client got in the last minute."""
    waiting = max(sample.dashboard["waiting"] or 0 for sample in samples)
    seen_rps = samples[-1].dashboard["refused"] or 0.0
    refused_rps = outcomes[REFUSED] / STEADY_SECONDS
    failure = ""
    if not waiting or not refused_rps:
        failure = "expected both held and refused requests"
    elif not _is_close(seen_rps, refused_rps):
        failure = "the controller and the client disagree on the refusals"
    summary = f"controller: up to {waiting} held, {seen_rps:.1f}/s refused; client: {refused_rps:.1f}/s refused"
    return ScalingVerdict("held and refused", summary, failure)


def judge_demand(samples: Sequence[Sample], outcomes: Counter[str]) -> ScalingVerdict:
    """Require that the demand is the offered load, and not the smaller part of it that the servers answered."""
    demand = samples[-1].dashboard["demand"] or {"arriving": 0.0, "replicas": 0}
    served_rps = outcomes[OK] / STEADY_SECONDS
    counts = [sample.replicas for sample in samples]
    failure = ""
    if served_rps > (1 - 2 * RATE_TOLERANCE) * SURGE_RPS:
        failure = "the servers answered too much of the load to tell it from the demand"
    elif not _is_close(demand["arriving"], SURGE_RPS):
        failure = "the demand is not the offered load"
    elif counts[-1] != MAX_REPLICAS:
        failure = f"expected {MAX_REPLICAS} replicas"
    rates = f"{demand['arriving']:.1f}/s of {SURGE_RPS:g}/s offered, {served_rps:.1f}/s served"
    return ScalingVerdict("gateway demand", f"{rates}; {format_counts(counts)}, {demand['replicas']} needed", failure)


def judge_saturated_capacity(capacity: dict[str, Any] | None) -> ScalingVerdict:
    """Require that the capacity of saturated replicas is called measured, and does not exceed the true one."""
    failure = ""
    if not capacity or not capacity["is_measured"]:
        failure = "the replicas are saturated, but their capacity is not measured"
    elif capacity["rps"] > (1 + RATE_TOLERANCE) * REPLICA_RPS:
        failure = f"a replica serves only {REPLICA_RPS:g} requests/s"
    return ScalingVerdict("after saturation", f"{_format_capacity(capacity)}, truly {REPLICA_RPS:g}/s", failure)


def judge_scale_down(counts: Sequence[int], seconds: float) -> ScalingVerdict:
    """Require that the fleet fell back to its minimum."""
    has_fallen = counts[0] > counts[-1] == MODEL.replicas
    failure = "" if has_fallen else f"expected a fall to {MODEL.replicas} replicas"
    return ScalingVerdict("scale-down", f"{format_counts(counts)} in {seconds:.0f} s", failure)


def judge_quiet_period(sent: Sequence[Request]) -> ScalingVerdict:
    """Require that light load met the SLO and lost no request, including while the pods were removed."""
    lost = Counter(request.outcome for request in sent if request.outcome != OK)
    p95 = p95_seconds(sent)
    failure = "; ".join(f"{count} × {outcome}" for outcome, count in lost.items())
    if not failure and p95 > SLO_SECONDS:
        failure = f"the p95 is above {SLO_SECONDS:g} s"
    return ScalingVerdict("SLO in scale-down", f"p95 {p95:.2f} s, lost {lost.total()} of {len(sent)}", failure)


def _is_close(rps: float, true_rps: float) -> bool:
    return abs(rps - true_rps) <= RATE_TOLERANCE * true_rps


def _format_capacity(capacity: dict[str, Any] | None) -> str:
    if not capacity:
        return "no capacity"
    kind = "measured" if capacity["is_measured"] else "a lower bound"
    return f"{capacity['rps']:.2f}/s per replica ({kind})"
