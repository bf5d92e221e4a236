"""The policy that `trimtab init` writes for a scene's cluster, with the edits that its comments name."""

import re

from lab.process import LabError
from lab.simulations.scaling.loop.manifests import NAMESPACE
from lab.simulations.scaling.loop.scenes import ScalingScene
from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import KubeApi
from trimtab_controller.commands.init.gpu_workloads import _build_service
from trimtab_controller.commands.init.templates import render_policy
from trimtab_controller.observe.kubernetes.cluster_inventory import read_cluster


def write_policy(scene: ScalingScene, api: KubeApi) -> str:
    """Return the edited file. Raise `LabError` if `init` does not offer one of the edits."""
    cluster = read_cluster(api, [NAMESPACE], Deadline.after(60))
    text = render_policy(_build_service(cluster, list(cluster.workloads)))
    for pattern, replacement in _list_edits(scene).items():
        text, count = re.subn(f"(?m)^  {pattern}", f"  {replacement}", text)
        if count != 1:
            raise LabError(f"expected one line like {pattern!r} in the policy of `init`:\n{text}")
    return text


def _list_edits(scene: ScalingScene) -> dict[str, str]:
    edits = {"mode: observe": "mode: enforce"}
    if scene.states_slo:
        edits[r"# slo: \{latency: \w+"] = f"slo: {{latency: {scene.slo_seconds}s"
    if scene.states_slots:
        edits[r"# concurrency: \{perInstance: \w+"] = f"concurrency: {{perInstance: {scene.slots}"
    if scene.has_admission:
        edits["# admission:"] = "admission:"
    if not scene.adopted_metrics:
        edits["# scaling:"] = "scaling:"
        edits["#   scaleTargetRef:"] = "  scaleTargetRef:"
        edits[r"#   minReplicas: \d+"] = f"  minReplicas: {scene.min_replicas}"
        edits[r"#   maxReplicas: \d+"] = f"  maxReplicas: {scene.max_replicas}"
    return edits
