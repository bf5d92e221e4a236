"""Build the patches that return an HPA or ScaledObject to the values it was adopted with. Pure."""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from trimtab._project import DOCS
from trimtab_common.scaler_kinds import BOUNDS, FIELDS
from trimtab_controller.hpa_documents import scale_down_hold
from trimtab_controller.hpa_documents.advice import set_minimum_command
from trimtab_controller.hpa_documents.manifest import MANIFEST
from trimtab_controller.hpa_documents.own_metric import reads_trimtab
from trimtab_controller.hpa_documents.parse import (
    ADOPTED_BY,
    ASLEEP,
    INSTALLATION,
    MANAGED_BY,
    MANAGER,
    ORIGINAL,
    OWN_MAX,
    PAUSED,
    SCALE_DOWN_HOLD,
    declaring_managers,
    field_values,
    max_without_gpu_pool,
    original_values,
    owns,
    policy_annotation,
)
from trimtab_controller.hpa_documents.patch import describe_spec, merged_metrics, running_replicas
from trimtab_controller.hpa_documents.sleep_marks import SLEEP_RECORD
from trimtab_controller.hpa_documents.spelling import original_spellings
from trimtab_controller.hpa_documents.triggers import REQUESTS, requests_index, with_requests_text
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.plan import HpaWrite
from trimtab_controller.model.snapshot import HpaSpec, HpaView, ResourceTarget


def obstacle_to_giving_back(live: HpaView, at: float) -> str | None:
    """Return why an HPA whose policy is gone must not be released at time `at`, or None if it may be."""
    pause = parse_pause(live.paused, at)
    if live.foreign_owner is not None:
        return f"it belongs to {live.foreign_owner} and is left alone"
    if pause.lowering and pause.raising:
        return pause.why
    running = running_replicas(live)
    if running is None or not (running or live.conditions or reads_trimtab(live)):  # a new HPA reports 0 too
        return "it is not known how many replicas run"
    is_asleep = ASLEEP in live.annotations or (reads_trimtab(live) and running == 0)
    if is_asleep and pause.raising:
        return f"its workload would stay asleep: {pause.why}. End the pause"
    return None


def restore_patch(live: HpaView) -> tuple[list[dict[str, Any]], str]:
    """Return the JSON Patch that restores the HPA's spec as it was adopted, and a description of it."""
    operations, words = _restore_values(live)
    operations += [{"op": "remove", "path": f"/spec/{'/'.join(path)}"} for path in live.held_paths]
    return [_version_test(live), *operations] if operations else [], words


def _restore_values(live: HpaView) -> tuple[list[dict[str, Any]], str]:
    """Return the JSON Patch operations that restore the original bounds and targets, and a description of them.

    The HPA applies a changed bound at once, without stabilisation.
    So maxReplicas is kept at the running replicas or above,
    and the description warns of the replicas that a lower minReplicas can stop.
    """
    originally, now = original_values(live), field_values(live.spec)
    ours = [field for field in FIELDS if owns(live, field)]  # the rest has been taken back already
    if live.created and (own := without_grant(live)) != live.spec:
        return _restoring_operations(live, own, ["maxReplicas"]), f"back to {describe_spec(own)}"
    if live.created or not originally or not ours:
        return [], f"it stays as it is, {describe_spec(live.spec)}"
    back = {field: (originally if field in ours else now)[field] for field in FIELDS}
    low, high = back["minReplicas"], back["maxReplicas"]
    if "maxReplicas" in ours:
        high = max(high, running_replicas(live) or 0, low)
    targets = tuple(ResourceTarget(*target) for target in back["metrics"].items())
    after = replace(live.spec, min_replicas=min(low, high), max_replicas=high, targets=targets)
    operations = _restoring_operations(live, after, ours)
    words = f"back to {describe_spec(after)}"
    if "metrics" in ours and (text := original_spellings(live).get("metrics")):
        words = words.replace(f"{REQUESTS} {back['metrics'][REQUESTS]}", f"{REQUESTS} {text}")
    if "maxReplicas" in ours and high > originally["maxReplicas"]:
        words += (
            f"; {high} replicas run, so maxReplicas is not yet {originally['maxReplicas']} as it was: set it yourself"
        )
    return operations, words + _scale_down_warning(live, after.min_replicas)


def without_grant(live: HpaView) -> HpaSpec:
    """Return the spec with the model's own maxReplicas in place of a GPU pool's lower grant."""
    own_max = max_without_gpu_pool(live)
    if own_max is None or not owns(live, "maxReplicas"):
        return live.spec
    return replace(live.spec, max_replicas=max(own_max, live.spec.max_replicas))


