"""The real `decide()` and the HPA model on a simulated fleet, whose servers have no metrics."""

from typing import Any

from lab.simulations.scaling.init_policy import HPA_CPU_PERCENT, init_document
from lab.simulations.scaling.peers.fleet import Fleet, Pod
from lab.simulations.scaling.scene import Scene
from lab.simulations.scaling.service import SYNC_SECONDS
from trimtab_common.policy.gateway_settings import slots_at_gateways
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.decide.decide import decide
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Replicas
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Instance,
    Known,
    QueueView,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.traffic import EndpointTraffic, Traffic, TrafficTotals


class TrimtabBehindGateway:
    """The policy of `init`, beside an HPA whose own metric never asks for a replica.

    Args:
        slots: the policy's `perInstance`. With None, the gateway never learns them, which is the worst case.
        sections: replace those of the policy.
    """

    period_seconds = SYNC_SECONDS

    def __init__(self, scene: Scene, slots: int | None, **sections: Any) -> None:
        document = init_document(scene)
        del document["spec"]["signals"]
        document["spec"]["routing"] = {}
        if slots is not None:
            document["spec"]["concurrency"] = {"perInstance": slots}
        document["spec"] |= sections
        self.policy = LoadPolicy.model_validate(document)
        self.state = PolicyState()
        self.plans: list[Plan] = []
        self.slots = slots_at_gateways(self.policy.spec)
        targets = (ResourceTarget("cpu", HPA_CPU_PERCENT),)
        self._hpa = HpaSpec("Deployment", "m", scene.initial_replicas, scene.max_replicas, targets)
        self._history = History()

    def __call__(self, fleet: Fleet) -> int:
        plan, self.state = decide(self.policy, self.observe(fleet), self.state)
        self.plans.append(plan)
        if plan.hpa is not None:
            self._hpa = plan.hpa.after
        metric, value = self._read_hpa_metric(fleet)
        hpa = Hpa((metric,), self._hpa.min_replicas, self._hpa.max_replicas)
        inputs = SyncInputs(Replicas(len(fleet.pods), len(fleet.pods)), (), (value,))
        result, self._history = sync(hpa, inputs, self._history, at=fleet.at)
        return result.desired

    def _read_hpa_metric(self, _fleet: Fleet, /) -> tuple[AverageValue, int]:
        """Return the HPA's own metric and its value."""
        return AverageValue(1000), 1

    def observe(self, fleet: Fleet) -> ServiceSnapshot:
        """Return what Kubernetes, Redis and the gateway would report."""
        replicas = len(fleet.pods)
        stored = len(fleet.waiting) if fleet.are_jobs else 0
        late = 0 if fleet.are_jobs else fleet.completed - fleet.on_time
        traffic = Traffic(
            TrafficTotals(
                0.0,
                fleet.arrived - stored,
                fleet.completed,
                fleet.cut,
                refusals=fleet.refused,
                busy_seconds=fleet.busy_seconds,
                completed_seconds=fleet.completed_seconds,
                late=late,
            ),
            waiting=len(fleet.waiting) - stored,
            running=fleet.running,
            slots=self.slots,
            longest_seconds=fleet.longest_seconds,
            endpoints={pod.name: EndpointTraffic(pod.in_flight) for pod in fleet.ready if pod.in_flight},
        )
        return ServiceSnapshot(
            self.policy.key,
            fleet.at,
            tuple(_instance(pod, fleet.at) for pod in fleet.pods),
            hpa=Known(HpaView(self._hpa, name="m", current_replicas=replicas, desired_replicas=replicas, adopted=True)),
            scale=Known(ScaleView(replicas, replicas)),
            jobs=Known(QueueView(stored, fleet.running if fleet.are_jobs else 0)),
            traffic=Known(traffic),
        )


def _instance(pod: Pod, at: float) -> Instance:
    is_ready = pod.ready_at <= at
    ready_at = pod.ready_at if is_ready else None
    return Instance(pod.name, pod.name, {}, is_ready, pod.name, created_at=pod.created_at, ready_at=ready_at)
