"""Build the server-side apply that sets Trimtab's fields of an HPA or ScaledObject. Pure."""

import json
from dataclasses import replace
from typing import Any

from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.scaler_kinds import FIELDS, HPA
from trimtab_controller.hpa_documents import scale_down_hold
from trimtab_controller.hpa_documents.manifest import MANIFEST, manifest_annotation
from trimtab_controller.hpa_documents.parse import (
    INSTALLATION,
    MANAGED_BY,
    MANAGER,
    ORIGINAL,
    OWN_MAX,
    POLICY,
    SCALE_DOWN_HOLD,
    TARGET_REF,
    blocking_owner,
    field_managers,
    field_values,
    has_original_value,
    original_values,
    policy_annotation,
)
from trimtab_controller.hpa_documents.spelling import AS_WRITTEN, live_spellings, original_spellings
from trimtab_controller.hpa_documents.triggers import PLACEHOLDERS, RESOURCES, movable_target, with_target
from trimtab_controller.hpa_documents.write_checks import ownership_objection as may_write
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.plan import HpaWrite
from trimtab_controller.model.snapshot import HpaSpec, HpaView, ResourceTarget


def apply_body(
    write: HpaWrite,
    policy: str,
    live: HpaView | None,
    installation: str = "",
    scaling: Scaling | None = None,
    *,
    sets_hold: bool = False,
) -> dict[str, Any]:
    """Return the apply body with every field that Trimtab owns after this write.

    Args:
        sets_hold: whether the write begins a scale-down hold.
    """
    after, scaler = write.after, HPA if live is None else live.scaler
    marks = {POLICY if live is None else policy_annotation(live): policy}
    metadata = dict[str, Any](name=write.name, namespace=write.namespace)
    if installation:
        marks[INSTALLATION] = installation
    if live is not None:
        metadata["resourceVersion"] = live.resource_version  # makes a concurrent change fail the apply
    if live is None or live.created:
        metadata["labels"] = {MANAGED_BY: MANAGER}
    else:
        marks[ORIGINAL] = _original_annotation(live)
    if own_max := _own_max_annotation(scaling, live):
        marks[OWN_MAX] = own_max
    wanted = {**field_values(after), "metrics": merged_metrics(write, live)}
    spec = {scaler.names[field]: wanted[field] for field in FIELDS if live is None or _is_applied(field, live, after)}
    if live is None or live.created or _is_sole_owner(live, TARGET_REF):
        spec[TARGET_REF] = {"apiVersion": after.target_api, "kind": after.target_kind, "name": after.target_name}
    if live is not None:
        holds = sets_hold or scale_down_hold.survives_write(live, after)
        spec |= scale_down_hold.applied_spec(live, holds=holds)
        records = {SCALE_DOWN_HOLD: scale_down_hold.annotation(live, holds=holds), MANIFEST: manifest_annotation(live)}
        marks |= {name: value for name, value in records.items() if value}
    applied = {"apiVersion": scaler.api, "kind": scaler.kind, "metadata": {**metadata, "annotations": marks}}
    return {**applied, "spec": spec} if spec else applied


def _own_max_annotation(scaling: Scaling | None, live: HpaView | None) -> str:
    """Return the maximum that a GPU pool's member has without it. A former member's stays until it is restored."""
    if scaling is None or scaling.gpuPool is None:
        return "" if live is None else live.annotations.get(OWN_MAX, "")
    if live is None or live.created or "maxReplicas" in scaling.named_fields:
        return str(scaling.max.floor)
    return str(json.loads(_original_annotation(live))["maxReplicas"])


def _is_applied(field: str, live: HpaView, after: HpaSpec) -> bool:
    """Return whether the apply includes a field.

    A moved field is included even if its value stays, so that one hand-over covers all of them.
    """
    if field_values(after)[field] != field_values(live.spec)[field] or _is_sole_owner(live, field):
        return True
    return field in live.moved and blocking_owner(live, (field,)) is None


def _is_sole_owner(live: HpaView, field: str) -> bool:
    """Return whether leaving the field out of an apply would delete it or reset it to its default."""
    return field_managers(live, field) == (MANAGER,)


def is_up_to_date(live: HpaView, wanted: dict[str, Any], after: HpaSpec) -> bool:
    """Return whether the live object is already adopted, and has the wanted annotations and values."""
    marked = wanted["metadata"]["annotations"].items() <= live.annotations.items()
    return live.adopted and marked and field_values(live.spec) == field_values(after)


