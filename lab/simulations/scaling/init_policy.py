"""The controller as a new user runs it: with the policy that `trimtab init` writes, beside an existing HPA."""

from dataclasses import replace
from typing import Any

import yaml

from lab.simulations.scaling.late_store import LateStore
from lab.simulations.scaling.prometheus import preset_of
from lab.simulations.scaling.scalers import ControllerLoop
from lab.simulations.scaling.scene import Scene
from lab.simulations.scaling.service import SYNC_SECONDS, Observation
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.commands.init.discovery import DiscoveredService, ModelServer
from trimtab_controller.commands.init.templates import render_policy
from trimtab_controller.model.snapshot import HpaSpec, ResourceTarget, ServiceSnapshot
from trimtab_controller.observe.kubernetes.cluster_inventory import AutoscalerInfo

HPA_CPU_PERCENT = 70
"""The target of the user's HPA. Only a model on the CPU ever reaches it."""


def init_policy(scene: Scene) -> LoadPolicy:
    """Return the policy that `init` writes for a scene's service, after the user has enforced it and set the SLO."""
    return LoadPolicy.model_validate(init_document(scene))


def init_document(scene: Scene) -> dict[str, Any]:
    """Return `init_policy` before it is validated."""
    labels = {"namespace": "models", "service": "m", "pod": "m-0"}
    service = DiscoveredService(
        namespace="models",
        name="m",
        target=ModelServer(load_preset(preset_of(scene.profile)), labels, SYNC_SECONDS),
        instances=scene.initial_replicas,
        key="pod",
        endpoint="http://{pod_ip}:8000",
        p95_seconds=None,
        workload=("Deployment", "m"),
        scalers=(AutoscalerInfo(HPA, "m", scene.min_replicas, scene.max_replicas),),
    )
    document: dict[str, Any] = yaml.safe_load(render_policy(service))
    document["spec"] |= {"mode": "enforce", "slo": scene.latency_targets()}
    del document["spec"]["routing"]  # the simulated load balancer ignores weights
    return document


class TrimtabFromInit(ControllerLoop):
    """The controller with `init_policy`, which adopts an HPA on CPU.

    Args:
        sections: those that the user has added to the policy.
    """

    def __init__(self, scene: Scene, **sections: Any) -> None:
        document = init_document(scene)
        document["spec"] |= sections
        targets = (ResourceTarget("cpu", HPA_CPU_PERCENT),)
        hpa = HpaSpec("Deployment", "m", scene.min_replicas, scene.max_replicas, targets)
        super().__init__(scene.profile, LoadPolicy.model_validate(document), hpa)
        self._scrapes = scene.scrapes
        if scene.scrapes is not None and scene.scrapes.has_late_store:
            self.store = LateStore(scene.scrapes)

    def _snapshot(self, observation: Observation) -> ServiceSnapshot:
        service = super()._snapshot(observation)
        if self._scrapes is None or not self._scrapes.is_prometheus_down(observation.at):
            return service
        instances = tuple(replace(instance, signals={}, optional_signals={}) for instance in service.instances)
        return replace(service, instances=instances, fleet_quantiles={}, metrics_problem="connection refused")
