"""Parse an autoscaler from the API server into an `HpaView`, and work out who owns its fields."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from trimtab._project import DOCS
from trimtab_common.errors import Rejected
from trimtab_common.kubernetes.api_types import (
    SYSTEM,
    Metric,
    Raw,
    RawAutoscaler,
    RawCondition,
    parse_list,
    parse_object,
)
from trimtab_common.scaler_kinds import BOUNDS, FIELDS, HPA, KINDS, SCALED_OBJECT, ScalerKind
from trimtab_controller.hpa_documents.behavior import (
    BEHAVIOR_PATHS,
    DEFAULT_SELECT,
    DISABLED,
    DOWN_SELECT,
    behavior_of,
    find_held_paths,
    value_at,
    without_paths,
)
from trimtab_controller.hpa_documents.triggers import CORES_PLACEHOLDER, REQUESTS, RESOURCES, movable_target
from trimtab_controller.model.snapshot import (
    Condition,
    FieldOwner,
    HpaSpec,
    HpaView,
    ManagedFieldsEntry,
    ResourceTarget,
)
from trimtab_controller.model.state import read_only

MANAGER = "trimtab"
POLICY = "trimtab/policy"
ORIGINAL = "trimtab/original"
INSTALLATION = "trimtab/installation"
"""The annotation that names the managing installation, since two of them can have policies of the same name."""
PAUSED = "trimtab/paused"
KEDA_PAUSED = "autoscaling.keda.sh/paused"
"""The prefix of KEDA's pause annotations, each of which pauses Trimtab too."""
PAUSE_SEPARATOR = "; "
KEDA_POLLING_SECONDS = 30
KEDA_COOLDOWN_SECONDS = 300
"""KEDA's defaults for `pollingInterval` and `cooldownPeriod`."""
ASLEEP = "trimtab/asleep"
"""The annotation with the time at which Trimtab scaled the workload to zero. Without it, a zero is someone else's."""
OWN_MAX = "trimtab/max-without-gpu-pool"
"""The annotation that marks maxReplicas as a GPU pool's grant. Its value returns when the model leaves."""
SCALE_DOWN_HOLD = "trimtab/scale-down-hold"
"""The annotation that marks a disabled scale-down as Trimtab's, unless its value is `HOLD_ENDED`."""
HOLD_ENDED = "ended"
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
ADOPT = "adopt"
"""The value of `trimtab/policy` with which a user hands over an HPA that another controller holds."""
ADOPTED_BY = "trimtab/adopted-by"
"""The annotation that names the policy if a manifest declares `trimtab/policy: adopt`, which must then stay."""
USER_MANAGER = "trimtab-user"
"""Field manager for the commands that users are given. Flux removes the fields of any manager named `kubectl...`."""
INTERACTIVE_MANAGERS = ("kubectl-edit", "kubectl-patch", USER_MANAGER)
"""A value from one of these is one that a person has just chosen, not a side effect of a deployment."""
MANAGED_BY = "app.kubernetes.io/managed-by"
STATUS = (
    "current_replicas",
    "desired_replicas",
    "limited_by_max",
    "conditions",
    "cpu_percent",
    "last_scaled",
    "current_metrics",
)
"""The status fields that only an HPA has, and that a ScaledObject takes from its generated HPA."""

_FOREIGN_KINDS = (*KINDS, "PodAutoscaler", "VariantAutoscaling")
"""Owner kinds that write their HPAs, whether or not the owner reference has `controller: true`."""
_INSTEAD = {
    "InferenceService": " (set minReplicas and maxReplicas there; "
    "or annotate it with serving.kserve.io/autoscalerClass=external, which restarts its pods, "
    f"and give its Deployment an HPA of another name: {DOCS}/hpa.md)"
}
"""Advice for owners that keep the bounds themselves."""
_MANIFEST_TOOLS = ("kubectl-client-side-apply", "kubectl", "helm", "before-first-apply")
"""Managers that apply whole manifests, so a value that they set was not necessarily just chosen by a person."""
_ONE_OFF_MANAGERS = (MANAGER, "kubectl-annotate", *INTERACTIVE_MANAGERS)
"""Managers that do not set an annotation again after it has changed. Any other is assumed to apply a manifest."""
KEDA_MANAGERS = ("keda", "keda-operator")
"""KEDA adds its finalizer with a PUT that normalizes `triggers`, and so owns them without setting a value."""
TARGET_REF = "scaleTargetRef"
SELECT_POLICY = "scaleDown.selectPolicy"
_UP_SELECT_POLICY = "scaleUp.selectPolicy"
_BEHAVIOR_FIELDS = {
    SELECT_POLICY: ("f:scaleDown", "f:selectPolicy"),
    _UP_SELECT_POLICY: ("f:scaleUp", "f:selectPolicy"),
}
"""The fields of `behavior` whose managers matter, with their paths in `managedFields`."""


