"""Simulation of a service's existing HPA or ScaledObject over identical replicas."""

from trimtab_controller.hpa_documents.triggers import CPU, Trigger
from trimtab_controller.hpa_model.behavior import History as Remembered
from trimtab_controller.hpa_model.behavior import parse_behavior
from trimtab_controller.hpa_model.replica_calculator import Failed, Pod, Replicas, Value
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync
from trimtab_controller.model.snapshot import HpaSpec, HpaView
from trimtab_controller.replay.hpa_metrics import (
    QUANTITY_NAMES,
    to_hpa_metric,
    trigger_value,
    triggers_of,
)
from trimtab_controller.replay.replica_model import ReplicaMetrics, ReplicaModel
from trimtab_controller.replay.simulator import SimulationState


class SimulatedHpa:
    """A simulated HPA with fixed metrics and behavior, whose bounds and CPU target may change between calls.

    Args:
        unsupported_metrics: the names of its metrics that cannot be simulated from the history.
    """

    def __init__(self, autoscaler: HpaView, replica_model: ReplicaModel) -> None:
        supported, self.unsupported_metrics = triggers_of(autoscaler)
        self.unsupported_metrics += [
            " and ".join(QUANTITY_NAMES[what] for what in t.counts)
            for t in supported
            if not all(map(replica_model.can_predict, t.counts))
        ]
        has_cpu_target = any(target.name == "cpu" for target in autoscaler.spec.targets)
        self._others = [
            t
            for t in supported
            if all(map(replica_model.can_predict, t.counts)) and not (has_cpu_target and t.counts == (CPU,))
        ]
        self._behavior = parse_behavior(autoscaler.behavior)
        self._remembered = Remembered()

    def __call__(self, spec: HpaSpec, state: SimulationState, replica_metrics: ReplicaMetrics) -> int:
        """Run one HPA sync on the simulated replicas' metrics, and return the desired replica count."""
        current = len(state.replicas)
        ready_count = len(state.ready)
        targets = [Trigger((CPU,), target.percent) for target in spec.targets if target.name == "cpu"]
        triggers = [*targets, *self._others]
        values = [trigger_value(trigger, replica_metrics, ready_count) for trigger in triggers]
        reads = tuple(Failed("no data") if value is None else round(1000.0 * value) for value in values)
        metrics = tuple(to_hpa_metric(trigger) for trigger in triggers)
        pods = tuple(Pod(one.name) for one in state.ready) if any(isinstance(m, Value) for m in metrics) else ()
        hpa = Hpa(metrics, spec.min_replicas, spec.max_replicas, self._behavior)
        result, self._remembered = sync(
            hpa, SyncInputs(Replicas(current, current), pods, reads), self._remembered, at=state.at
        )
        return result.desired


class HpaScaler:
    """A scaler that simulates the existing autoscaler alone, without Trimtab."""

    def __init__(self, autoscaler: HpaView, replica_model: ReplicaModel) -> None:
        self._spec = autoscaler.spec
        self._service = replica_model
        self._autoscaler = SimulatedHpa(autoscaler, replica_model)
        self.unsupported_metrics = self._autoscaler.unsupported_metrics

    def __call__(self, state: SimulationState) -> int:
        """Return the replica count that the unmanaged autoscaler would choose in this state."""
        return self._autoscaler(self._spec, state, self._service(state))
