"""The autoscalers to compare: an HPA on CPU, KEDA on requests, an oracle, and Trimtab with its shipped policies."""

from collections.abc import Callable
from dataclasses import replace
from math import ceil, inf
from pathlib import Path
from typing import Any

import yaml

from lab.models.servers.profile import ServerProfile
from lab.simulations.scaling.late_store import LateStore
from lab.simulations.scaling.prometheus import latest_scrapes, observe_instances, query_fleet_quantiles
from lab.simulations.scaling.service import (
    BUSY_CORES,
    COLD_START_SECONDS,
    MAX_REPLICAS,
    MIN_REPLICAS,
    REQUESTED_CORES,
    SYNC_SECONDS,
    Observation,
    Replica,
)
from lab.simulations.scaling.traces import Trace
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_common.scaler_kinds import HPA, SCALED_OBJECT
from trimtab_controller.decide.decide import decide
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Metric, PodMetric, Read, Utilization
from trimtab_controller.model.capacity_state import ArrivalsState
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.snapshot import (
    AdmissionCounters,
    HpaSpec,
    HpaView,
    Instance,
    Known,
    NotAsked,
    QueueView,
    Reading,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
)
from trimtab_controller.model.state import PolicyState

POLICIES = Path(__file__).parents[3] / "policies"
CPU_WINDOW_SECONDS = 30.0
"""The window of the metrics API's CPU usage."""
UNREACHABLE_CPU_PERCENT = 1000
"""The HPA's target if the policy states none, so that only its bounds move the replicas."""
type SpecEdit = Callable[[dict[str, Any]], None]
"""Changes a policy's `spec` in place."""


def pod_cpu_metrics(observation: Observation, profile: ServerProfile) -> dict[str, PodMetric]:
    """Return the CPU usage of each ready pod, as the metrics API would report it."""
    return {
        pod.name: PodMetric(round(1000.0 * _cpu_utilisation(pod, profile)), observation.at, CPU_WINDOW_SECONDS)
        for pod in observation.ready
    }


def _cpu_utilisation(pod: Replica, profile: ServerProfile) -> float:
    """Return the pod's CPU usage as a fraction of its request."""
    if not profile.cpu_cores:
        return BUSY_CORES / REQUESTED_CORES
    recent = [s for s in pod.scrapes if s.at > pod.scrapes[-1].at - 2.0 * CPU_WINDOW_SECONDS]
    if len(recent) < 2:
        return 0.0
    return (recent[-1].cpu_seconds - recent[0].cpu_seconds) / (recent[-1].at - recent[0].at) / profile.cpu_cores


class Hpa:
    """An HPA with a CPU target."""

    def __init__(self, profile: ServerProfile, percent: int) -> None:
        self._profile, self._percent = profile, percent

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        return MIN_REPLICAS, MAX_REPLICAS, Utilization(self._percent), pod_cpu_metrics(observation, self._profile)


class Keda:
    """KEDA's Prometheus trigger on the sum of the `running` or `waiting` gauge, with a `target` per replica."""

    def __init__(self, gauge: str, target: float) -> None:
        self._gauge, self._target = gauge, target

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        total = sum(getattr(scrape, self._gauge) for scrape in latest_scrapes(observation.pods, observation.at))
        return MIN_REPLICAS, MAX_REPLICAS, AverageValue(max(1, round(1000.0 * self._target))), 1000 * total


class Oracle:
    """Knows the future load and a replica's capacity, and starts each replica just in time."""

    def __init__(self, trace: Trace, rps_per_replica: float) -> None:
        lookahead_steps = int((COLD_START_SECONDS * 1.1 + SYNC_SECONDS) / 5.0) + 1
        self._rate, self._rps_per_replica, self._lookahead_steps = trace, rps_per_replica, lookahead_steps

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        peak_rps = max(self._rate(observation.at + 5.0 * n) for n in range(self._lookahead_steps))
        count = min(max(ceil(peak_rps / self._rps_per_replica), MIN_REPLICAS), MAX_REPLICAS)
        return count, count, AverageValue(1000), 1000 * count


