"""An HPA on CPU, whose bounds the controller moves, and which sets a fleet's servers."""

from collections import defaultdict
from dataclasses import replace
from statistics import fmean

from lab.simulations.limit.fleet import TICK_SECONDS, Fleet
from lab.simulations.limit.policy import NAME
from lab.simulations.limit.timeline import EPOCH
from trimtab_common.signals import Signal
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import Pod, PodMetric, Replicas, Utilization
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import HpaSpec, HpaView, Known, ResourceTarget, ScaleView, ServiceSnapshot

USERS_CPU_TARGET = 70
GPU_SERVER_CPU = 0.05
"""The share of its CPU request that a full server uses to feed its GPU."""


class Autoscaler:
    """Runs the HPA model just before each tick, so that a new `spec` takes one tick to act."""

    def __init__(self, fleet: Fleet) -> None:
        scene = fleet.scene
        target = ResourceTarget("cpu", scene.cpu_target or USERS_CPU_TARGET)
        self.spec = HpaSpec("Deployment", NAME, scene.servers, scene.max_replicas, (target,))
        self._fleet = fleet
        self._history = History()
        self._busy_seconds = defaultdict[str, float](float)
        self._cpu: dict[str, float] = {}

    def reconcile(self) -> None:
        """Measure the CPU usage since the last call, and scale the servers."""
        pool = self._fleet.pool
        scene = self._fleet.scene
        full_cpu = 1.0 if scene.cpu_target else GPU_SERVER_CPU
        self._cpu = {}
        for server in pool.ready:
            self._cpu[server.name] = full_cpu * (server.busy_seconds - self._busy_seconds[server.name]) / TICK_SECONDS
            self._busy_seconds[server.name] = server.busy_seconds
        pods = (*(Pod(each.name) for each in pool.ready), *(Pod(each.name, "Pending", False) for each in pool.starting))
        usage = {name: PodMetric(round(1000 * cpu)) for name, cpu in self._cpu.items()}
        metric = Utilization(self.spec.target("cpu") or USERS_CPU_TARGET)
        hpa = Hpa((metric,), self.spec.min_replicas, self.spec.max_replicas)
        inputs = SyncInputs(Replicas(pool.replicas, pool.replicas), pods, (usage,))
        result, self._history = sync(hpa, inputs, self._history, at=EPOCH + self._fleet.timeline.now)
        pool.scale(result.desired, scene.startup_seconds)

    def complete(self, service: ServiceSnapshot) -> ServiceSnapshot:
        """Add what Kubernetes reports to a snapshot."""
        replicas = self._fleet.pool.replicas
        hpa = HpaView(
            self.spec,
            name=NAME,
            current_replicas=replicas,
            desired_replicas=replicas,
            adopted=True,
            cpu_percent=round(100 * fmean(self._cpu.values())),
        )
        instances = tuple(
            replace(each, signals={**each.signals, Signal.CPU: Fresh(self._cpu.get(each.name, 0.0), 0.0)})
            for each in service.instances
        )
        return replace(service, instances=instances, hpa=Known(hpa), scale=Known(ScaleView(replicas, replicas)))