def write_objection(live: HpaView | None, write: HpaWrite, at: float, *, is_pooled: bool = False) -> str | None:
    """Return why a write planned at time `at` must not be applied to the object as it is now, or None if it may.

    Only a GPU pool may lower maxReplicas below the running replicas.
    """
    before, after = write.before, write.after
    if live is None or before is None:
        gone = None if before is None else "it is gone since it was read"
        return gone if live is None else "it exists by now; the next tick decides about it"
    target = f"{after.target_kind} {after.target_name}"
    if write.overrides_holder:
        live = replace(live, holder=None)
    if why := may_write(live, at, name=write.name, namespace=write.namespace, target=target):
        return str(why)
    now, pause = live.spec, parse_pause(live.paused, at)
    if field_values(now) != field_values(before):
        return f"it changed since it was read: {describe_spec(before)} -> {describe_spec(now)}"
    lowers = after.min_replicas < now.min_replicas or after.max_replicas < now.max_replicas
    raises = after.min_replicas > now.min_replicas or after.max_replicas > now.max_replicas
    if (pause.lowering and lowers) or (pause.raising and raises):
        return pause.why
    running = running_replicas(live)
    may_stop_replicas = running is None or running > after.max_replicas
    if after.max_replicas < now.max_replicas and may_stop_replicas and not is_pooled:
        many = "how many replicas run is not known" if running is None else f"{running} replicas run"
        return f"{many}, maxReplicas {after.max_replicas} would stop some at once"
    return None


def describe_spec(spec: HpaSpec) -> str:
    """Format a spec for messages, such as `min 2, max 10, cpu 70 %, memory 80 %`."""
    real = (target for target in spec.targets if target not in PLACEHOLDERS)
    targets = "".join(f", {describe_target(target)}" for target in real)
    return f"min {spec.min_replicas}, max {spec.max_replicas}{targets}"


def describe_target(target: ResourceTarget) -> str:
    """Format a target with its unit, such as `cpu 70 %` or `requests 48`."""
    unit = " %" if target.name in RESOURCES else ""
    return f"{target.name} {target.percent}{unit}"


def running_replicas(live: HpaView) -> int | None:
    """Return the higher of the HPA's current and desired replicas, or None if it reports neither."""
    counts = (live.current_replicas, live.desired_replicas)
    return max((count for count in counts if count is not None), default=None)


def merged_metrics(write: HpaWrite, live: HpaView | None) -> list[dict[str, Any]]:
    """Return the live metrics with the write's targets merged in. The list is atomic, so all other metrics are kept."""
    wanted = {target.name: target.percent for target in write.after.targets}
    dropped = {target.name for target in write.before.targets if target.name not in wanted} if write.before else set()
    metrics: list[dict[str, Any]] = []
    for metric in () if live is None else live.metrics:
        target = movable_target(metric)
        if target is not None and target.name in wanted:
            aim = wanted.pop(target.name)
            metrics.append(
                dict(metric) if aim == target.percent else with_target(metric, ResourceTarget(target.name, aim))
            )
        elif target is None or target.name not in dropped:
            metrics.append(dict(metric))
    return metrics + [with_target(None, ResourceTarget(name, percent)) for name, percent in wanted.items()]


def _original_annotation(live: HpaView) -> str:
    """Return the JSON for `trimtab/original`: the values at adoption, updated with those that other managers set
    since.
    """
    before = original_values(live)
    kept = [field for field in before if has_original_value(live, field)]
    is_copy = all(entry.manager != MANAGER for entry in live.managed_fields)
    if before and is_copy and OWN_MAX in live.annotations:  # restored from a backup, with a grant as its maximum
        kept.append("maxReplicas")
    values = {**field_values(live.spec), **{field: before[field] for field in kept}}
    # A minimum that was set after Trimtab raised the maximum may exceed the original one, which would void the record.
    values["maxReplicas"] = max(values["minReplicas"], values["maxReplicas"])
    values |= values.pop("metrics")
    spellings = {field: text for field, text in live_spellings(live).items() if field not in kept}
    spellings |= {field: text for field, text in original_spellings(live).items() if field in kept}
    if spellings:
        values[AS_WRITTEN] = dict(sorted(spellings.items()))
    return json.dumps(values, separators=(",", ":"))
