"""Simulate several models on a fixed number of GPUs: a pod is Pending until its GPUs are free, and stops slowly."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

from lab.simulations.scaling.init_policy import TrimtabFromInit
from lab.simulations.scaling.scene import HOUR, Result, Scene, SceneService, Totals, tick_times
from lab.simulations.scaling.service import SYNC_SECONDS, Observation, Replica, Scaler, sync_hpa
from trimtab_common.policy.gpu_pool import GpuPool, GpuPoolMembership
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.gpu_pools.controller import share_gpu_pools
from trimtab_controller.decide.gpu_pools.member import Decision
from trimtab_controller.hpa_documents.parse import ORIGINAL
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import Metric, Read
from trimtab_controller.model.gpu_pool import GpuUsage
from trimtab_controller.model.snapshot import Known

NEVER = 1e12
"""The startup time of a pod that has no GPUs yet."""
SCRAPE_STEP_SECONDS = 5.0
INTERVAL_SECONDS = 2.0 * SYNC_SECONDS
"""The policies' `interval`. It is twice the default, which halves the CPU time and slows each handover."""


@dataclass(frozen=True)
class Model:
    """One model's traffic and pods. `stop_seconds` is how long a deleted pod keeps its GPUs."""

    scene: Scene
    gpus_per_replica: int = 1
    stop_seconds: float = 0.0
    priority: int = 0


class ModelResult(NamedTuple):
    """One model's run. `gpu_hours` include starting and stopping pods, but not Pending ones."""

    miss_ratio: float
    gpu_hours: float


class Workload:
    """One model's pods and requests during a run."""

    def __init__(self, model: Model) -> None:
        scene = model.scene
        self.model = model
        self.service = SceneService(scene.profile, scene.seed)
        self.service.resize(scene.initial_replicas, -2.0 * scene.startup_seconds - 360.0, scene.startup_seconds)
        self.service.update_ready(0.0)
        self.stopping_until: list[float] = []
        self._rng = Random(f"{scene.seed}:startups")
        self._history = History()
        self._arrivals = scene.requests()
        self._request = next(self._arrivals, None)
        self._lost = 0
        self._gpu_seconds = 0.0

    @property
    def scheduled(self) -> list[Replica]:
        """The pods that have GPUs and are not being deleted."""
        return [pod for pod in self.service.pods if pod.ready_at < NEVER / 2.0]

    @property
    def pending(self) -> list[Replica]:
        """The pods that wait for GPUs."""
        return [pod for pod in self.service.pods if pod.ready_at >= NEVER / 2.0]

    @property
    def used_gpus(self) -> int:
        """The GPUs that its pods occupy, including those that are stopping."""
        return self.model.gpus_per_replica * (len(self.scheduled) + len(self.stopping_until))

    def serve(self, start: float) -> None:
        """Simulate the requests and scrapes of one tick."""
        self._gpu_seconds += SYNC_SECONDS * self.used_gpus
        at = start
        while at < start + SYNC_SECONDS:
            at += SCRAPE_STEP_SECONDS
            while self._request is not None and self._request.at <= at:
                if self.service.ready:
                    self.service.send(self._request)
                else:
                    self._lost += 1
                self._request = next(self._arrivals, None)
            self.service.scrape(at)
            self.service.update_ready(at)
        self.stopping_until = [until for until in self.stopping_until if until > at]

    def scale(self, scaler: Scaler, at: float) -> None:
        """Let the HPA set the replicas. New pods are Pending, and those are the first to be deleted."""
        desired, self._history = sync_hpa(scaler, Observation(at, self.service.pods), self._history)
        scheduled = len(self.scheduled)
        self.service.resize(desired, at, NEVER)
        self._stop(scheduled - len(self.scheduled), at)

    def bind(self, pod: Replica, at: float) -> None:
        """Give a Pending pod its GPUs, so that it starts."""
        ready_at = at + self.model.scene.startup_seconds * self._rng.uniform(0.9, 1.1)
        pod.ready_at = pod.server.at = pod.server.next_event_at = ready_at
        pod.scraped_at = ready_at + self._rng.uniform(0.0, SYNC_SECONDS)

    def preempt(self, at: float) -> None:
        """Delete the newest pod that has GPUs. Its ReplicaSet replaces it with a Pending one."""
        victim = self.scheduled[-1]
        self.service.pods.remove(victim)
        self.service.terminated.append(victim)
        self.service.resize(len(self.service.pods) + 1, at, NEVER)
        self._stop(1, at)

    def result(self, at: float) -> ModelResult:
        """Return the result at the end of the run. Overdue and lost requests are misses."""
        totals = self.service.totals(at)
        violations = self.service.slo_violations(at) + self._lost
        totals = totals._replace(requests=totals.requests + self._lost, violations=violations)
        miss_ratio = Result([], [Totals(), totals]).miss_ratio
        return ModelResult(miss_ratio, self._gpu_seconds / HOUR)

    def _stop(self, pods: int, at: float) -> None:
        if self.model.stop_seconds:
            self.stopping_until += [at + self.model.stop_seconds] * pods


type Scheduler = Callable[[Sequence[Workload], int, float], None]
"""Binds Pending pods, given the workloads, the cluster's GPUs and the time."""
type Scalers = Callable[[Sequence[Workload], float], Sequence[Scaler]]
"""Returns each workload's autoscaler for the tick at this time."""