class ControllerLoop:
    """The controller's `decide()` with a policy, and the autoscaler whose bounds and targets it changes."""

    scaler = HPA
    has_created_hpa = False

    def __init__(self, profile: ServerProfile, policy: LoadPolicy, hpa: HpaSpec) -> None:
        self._profile = profile
        self._policy = policy
        self._hpa = hpa
        self._state = PolicyState()
        self.store: LateStore | None = None
        self.queue: Reading[QueueView] = NotAsked()
        self.admission: Reading[AdmissionCounters | None] = NotAsked()
        self.desired_replicas: int | None = None
        self.plan: Plan | None = None
        self.reasons: list[str] = []
        """The reason for each change of minReplicas."""

    def warm_start(self, past: ReplicasState, now: float) -> None:
        """Start from a state that was learned up to `now`, which becomes time 0 of the simulation."""
        assert past.capacity is not None
        assert past.arrivals is not None
        minutes = tuple((at - now, rate) for at, rate in past.arrivals.rate_history)
        known = ReplicasState(
            capacity=replace(past.capacity, at=0.0, recent=(), violated_at=past.capacity.ceiling and 0.0),
            load=past.load and replace(past.load, at=0.0),
            arrivals=ArrivalsState(0.0, rate_history=minutes, rates_valid_at=self._policy.spec.signals.window),
        )
        self._state = replace(self._state, replicas=known)

    def _observe(self, observation: Observation) -> tuple[Instance, ...]:
        spec = self._policy.spec
        return observe_instances(observation, spec.signals, self._profile, spec.slo.quantile)

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        self.apply(*decide(self._policy, self._snapshot(observation), self._state))
        return self._hpa_inputs(observation)

    def _snapshot(self, observation: Observation) -> ServiceSnapshot:
        """Return what the controller would observe of these pods and their autoscaler."""
        replicas = len(observation.pods)
        cpu_metrics = pod_cpu_metrics(observation, self._profile)
        cpu_percent = sum(metric.value_milli for metric in cpu_metrics.values()) // (10 * max(len(cpu_metrics), 1))
        view = HpaView(
            self._hpa,
            name="m",
            current_replicas=replicas,
            desired_replicas=replicas,
            adopted=True,
            created=self.scaler == HPA and self.has_created_hpa,
            cpu_percent=cpu_percent,
            scaler=self.scaler,
        )
        spec = self._policy.spec
        stored = observation if self.store is None else self.store.read(observation, spec.signals.freshFor)
        instances = self._observe(stored)
        service = ServiceSnapshot(
            self._policy.key,
            observation.at,
            instances,
            hpa=Known(view),
            scale=Known(ScaleView(replicas, replicas)),
            queue=self.queue,
            admission=self.admission,
            fleet_quantiles=query_fleet_quantiles(stored, spec.signals, self._profile, spec.slo.quantile),
        )
        return replace(service, store_lag_seconds=stored.store_lag_seconds) if stored.store_lag_seconds else service

    def apply(self, plan: Plan, state: PolicyState) -> None:
        """Carry out a plan, and keep the state for the next tick."""
        self._state = state
        self.plan = plan
        self.desired_replicas = plan.desired_replicas
        self.reasons += [f"{plan.at:.0f} s: {change}" for change in plan.changes if change.field == "minReplicas"]
        if plan.hpa is not None:
            self._hpa = plan.hpa.after

    def _hpa_inputs(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        """Return the autoscaler's bounds and its metric."""
        hpa = self._hpa
        cpu_metrics = pod_cpu_metrics(observation, self._profile)
        return hpa.min_replicas, hpa.max_replicas, Utilization(hpa.targets[0].percent), cpu_metrics


class Trimtab(ControllerLoop):
    """The controller with a shipped policy, in which only the target's name and the bounds are changed."""

    has_created_hpa = True

    def __init__(self, profile: ServerProfile, scrape_seconds: float = 15.0, edit_spec: SpecEdit | None = None) -> None:
        document = yaml.safe_load((POLICIES / f"{'fastapi' if profile.cpu_cores else 'vllm'}.yaml").read_text())
        if not profile.cpu_cores and profile.ttft_slo_seconds == inf:
            document["spec"] |= {
                "signals": {"preset": "tgi", "window": "2m"},
                "slo": {"latency": f"{profile.latency_slo_seconds:g}s"},
            }
        scaling = document["spec"]["scaling"]
        scaling |= {"scaleTargetRef": {"name": "m"}, "minReplicas": MIN_REPLICAS, "maxReplicas": MAX_REPLICAS}
        document["spec"]["mode"] = "enforce"
        cpu_percent = scaling["cpu"]["target"] if "cpu" in scaling else UNREACHABLE_CPU_PERCENT
        targets = (ResourceTarget("cpu", cpu_percent),)
        self.customize_policy(scaling)
        if edit_spec is not None:
            edit_spec(document["spec"])
        hpa = HpaSpec("Deployment", "m", scaling["minReplicas"], scaling["maxReplicas"], targets)
        super().__init__(profile, adapt_to_scrape_interval(LoadPolicy.model_validate(document), scrape_seconds), hpa)

    @staticmethod
    def customize_policy(scaling: dict[str, Any]) -> None:
        """Edit the policy's `scaling` section in place. A hook for subclasses."""


class TrimtabOverKeda(Trimtab):
    """Trimtab steering the target and the minimum of a KEDA trigger on running requests, from an untuned start."""

    scaler = SCALED_OBJECT

    def __init__(
        self, profile: ServerProfile, scrape_seconds: float, target: int, edit_spec: SpecEdit | None = None
    ) -> None:
        super().__init__(profile, scrape_seconds, edit_spec)
        self._hpa = replace(self._hpa, targets=(ResourceTarget("requests", target),))

    @staticmethod
    def customize_policy(scaling: dict[str, Any]) -> None:
        """Point the policy at a ScaledObject, and let it tune the request target instead of a CPU target."""
        scaling.pop("cpu", None)
        scaling["scaleTargetRef"]["kind"] = "ScaledObject"
        scaling["requests"] = {"between": [4, 1000]}

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        low, high, *_ = super().__call__(observation)
        return low, high, *Keda("running", self._hpa.targets[0].percent)(observation)[2:]


class DesiredReplicas(TrimtabOverKeda):
    """KEDA scaling on `trimtab_desired_replicas` alone, without Trimtab's bounds."""

    def __init__(self, profile: ServerProfile, scrape_seconds: float, edit_spec: SpecEdit | None = None) -> None:
        super().__init__(profile, scrape_seconds, round(profile.knee.in_flight), edit_spec)

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        super().__call__(observation)
        desired = self.desired_replicas or len(observation.pods)
        return MIN_REPLICAS, MAX_REPLICAS, AverageValue(1000), 1000 * desired