def parse_autoscaler(raw: Raw) -> HpaView:
    """Parse a raw HPA, ScaledObject or PodAutoscaler into a view, regardless of any policy.

    Raises:
        Rejected: it is not as the API describes it.
    """
    live = parse_object(RawAutoscaler, raw)
    scaler, metadata, spec = KINDS.get(live.kind, HPA), live.metadata, live.spec
    annotations, entries = metadata.annotations or {}, _managed_fields(live, scaler)
    metrics = tuple(raw["spec"].get(scaler.metrics) or ())
    low = scaler.default_min if spec.minReplicas is None else spec.minReplicas
    high = scaler.default_max if spec.maxReplicas is None else spec.maxReplicas
    if low > high or live.kind != scaler.kind:
        raise Rejected(
            SYSTEM, f"{live.kind} {metadata.name} has a minReplicas above its maxReplicas, or is no {scaler.word}"
        )
    status = live.status
    conditions = tuple(map(_condition, (status and status.conditions) or ()))
    modifiers = spec.advanced and spec.advanced.scalingModifiers
    is_created = (metadata.labels or {}).get(MANAGED_BY) == MANAGER
    view = HpaView(
        HpaSpec(
            spec.scaleTargetRef.kind or "Deployment",
            spec.scaleTargetRef.name,
            low,
            high,
            _movable_targets(metrics, is_created=is_created),
            spec.scaleTargetRef.apiVersion or "apps/v1",
        ),
        name=metadata.name,
        namespace=metadata.namespace,
        scaler=scaler,
        metrics=metrics,
        behavior=behavior_of(raw["spec"], scaler),
        created=is_created,
        foreign_owner=_foreign_owner(live, raw["spec"].get(scaler.part)),
        paused=_pause_value(annotations),
        annotations=read_only(annotations),
        uid=metadata.uid,
        resource_version=metadata.resourceVersion,
        conditions=conditions,
        managed_fields=entries,
        deleted=metadata.deletionTimestamp is not None,
        has_scaling_modifiers=bool(modifiers and modifiers.formula),
        deactivation_seconds=_deactivation_seconds(live),
        cooldown_seconds=_cooldown_seconds(live),
        unset=tuple(bound for bound in BOUNDS if getattr(spec, bound) is None),
    )
    if view.behavior is not None:
        view = _with_scale_down_hold(view, raw["spec"])
    is_applied = any(entry.manager == MANAGER and entry.applies for entry in entries)
    view = replace(view, adopted=is_applied and policy_of(view) is not None)
    least = None if spec.idleReplicaCount is None else spec.idleReplicaCount + 1  # or KEDA refuses
    if 0 in {low, original_values(view).get("minReplicas")}:  # load may have raised it since
        least = 0
    view = with_moved(replace(view, idle_min_replicas=least), FIELDS if scaler.shares else BOUNDS)
    if status is None:
        return view
    view = replace(
        view,
        made=status.hpaName or scaler.makes.format(name=metadata.name),
        current_replicas=status.currentReplicas,
        desired_replicas=status.desiredReplicas,
        last_scaled=status.lastScaleTime or "",
        limited_by_max=any(
            (c.type, c.true, c.reason) == ("ScalingLimited", True, "TooManyReplicas") for c in conditions
        ),
        cpu_percent=_cpu_percent(status.currentMetrics or (), conditions),
        current_metrics=tuple(raw["status"].get("currentMetrics") or ()),
        is_active=any(c.type == "Active" and c.true for c in conditions),
        active_triggers=_active_triggers(raw["status"].get("triggersActivity"), len(metrics)),
    )
    return _without_stale_status(view) if view.created and view.metrics_failure else view


