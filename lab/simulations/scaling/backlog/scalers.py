"""The scalers of a backlog scene. Each returns the bounds and the metric for the model of the HPA."""

from collections.abc import Callable
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

from lab.simulations.scaling.backlog.scenes import BacklogScene
from lab.simulations.scaling.backlog.workers import Worker, WorkerFleet
from lab.simulations.scaling.service import SYNC_SECONDS
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.sample import Absent, Fresh, Sample
from trimtab_controller.model.snapshot import HpaSpec, HpaView, Instance, Known, QueueView, ScaleView, ServiceSnapshot
from trimtab_controller.model.state import PolicyState

try:
    from lab.simulations.scaling.backlog.census import SimulatedCensus
except ModuleNotFoundError:  # `--release e33abd55`, whose observer passes a reading on as it is
    HAS_CENSUS = False
else:
    HAS_CENSUS = True

WINDOW_SECONDS = 60.0
SAMPLE_AGE_SECONDS = SYNC_SECONDS / 2.0
"""The mean age of a scrape."""


class HpaInputs(NamedTuple):
    """An HPA's bounds, and an external metric with its target for each replica."""

    min_replicas: int
    max_replicas: int
    metric: int = 0
    target: int = 1


type Scaler = Callable[[WorkerFleet], HpaInputs]


def fixed(replicas: int) -> Scaler:
    """Return a fleet that never changes."""
    return lambda _: HpaInputs(replicas, replicas)


def keda(list_length: int, min_replicas: int = 1) -> Scaler:
    """Return KEDA's Redis trigger with this `listLength` and `minReplicaCount`."""
    return lambda fleet: HpaInputs(min_replicas, fleet.scene.max_replicas, fleet.listed, list_length)


class Trimtab:
    """The real `decide()`, with an HPA that it has created.

    Args:
        has_metrics: whether the policy also reads each worker's rate, latency and running tasks.
        is_length_only: whether the tasks cannot be told apart.
    """

    def __init__(self, scene: BacklogScene, *, has_metrics: bool = False, is_length_only: bool = False) -> None:
        self._policy = _write_policy(scene, has_metrics=has_metrics)
        self._has_metrics = has_metrics
        self._is_length_only = is_length_only
        self._hpa = HpaSpec("Deployment", "m", scene.first_replicas, scene.max_replicas, ())
        self._state = PolicyState()
        self._backlog: BacklogView | None = None
        self._census = SimulatedCensus() if HAS_CENSUS else None
        self.plan: Plan | None = None

    def __call__(self, fleet: WorkerFleet) -> HpaInputs:
        """Observe, decide, and return the bounds that the plan has written."""
        self.plan, self._state = decide(self._policy, self._observe(fleet), self._state)
        if self.plan.hpa is not None:
            self._hpa = self.plan.hpa.after
        return HpaInputs(self._hpa.min_replicas, self._hpa.max_replicas)

    def _observe(self, fleet: WorkerFleet) -> ServiceSnapshot:
        backlog = self._backlog = fleet.read_backlog(self._backlog, SYNC_SECONDS)
        if self._is_length_only:
            backlog = replace(backlog, flow=None, oldest_wait_seconds=None, why_only_length="its items are equal")
        instances = [self._observe_worker(worker, fleet.now) for worker in fleet.workers]
        instances += [Instance(worker.name, None, {}, ready=False, terminating=True) for worker in fleet.stopping]
        if self._census is not None:
            backlog = self._census.complete(backlog, instances, fleet)
        replicas = len(fleet.workers)
        hpa = HpaView(self._hpa, "m", current_replicas=replicas, desired_replicas=replicas, adopted=True, created=True)
        return ServiceSnapshot(
            self._policy.key,
            fleet.now,
            tuple(instances),
            hpa=Known(hpa),
            scale=Known(ScaleView(replicas, replicas)),
            queue=Known(QueueView(backlog.waiting, 0, in_list=backlog.waiting)),
            backlog=Known(backlog),
        )

    def _observe_worker(self, worker: Worker, now: float) -> Instance:
        is_ready = worker.ready_at <= now
        return Instance(
            worker.name,
            None,
            _query_metrics(worker, now - SAMPLE_AGE_SECONDS) if self._has_metrics and is_ready else {},
            ready=is_ready,
            uid=worker.name,
            created_at=worker.created_at,
            ready_at=worker.ready_at if is_ready else None,
        )


def _write_policy(scene: BacklogScene, *, has_metrics: bool) -> LoadPolicy:
    spec: dict[str, Any] = {
        "backlog": {scene.broker: "tasks"},
        "slo": {"latency": f"{scene.target_seconds}s"},
        "scaling": {"scaleTargetRef": {"name": "m"}, "minReplicas": 1, "maxReplicas": scene.max_replicas},
    }
    if has_metrics:
        query = {"query": "sum by ($by) (tasks{$selector})"}
        spec["instances"] = {"selector": {"namespace": "models", "service": "m"}}
        spec["signals"] = {"rate": query, "latency": query, "inFlight": query}
    metadata = {"name": "m", "namespace": "models"}
    return LoadPolicy.model_validate(
        {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    )


def _query_metrics(worker: Worker, at: float) -> dict[Signal, Sample]:
    """Return a worker's samples at the time of its last scrape. A rate needs two scrapes."""
    if at - worker.consumes_at < SYNC_SECONDS:
        return dict.fromkeys((Signal.RATE, Signal.LATENCY, Signal.IN_FLIGHT), Absent("no series answered"))
    worker.tasks = [task for task in worker.tasks if task[1] > at - WINDOW_SECONDS]
    durations = [end - start for start, end in worker.tasks if end <= at]
    return {
        Signal.RATE: Fresh(len(durations) / WINDOW_SECONDS, SAMPLE_AGE_SECONDS),
        Signal.LATENCY: Fresh(fmean(durations), SAMPLE_AGE_SECONDS) if durations else Absent("idle"),
        Signal.IN_FLIGHT: Fresh(sum(start <= at < end for start, end in worker.tasks), SAMPLE_AGE_SECONDS),
    }