def _restoring_operations(live: HpaView, after: HpaSpec, fields: Sequence[str]) -> list[dict[str, Any]]:
    """Return the JSON Patch operations that set these fields, in the user's spelling where a value is the original."""
    original, spellings = original_values(live), original_spellings(live)
    metrics = merged_metrics(HpaWrite("", "", live.spec, after, ""), live)
    index = requests_index(metrics)
    if index is not None and "metrics" in spellings:
        metrics[index] = with_requests_text(metrics[index], spellings["metrics"])
    values = {**field_values(after), "metrics": metrics}
    operations = []
    for field in fields:
        path = f"/spec/{live.scaler.names[field]}"
        was_unset = field in BOUNDS and field in spellings and values[field] == original[field]
        if not was_unset:
            operations.append({"op": "add", "path": path, "value": values[field]})
        elif field not in live.unset:
            operations.append({"op": "remove", "path": path})
    return operations


def keeping_bounds(live: HpaView) -> HpaView:
    """Return the HPA as if it had been adopted with its current bounds, so that giving it back leaves them in place.

    A GPU pool's grant is not kept, because nothing would raise it again.
    """
    if not original_values(live):
        return live
    recorded = json.loads(live.annotations[ORIGINAL])
    recorded |= {"minReplicas": live.spec.min_replicas, "maxReplicas": without_grant(live).max_replicas}
    return replace(live, annotations={**live.annotations, ORIGINAL: json.dumps(recorded)})


def _scale_down_warning(live: HpaView, minimum: int) -> str:
    """Describe the replicas that lowering minReplicas to `minimum` can stop; empty if there are none."""
    running, scaler = running_replicas(live) or 0, live.scaler
    at_risk = running - max(minimum, 1)
    if minimum >= live.spec.min_replicas or at_risk <= 0:
        return ""
    command = set_minimum_command(scaler, live.name, live.namespace, live.spec.min_replicas)
    return (
        f". Warning: {scaler.min} falls from {live.spec.min_replicas} to {minimum}, "
        f"so the HPA stops up to {at_risk} of "
        f"the {running} running replicas at once, without stabilisation, unless its own metrics need them. "
        f"To avoid that, use `trimtab uninstall --keep-bounds`, or see {DOCS}/hpa.md before removing a policy. "
        f"If a manifest sets {scaler.min}, raise it there too. "
        f"To raise it again: {command}"
    )


def release_patch(live: HpaView, *, renamed: bool) -> list[dict[str, Any]]:
    """Return the JSON Patch that removes Trimtab's annotations and field ownership without changing any value.

    An apply without the fields would reset them, so Trimtab's managedFields entries are removed instead.
    Annotations that the user's manifest declares stay.
    """
    marks = {policy_annotation(live), ADOPTED_BY}
    if not renamed:
        marks |= {ORIGINAL, OWN_MAX, INSTALLATION, ASLEEP, SLEEP_RECORD, SCALE_DOWN_HOLD, MANIFEST}
        if not declaring_managers(live, PAUSED):
            marks.add(PAUSED)
    gone = [f"annotations/{name.replace('/', '~1')}" for name in sorted(marks) if name in live.annotations]
    if renamed:
        return [_version_test(live), *({"op": "remove", "path": f"/metadata/{path}"} for path in gone)]
    if live.created:
        gone.append(f"labels/{MANAGED_BY.replace('/', '~1')}")
    ours = [n for n, entry in enumerate(live.managed_fields) if entry.manager == MANAGER]
    if len(ours) < len(live.managed_fields):
        gone += [f"managedFields/{n}" for n in reversed(ours)]
    operations: list[dict[str, Any]] = [{"op": "remove", "path": f"/metadata/{path}"} for path in gone]
    if len(ours) == len(live.managed_fields):  # an empty list would leave it as it is
        operations.append({"op": "replace", "path": "/metadata/managedFields", "value": [{}]})
    return [_version_test(live), *operations]


def copies_patch(made: HpaView) -> dict[str, Any]:
    """Return the merge patch that removes what KEDA has copied to its HPA and may leave there; empty without any."""
    marks = dict.fromkeys(name for name in made.annotations if name.startswith("trimtab/"))
    return {"metadata": {"annotations": marks}, **scale_down_hold.spec_removals(made)} if marks else {}


def _version_test(live: HpaView) -> dict[str, Any]:
    """Return the JSON Patch operation that fails if the object has changed since it was read."""
    return {"op": "test", "path": "/metadata/resourceVersion", "value": live.resource_version}