def schedule_oldest_first(workloads: Sequence[Workload], gpus: int, at: float) -> None:
    """Bind the oldest Pending pods that fit, as Kubernetes does without priorities."""
    free_gpus = gpus - sum(workload.used_gpus for workload in workloads)
    pending = [(workload, pod) for workload in workloads for pod in workload.pending]
    for workload, pod in sorted(pending, key=lambda pair: pair[1].created_at):
        if workload.model.gpus_per_replica <= free_gpus:
            workload.bind(pod, at)
            free_gpus -= workload.model.gpus_per_replica


def schedule_by_priority(workloads: Sequence[Workload], gpus: int, at: float) -> None:
    """Bind Pending pods by PriorityClass. One that does not fit preempts lower ones, and their GPUs are kept for it."""
    ordered = sorted(workloads, key=lambda workload: -workload.model.priority)
    free_gpus = gpus - sum(workload.used_gpus for workload in ordered)
    unclaimed_gpus = gpus - sum(len(w.scheduled) * w.model.gpus_per_replica for w in ordered)
    for workload in ordered:
        size = workload.model.gpus_per_replica
        lower = [other for other in reversed(ordered) if other.model.priority < workload.model.priority]
        for pod in workload.pending:
            if unclaimed_gpus + sum(len(w.scheduled) * w.model.gpus_per_replica for w in lower) < size:
                break
            while unclaimed_gpus < size:
                victim = next(other for other in lower if other.scheduled)
                victim.preempt(at)
                unclaimed_gpus += victim.model.gpus_per_replica
            unclaimed_gpus -= size
            free_gpus -= size
            if free_gpus >= 0:
                workload.bind(pod, at)


class Autoscaler(TrimtabFromInit):
    """The controller with the policy of `trimtab init`. Between its ticks, the HPA runs with the last bounds."""

    def __init__(self, model: Model) -> None:
        super().__init__(model.scene)
        spec = self._policy.spec.model_copy(update={"interval": INTERVAL_SECONDS})
        self._policy = self._policy.model_copy(update={"spec": spec})

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        return super().__call__(observation) if _is_tick(observation.at) else self._hpa_inputs(observation)


def _is_tick(at: float) -> bool:
    return (at - SYNC_SECONDS) % INTERVAL_SECONDS == 0.0


def independent_autoscalers(models: Sequence[Model]) -> Scalers:
    """Return a controller for each model, none of which knows of the others."""
    controllers = [Autoscaler(model) for model in models]
    return lambda _workloads, _at: controllers


class PoolMember(Autoscaler):
    """The same controller with `scaling.gpuPool`. It decides alone, and is then given its limited plan."""

    def __init__(self, model: Model, name: str, pool: GpuPool) -> None:
        super().__init__(model)
        policy, spec = self._policy, self._policy.spec
        assert spec.scaling is not None
        membership = GpuPoolMembership(name=pool.metadata.name, priority=model.priority)
        spec = spec.model_copy(update={"scaling": spec.scaling.model_copy(update={"gpuPool": membership})})
        metadata = policy.metadata.model_copy(update={"name": name})
        self._policy = policy.model_copy(update={"metadata": metadata, "spec": spec}).with_gpu_pool(pool)
        self._gpus_per_replica = model.gpus_per_replica
        original = {"minReplicas": model.scene.min_replicas, "maxReplicas": model.scene.max_replicas}
        self._annotations = {ORIGINAL: json.dumps(original)}

    def decide_alone(self, observation: Observation, stopping_pods: int) -> Decision:
        """Return the model's own decision."""
        pods = len(observation.pods) + stopping_pods
        usage = GpuUsage(self._gpus_per_replica, pods, pods * self._gpus_per_replica)
        service = self._snapshot(observation)
        assert isinstance(service.hpa, Known)
        assert service.hpa.value is not None
        adopted = replace(service.hpa.value, annotations=self._annotations)
        service = replace(service, hpa=Known(adopted), gpus=Known(usage))
        return Decision(self._policy, service, *decide(self._policy, service, self._state))

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        return self._hpa_inputs(observation)


def pooled_autoscalers(models: Sequence[Model], gpus: int) -> Scalers:
    """Return one controller for all models, which have joined a GPU pool of this size."""
    metadata = {"name": "gpus", "namespace": "models"}
    document = {"apiVersion": "trimtab/v1", "kind": "GpuPool", "metadata": metadata, "spec": {"gpus": gpus}}
    pool = GpuPool.model_validate(document)
    members = [PoolMember(model, f"m{index}", pool) for index, model in enumerate(models)]

    def decide_together(workloads: Sequence[Workload], at: float) -> Sequence[Scaler]:
        if not _is_tick(at):
            return members
        alone = [
            member.decide_alone(Observation(at, workload.service.pods), len(workload.stopping_until))
            for member, workload in zip(members, workloads, strict=True)
        ]
        decisions, bugs = share_gpu_pools(alone)
        if bugs:
            raise bugs[0]
        for member, decision in zip(members, decisions, strict=True):
            member.apply(decision.plan, decision.state)
        return members

    return decide_together


def simulate_cluster(
    models: Sequence[Model], gpus: int, scalers: Scalers, schedule: Scheduler = schedule_oldest_first
) -> list[ModelResult]:
    """Run the models side by side on this many GPUs, and return each one's result."""
    workloads = [Workload(model) for model in models]
    seconds = SYNC_SECONDS * len(models[0].scene.loads)
    for start in tick_times(seconds):
        at = start + SYNC_SECONDS
        for workload in workloads:
            workload.serve(start)
        for workload, scaler in zip(workloads, scalers(workloads, at), strict=True):
            workload.scale(scaler, at)
        schedule(workloads, gpus, at)
    return [workload.result(seconds) for workload in workloads]