def _deactivation_seconds(live: RawAutoscaler) -> float:
    """Return the longest time from a ScaledObject's last active trigger until KEDA scales to zero; 0 for others."""
    if live.kind != SCALED_OBJECT.kind:
        return 0.0
    return _cooldown_seconds(live) + (live.spec.pollingInterval or KEDA_POLLING_SECONDS)


def _cooldown_seconds(live: RawAutoscaler) -> float:
    """Return a ScaledObject's `cooldownPeriod`; 0 for others."""
    if live.kind != SCALED_OBJECT.kind:
        return 0.0
    return float(KEDA_COOLDOWN_SECONDS if live.spec.cooldownPeriod is None else live.spec.cooldownPeriod)


def _active_triggers(report: object, trigger_count: int) -> tuple[int, ...]:
    """Return the indexes of the triggers that `status.triggersActivity` reports as active.

    Its keys are metric names, `s<index>-...`, also for triggers that have a name. Those on CPU or memory have no entry,
    and keep no workload running. The report is optional, so a malformed one is ignored and does not reject the object.
    """
    entries = report.items() if isinstance(report, dict) else ()
    active = {
        name.partition("-")[0] for name, each in entries if isinstance(each, dict) and each.get("isActive") is True
    }
    return tuple(index for index in range(trigger_count) if f"s{index}" in active)


def _without_stale_status(view: HpaView) -> HpaView:
    """Drop what an HPA asked for before Trimtab lowered its replicas. Without metrics, it never updates that."""
    enforced = max(view.current_replicas or 0, view.spec.min_replicas)
    return replace(
        view,
        desired_replicas=view.desired_replicas and min(view.desired_replicas, enforced),
        limited_by_max=False,
        conditions=tuple(condition for condition in view.conditions if condition.type != "ScalingLimited"),
    )


def _with_scale_down_hold(view: HpaView, spec: Mapping[str, Any]) -> HpaView:
    """Return the view with Trimtab's scale-down hold, if it has one, taken out of its `behavior`."""
    is_chosen = _is_select_policy_chosen(view)
    if not has_hold_annotation(view.annotations):
        return replace(view, has_own_select_policy=is_chosen)
    paths = find_held_paths(spec, view.scaler, is_chosen=is_chosen)
    return replace(
        view,
        behavior=behavior_of(without_paths(spec, paths), view.scaler),
        is_scale_down_held=not is_chosen and value_at(view.behavior, DOWN_SELECT) == DISABLED,
        held_paths=paths,
        has_own_select_policy=is_chosen,
    )


def _is_select_policy_chosen(view: HpaView) -> bool:
    """Return whether the scale-down's `selectPolicy` is the owner's choice, and neither a default nor Trimtab's."""
    value = value_at(view.behavior, DOWN_SELECT)
    if value is None:
        return False
    may_be_default = value == DEFAULT_SELECT and view.scaler == HPA
    may_be_held = value == DISABLED and has_hold_annotation(view.annotations)
    if not (may_be_default or may_be_held):
        return True
    for entry in view.managed_fields:
        # An update that adds a `behavior` owns the defaults of both directions.
        owns_default = may_be_default and _UP_SELECT_POLICY in entry.fields
        is_deliberate = entry.applies or (entry.manager in INTERACTIVE_MANAGERS and not owns_default)
        if SELECT_POLICY in entry.fields and entry.manager != MANAGER and is_deliberate:
            return True
    applied = behavior_of(last_applied_spec(view.annotations) or {}, view.scaler)
    return bool(value_at(applied, DOWN_SELECT) == value)


def has_hold_annotation(annotations: Mapping[str, str]) -> bool:
    """Return whether the annotations say that Trimtab has disabled the object's scale-down."""
    return annotations.get(SCALE_DOWN_HOLD, HOLD_ENDED) != HOLD_ENDED


def last_applied_spec(annotations: Mapping[str, str]) -> dict[str, Any] | None:
    """Return the spec of the manifest that was last applied client-side; None if there is no valid one."""
    try:
        spec = value_at(json.loads(annotations.get(LAST_APPLIED, "{}")), ("spec",))
    except ValueError, RecursionError:
        return None
    return spec if isinstance(spec, dict) else None


