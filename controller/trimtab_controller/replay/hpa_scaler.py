"""Simulation of a service's existing HPA or ScaledObject over identical replicas."""

from __future__ import annotations

from trimtab_controller.hpa_model.behavior import History as Remembered
from trimtab_controller.hpa_model.replica_calculator import Failed, Pod, Replicas, Value
from trimtab_controller.hpa_model.sync import Hpa, Seen, sync
from trimtab_controller.model.snapshot import HpaSpec, HpaView
from trimtab_controller.replay.hpa_metrics import WORDS, behavior_of, metric_of, triggers_of, value_of
from trimtab_controller.replay.replica_model import Look, Service
from trimtab_controller.replay.simulator import Seeing
from trimtab_controller.scaler.triggers import CPU, Trigger


class Autoscaler:
    """A simulated HPA with fixed metrics and behavior, whose bounds and CPU target may change between calls.

    Args:
        unplayed: the names of its metrics that cannot be simulated from the history.
    """

    def __init__(self, found: HpaView, service: Service) -> None:
        played, self.unplayed = triggers_of(found)
        self.unplayed += [
            " and ".join(WORDS[what] for what in t.counts) for t in played if not all(map(service.tells, t.counts))
        ]
        moved = any(target.name == "cpu" for target in found.spec.targets)
        self._others = [t for t in played if all(map(service.tells, t.counts)) and not (moved and t.counts == (CPU,))]
        self._behavior, self._remembered = behavior_of(found.behavior), Remembered()

    def __call__(self, spec: HpaSpec, seeing: Seeing, look: Look) -> int:
        """Run one HPA sync on the simulated replicas' metrics, and return the desired replica count."""
        asked, count = len(seeing.replicas), len(seeing.ready)
        targets = [Trigger((CPU,), target.percent) for target in spec.targets if target.name == "cpu"]
        triggers = [*targets, *self._others]
        shown = [value_of(trigger, look, count) for trigger in triggers]
        reads = tuple(Failed("no data") if value is None else round(1000.0 * value) for value in shown)
        metrics = tuple(metric_of(trigger) for trigger in triggers)
        pods = tuple(Pod(one.name) for one in seeing.ready) if any(isinstance(m, Value) for m in metrics) else ()
        hpa = Hpa(metrics, spec.min_replicas, spec.max_replicas, self._behavior)
        done, self._remembered = sync(hpa, Seen(Replicas(asked, asked), pods, reads), self._remembered, at=seeing.at)
        return done.desired


class Standing:
    """A scaler that simulates the existing autoscaler alone, without Trimtab."""

    def __init__(self, found: HpaView, service: Service) -> None:
        self._spec, self._service, self._autoscaler = found.spec, service, Autoscaler(found, service)
        self.unplayed = self._autoscaler.unplayed

    def __call__(self, seeing: Seeing) -> int:
        """Return the replica count that the unmanaged autoscaler would choose in this state."""
        return self._autoscaler(self._spec, seeing, self._service(seeing))
