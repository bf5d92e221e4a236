"""Kubernetes' HPA controller and KEDA's operator, each on its own schedule."""

from collections.abc import Callable

from lab.clock import VirtualClock
from lab.cluster.keda.executor import Poll, decide_replicas
from lab.cluster.keda.objects import PAUSED_DIRECTIONS, ScaledObject
from lab.simulations.life_cycle.cluster import HPAS, NAME, NAMESPACE, OFFICE_HOURS, Cluster
from lab.simulations.life_cycle.scenes import LifeCycleScene
from trimtab_controller.hpa_documents.parse import parse_autoscaler
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Failed, Replicas
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync

MILLI = 1000


class Autoscalers:
    """Scales the cluster's Deployment by one metric, whose target is 1 for each replica.

    Args:
        read_metric: returns None if the metric is unavailable.

    Attributes:
        is_other_trigger_active: whether the ScaledObject's second trigger asks for one replica.
    """

    def __init__(
        self, scene: LifeCycleScene, cluster: Cluster, clock: VirtualClock, read_metric: Callable[[], float | None]
    ) -> None:
        self._scene = scene
        self._cluster = cluster
        self._clock = clock
        self._read_metric = read_metric
        self._history = History()
        self._status: dict[str, object] = {}
        self._active_at = clock.time()
        self._reported_activity: list[bool] = []
        self.is_other_trigger_active = False

    def poll_keda(self) -> None:
        """Scale to or from zero."""
        scaled = ScaledObject(self._cluster.read_scaler())
        if scaled.is_paused:
            return
        value = self._read_metric()
        poll = Poll(is_active=bool(value) or self.is_other_trigger_active, has_error=value is None)
        self._report_activity(scaled, is_own_active=bool(value))
        if poll.is_active:
            self._active_at = self._clock.time()
        inactive_seconds = self._clock.time() - self._active_at
        self._cluster.scale(decide_replicas(scaled, poll, len(self._cluster.pods), inactive_seconds), "keda")

    def _report_activity(self, scaled: ScaledObject, *, is_own_active: bool) -> None:
        """Write the ScaledObject's status, which names the active triggers since KEDA 2.19."""
        triggers = scaled.spec["triggers"]
        activity = [self.is_other_trigger_active if each == OFFICE_HOURS else is_own_active for each in triggers]
        if activity == self._reported_activity or not (self._scene.second_trigger or self._scene.reports_triggers):
            return
        self._reported_activity = activity
        names = [f"s{index}-{trigger['type']}" for index, trigger in enumerate(triggers)]
        status: dict[str, object] = {
            "conditions": [{"type": "Active", "status": str(any(activity))}],
            "externalMetricNames": names,
        }
        if self._scene.reports_triggers:
            status["triggersActivity"] = {name: {"isActive": each} for name, each in zip(names, activity, strict=True)}
        self._cluster.store.set_status("scaledobjects", NAMESPACE, NAME, status)

    def sync_hpa(self) -> None:
        """Scale a running workload within the bounds, and report the HPA's status."""
        cluster = self._cluster
        scaler = ScaledObject(cluster.read_scaler())  # an HPA has none of KEDA's annotations
        if scaler.is_paused:
            return
        bounds = parse_autoscaler(scaler.raw).spec
        hpa = Hpa((AverageValue(MILLI),), max(bounds.min_replicas, 1), bounds.max_replicas)
        value = self._read_metric()
        sample = Failed("the metric is unavailable") if value is None else round(MILLI * value)
        current = len(cluster.pods)  # a second trigger never asks for more than the HPA's minimum
        inputs = SyncInputs(Replicas(current, current), (), (sample,))
        result, self._history = sync(hpa, inputs, self._history, at=self._clock.time())
        direction = "scaleUp" if result.desired > current else "scaleDown"
        is_disabled = any(PAUSED_DIRECTIONS.get(name) == direction for name in scaler.annotations)
        desired = current if is_disabled and hpa.min_replicas <= current <= hpa.max_replicas else result.desired
        cluster.scale(desired, "kube-controller-manager")
        reason = "FailedGetExternalMetric" if result.error else result.active
        condition = {"type": "ScalingActive", "status": str(bool(current and not result.error)), "reason": reason}
        status = {"currentReplicas": current, "desiredReplicas": desired, "conditions": [condition]}
        if status != self._status:
            self._status = status
            cluster.store.set_status(HPAS, NAMESPACE, cluster.hpa_name, status)