def parse_autoscaler_list(raw: Raw, scaler: ScalerKind) -> list[HpaView | None]:
    """Parse a list of autoscalers of one kind. A malformed item becomes None.

    Raises:
        Rejected: it is no list of that kind.
    """
    return parse_list(raw, scaler.kind, parse_autoscaler)


def with_moved(view: HpaView, moved: tuple[str, ...]) -> HpaView:
    """Return the view of a policy that moves only these fields. Who holds the other fields is then irrelevant."""
    blocking = moved if view.scaler.shares else tuple(field for field in moved if field in BOUNDS)
    return replace(view, moved=moved, holder=blocking_owner(view, blocking))


def with_status(view: HpaView, made: HpaView | None) -> HpaView:
    """Return the view with the status of its generated HPA `made`, or with only its own replica counts if that is
    None.
    """
    made = made or HpaView(view.spec, current_replicas=view.current_replicas, desired_replicas=view.desired_replicas)
    return replace(view, made_metrics=made.metrics, **{name: getattr(made, name) for name in STATUS})


def find_autoscaler(items: Sequence[HpaView], policy: str, target: tuple[str, str], name: str) -> HpaView | None:
    """Return the autoscaler of a policy's workload, or else one that occupies the `name` of a new HPA; otherwise None.

    If a second one scales the same workload, it is reported as a foreign owner.
    """
    scale = [item for item in items if reference_of(item) == target]
    # Of several, the one that this policy steers; the others are then named as what stands in its way.
    scaler = min(
        scale or [item for item in items if item.name == name],
        key=lambda item: policy_of(item) != policy,
        default=None,
    )
    if scaler is None:
        return None
    other = next((item for item in scale if item is not scaler), None)
    scaler = seen_by_policy(scaler, policy)
    if other is None or scaler.foreign_owner is not None:
        return scaler
    owner = f" ({other.foreign_owner})" if other.foreign_owner else ""
    return replace(scaler, foreign_owner=f"HPA {other.name} on the same target{owner}")


def seen_by_policy(view: HpaView, policy: str) -> HpaView:
    """Return the view for one policy, to which an object managed by another Trimtab policy is foreign."""
    mark = policy_of(view)
    other = None if mark in {policy, None} else f"Trimtab policy {mark}"
    return replace(view, foreign_owner=view.foreign_owner or other)


def declaring_managers(view: HpaView, annotation: str) -> set[str]:
    """Return the deployment tools whose manifest contains `trimtab/policy` or `trimtab/paused`."""
    return {entry.manager for entry in view.managed_fields if annotation in entry.annotations} - {*_ONE_OFF_MANAGERS}


def policy_annotation(view: HpaView) -> str:
    """Return the annotation in which Trimtab names the object's policy. Removing it allows a new adoption."""
    is_declared = view.annotations.get(POLICY) == ADOPT and declaring_managers(view, POLICY)
    return ADOPTED_BY if is_declared else POLICY


def policy_of(view: HpaView) -> str | None:
    """Return the key of the policy that manages the object according to its annotations; None if they name none."""
    mark = view.annotations.get(policy_annotation(view))
    return None if mark == ADOPT else mark


def _awaits_adoption(view: HpaView) -> bool:
    """Return whether the object has `trimtab/policy: adopt`, and Trimtab has not yet acted on it."""
    return view.annotations.get(POLICY) == ADOPT and not view.adopted


def is_handed_over(view: HpaView) -> bool:
    """Return whether a user has just handed the object to Trimtab, by setting or removing an annotation."""
    annotations = view.annotations
    return _awaits_adoption(view) or (
        POLICY not in annotations and (ORIGINAL in annotations or INSTALLATION in annotations)
    )


def reference_of(view: HpaView) -> tuple[str, str]:
    """Return the kind and name that a policy's `scaleTargetRef` uses for this object: an HPA's workload, or itself."""
    return (view.spec.target_kind, view.spec.target_name) if view.scaler == HPA else (view.scaler.kind, view.name)


def field_managers(view: HpaView, field: str) -> tuple[str, ...]:
    """Return the names of the field managers that own a field."""
    return tuple(dict.fromkeys(entry.manager for entry in view.managed_fields if field in entry.fields))


def owns(view: HpaView, field: str) -> bool:
    """Return whether Trimtab's last server-side apply still owns a field."""
    return any(entry.manager == MANAGER and entry.applies and field in entry.fields for entry in view.managed_fields)


