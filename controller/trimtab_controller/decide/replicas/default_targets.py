"""Choose the metric targets of an HPA that Trimtab creates, where the policy names none.

An HPA follows the highest of its targets, and lowers nothing while it cannot read one. Where the load sizes the fleet,
a default could therefore overrule the decision: a model's memory is constant, and a GPU server's CPU often is too.
"""

from trimtab_common.policy.scaling import UNREACHABLE_CPU_PERCENT, CpuTarget
from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.policy.schema import Spec
from trimtab_controller.hpa_documents.triggers import CORES_PLACEHOLDER, RESOURCES
from trimtab_controller.model.snapshot import HpaView, PodRequests

PLACEHOLDER = CpuTarget.model_construct(target=UNREACHABLE_CPU_PERCENT)
"""Stands in where there is no target, because Kubernetes reads an empty list of metrics as CPU 80 %. It is written in
cores, which an HPA can read without a CPU request.
"""


def default_targets(
    stated: Scaling, spec: Spec, hpa: HpaView | None, requests: PodRequests | None, *, is_sized_by_load: bool
) -> dict[str, CpuTarget | None]:
    """Return the values of `cpu` and `memory` that replace those of the policy."""
    dropped = set()
    if is_sized_by_load or spec.cpu_ignores_load:
        dropped = {"memory"} if _may_cpu_follow_load(spec, hpa, requests) else set(RESOURCES)
    targets: dict[str, CpuTarget | None] = dict.fromkeys(dropped - stated.named_fields)
    has_target = any(targets.get(name, getattr(stated, name)) for name in RESOURCES) or has_other_metrics(hpa)
    if not has_target and (dropped or hpa is not None):
        targets["cpu"] = PLACEHOLDER
    return targets


def has_other_metrics(hpa: HpaView | None) -> bool:
    """Return whether an HPA has a metric that no policy could have given it."""
    own_names = {*RESOURCES, CORES_PLACEHOLDER.name}
    return hpa is not None and len(hpa.metrics) > sum(target.name in own_names for target in hpa.spec.targets)


def _may_cpu_follow_load(spec: Spec, hpa: HpaView | None, requests: PodRequests | None) -> bool:
    """Return whether the default CPU target suits the pods. While they are unknown, the last choice stands."""
    if spec.cpu_ignores_load:
        return False
    if requests is not None:
        return requests.cpu and not requests.gpu
    return hpa is None or hpa.spec.target("cpu") not in {None, UNREACHABLE_CPU_PERCENT}
