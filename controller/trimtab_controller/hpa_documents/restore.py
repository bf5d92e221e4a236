"""Decide which bounds to restore after another manager has lowered them. Pure.

The HPA controller enforces its bounds at its next sync, without any stabilization window. A manifest that is applied
again with its original `minReplicas` therefore stops pods, unless the bound is restored first or `scale_down_hold`
prevents it.
"""

from dataclasses import replace

from trimtab_controller.hpa_documents.advice import annotate_command
from trimtab_controller.hpa_documents.ownership import taken_by
from trimtab_controller.hpa_documents.parse import INTERACTIVE_MANAGERS, PAUSED
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.plan import BoundsGuard
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import HpaSpec, HpaView


def restored_spec(guard: BoundsGuard, live: HpaView, now: float) -> HpaSpec:
    """Return the spec with the guarded bounds restored. It equals the live spec if nothing needs restoring."""
    if parse_pause(live.paused, now).raising:
        return live.spec
    maximum = live.spec.max_replicas
    is_capped_by_hand = taken_by(live, "maxReplicas") in INTERACTIVE_MANAGERS
    if maximum < guard.required_max and _may_restore(live, "maxReplicas") and not is_capped_by_hand:
        maximum = max(maximum, guard.max_replicas)
    minimum = live.spec.min_replicas
    if minimum < guard.required_min and _may_restore(live, "minReplicas"):
        minimum = max(minimum, min(guard.min_replicas, maximum))
    return replace(live.spec, min_replicas=minimum, max_replicas=maximum)


def within_grant(spec: HpaSpec, grant: int, live: HpaView, now: float) -> HpaSpec:
    """Return the spec within a GPU pool's grant, if a deployment has reset the maximum to the manifest's."""
    is_reset = live.spec.max_replicas > grant and _may_restore(live, "maxReplicas") and live.holder is None
    if not is_reset or parse_pause(live.paused, now).lowering:
        return spec
    if spec.min_replicas > grant and "minReplicas" not in live.moved:
        return spec
    return replace(spec, min_replicas=min(spec.min_replicas, grant), max_replicas=grant)


def restore_reason(live: HpaView, field: str) -> Reason:
    """Return the reason for restoring `minReplicas` or `maxReplicas`."""
    return Code.BoundRestored(
        manager=taken_by(live, field) or "another tool",
        lowered=live.spec.min_replicas if field == "minReplicas" else live.spec.max_replicas,
        command=annotate_command(live.scaler, live.name, live.namespace, f"{PAUSED}=true"),
    )


def _may_restore(live: HpaView, field: str) -> bool:
    return field in live.moved and taken_by(live, field) is not None