def original_values(view: HpaView) -> Mapping[str, Any]:
    """Return the bounds and targets at adoption, from the annotation `trimtab/original`; empty if it is invalid."""
    try:
        original = json.loads(view.annotations.get(ORIGINAL) or "{}")
        low, high = original.get("minReplicas"), original.get("maxReplicas")
    except ValueError, AttributeError, RecursionError:
        return {}
    if not (isinstance(low, int) and isinstance(high, int) and 0 <= low <= high and high):
        return {}
    # Older versions did not read the target of requests, nor move it.
    targets = {target.name: target.percent for target in view.spec.targets if target.name == REQUESTS}
    targets |= {n: value for n, value in original.items() if n in {*RESOURCES, REQUESTS} and isinstance(value, int)}
    return dict(zip(FIELDS, (low, high, targets), strict=True))


def has_original_value(view: HpaView, field: str) -> bool:
    """Return whether `trimtab/original` still has the owner's choice for a field, as no other manager has set it."""
    return bool(original_values(view)) and (owns(view, field) or not field_managers(view, field))


def owners_minimum(view: HpaView) -> int:
    """Return the minReplicas that the object's owner last chose, whatever Trimtab has raised it to."""
    if has_original_value(view, "minReplicas"):
        return int(original_values(view)["minReplicas"])
    return view.spec.min_replicas


def max_without_gpu_pool(view: HpaView) -> int | None:
    """Return the maxReplicas that replaces a GPU pool's grant; None if the object is not marked as having one."""
    text = view.annotations.get(OWN_MAX, "")
    return int(text) if re.fullmatch(r"[1-9][0-9]{0,8}", text) else None


def field_values(spec: HpaSpec) -> Mapping[str, Any]:
    """Return a spec's minReplicas, maxReplicas and metric targets, by field name."""
    targets = {target.name: target.percent for target in spec.targets}
    return dict(zip(FIELDS, (spec.min_replicas, spec.max_replicas, targets), strict=True))


def blocking_owner(view: HpaView, fields: Sequence[str]) -> FieldOwner | None:
    """Return the manager whose value of one of these fields Trimtab must respect, or None if it may move them all.

    kubectl and Helm yield to the first adoption, and when they only re-apply the original manifest. Any other manager
    is assumed to keep reverting, until a user sets `trimtab/policy=adopt`. A tool whose manifest declares that
    annotation hands the object over with every deployment. In a GPU pool, every tool yields when it only re-applies the
    original, because its maximum would take the other models' GPUs.
    """
    if _awaits_adoption(view):
        return None
    yielding = {MANAGER, *(KEDA_MANAGERS if view.scaler == SCALED_OBJECT else ())}
    if view.annotations.get(POLICY) == ADOPT:
        yielding |= declaring_managers(view, POLICY)
    current, original = field_values(view.spec), original_values(view)
    is_pooled = OWN_MAX in view.annotations
    for field in fields:
        if owns(view, field):  # alone, or together with a manager that agrees
            continue
        for manager in field_managers(view, field):
            by_hand = is_run_by_hand(manager)
            may_reapply = manager in _MANIFEST_TOOLS or (is_pooled and manager not in INTERACTIVE_MANAGERS)
            is_reapplied = may_reapply and current[field] == original.get(field)
            if manager not in yielding and not is_reapplied and not (by_hand and not view.adopted):
                since = max(entry.since for entry in view.managed_fields if entry.manager == manager) or "some time"
                return FieldOwner(manager, view.scaler.names[field], since, by_hand=by_hand)
    return None


def is_run_by_hand(manager: str) -> bool:
    """Return whether a field manager is a tool that a person runs, rather than a controller that reverts changes."""
    return manager.startswith("kubectl") or manager in {*_MANIFEST_TOOLS, *INTERACTIVE_MANAGERS}


def _managed_fields(live: RawAutoscaler, scaler: ScalerKind) -> tuple[ManagedFieldsEntry, ...]:
    """Return the object's managedFields entries, each reduced to the fields that Trimtab cares about."""
    names = {**scaler.names, TARGET_REF: TARGET_REF}
    behavior_path = tuple(f"f:{key}" for key in BEHAVIOR_PATHS.get(scaler.kind, ()))
    entries = []
    for entry in live.metadata.managedFields or ():
        owned = (entry.fieldsV1 or {}).get("f:spec") or {}
        fields = frozenset(field for field, name in names.items() if f"f:{name}" in owned)
        if behavior := value_at(owned, behavior_path):
            fields |= {field for field, path in _BEHAVIOR_FIELDS.items() if value_at(behavior, path) is not None}
        owned_annotations = ((entry.fieldsV1 or {}).get("f:metadata") or {}).get("f:annotations")
        keys = owned_annotations if isinstance(owned_annotations, dict) else {}
        annotations = frozenset(name for name in (POLICY, PAUSED) if f"f:{name}" in keys)
        applies = entry.operation == "Apply"
        entries.append(ManagedFieldsEntry(entry.manager, applies, entry.time or "", fields, annotations))
    return tuple(entries)


def _foreign_owner(live: RawAutoscaler, part: object) -> str | None:
    """Describe the controller that owns the object, so that Trimtab must leave it alone; None if there is none.

    `part` is set if the object scales only a part of its workload.
    """
    labels, target = live.metadata.labels or {}, live.spec.scaleTargetRef
    for owner in live.metadata.ownerReferences or ():
        if owner.controller or owner.kind in _FOREIGN_KINDS:
            scaler = KINDS.get(owner.kind)
            if scaler is not None and owner.apiVersion in {"", scaler.api}:
                return describe_parent_scaler(scaler, owner.name)
            return describe_foreign_owner(owner.kind, owner.name)
    if live.kind == HPA.kind and "scaledobject.keda.sh/name" in labels:
        return describe_parent_scaler(SCALED_OBJECT, labels["scaledobject.keda.sh/name"])
    if part:
        return f"a part of {target.kind} {target.name}, and a policy steers whole workloads"
    return "KEDA" if labels.get(MANAGED_BY) == "keda-operator" else None


def describe_foreign_owner(kind: str, name: str) -> str:
    """Name an owning object of another controller, with advice if there is any for its kind."""
    return f"{kind} {name}{_INSTEAD.get(kind, '')}"


def describe_parent_scaler(scaler: ScalerKind, name: str) -> str:
    """Name the ScaledObject or PodAutoscaler that generates an HPA, and say how a policy should refer to it."""
    return (
        f"{scaler.by} {scaler.word} {name} (to steer that, write scaleTargetRef: {{kind: {scaler.kind}, name: {name}}})"
    )


def _pause_value(annotations: Mapping[str, str]) -> str | None:
    """Join the names of the active KEDA pause annotations and the value of `trimtab/paused`; None without any."""
    off = {"false", "f", "0"}  # as Go reads them; `paused-replicas` pauses with any value
    pauses = sorted(
        name
        for name, value in annotations.items()
        if name.startswith(KEDA_PAUSED) and (name.endswith("-replicas") or value.lower() not in off)
    )
    if PAUSED in annotations:
        pauses.append(annotations[PAUSED])
    return PAUSE_SEPARATOR.join(pauses) if pauses else None


def _movable_targets(metrics: Sequence[Raw], *, is_created: bool) -> tuple[ResourceTarget, ...]:
    """Return the first target of each name among the metrics. In a user's HPA, a target in cores is never moved."""
    targets = dict[str, ResourceTarget]()
    for target in map(movable_target, metrics):
        if target is not None and (is_created or target != CORES_PLACEHOLDER):
            targets.setdefault(target.name, target)
    return tuple(targets.values())


def _cpu_percent(metrics: Sequence[Metric], conditions: Sequence[Condition]) -> int | None:
    """Return the CPU utilisation in the HPA's status, or None if it is absent or its metrics are failing."""
    if not any(c.type == "ScalingActive" and c.true for c in conditions):
        return None
    used = (m.resource.current for m in metrics if m.resource is not None and m.resource.name == "cpu")
    return next((current.averageUtilization for current in used if current is not None), None)


def _condition(raw: RawCondition) -> Condition:
    """Convert a raw status condition. One with the status Unknown gets an empty type, so that nothing matches it."""
    known = raw.status in {"True", "False"}
    return Condition(raw.type if known else "", raw.status == "True", raw.reason or "", raw.message or "")
