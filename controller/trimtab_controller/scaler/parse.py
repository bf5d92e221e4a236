"""An object of the API server -> HpaView: what it says, and whose it is. Observing and acting both read by this, so they cannot disagree."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from trimtab_controller.errors import Rejected
from trimtab_controller.model.snapshot import (
    Condition,
    FieldOwner,
    HpaSpec,
    HpaView,
    ManagedFieldsEntry,
    ResourceTarget,
    ScalerKind,
)
from trimtab_controller.model.state import read_only
from trimtab_controller.scaler.api_types import SYSTEM, Metric, Raw, Said, Scaled, listed, parsed
from trimtab_controller.scaler.kinds import BOUNDS, FIELDS, HPA, KINDS, SCALED_OBJECT
from trimtab_controller.scaler.triggers import REQUESTS, RESOURCES, target_of

MANAGER = "trimtab"
POLICY = "trimtab/policy"
ORIGINAL = "trimtab/original"
INSTALLATION = "trimtab/installation"
"""Which installation steers it: two of them may have policies of the same name, and neither knows the other's."""
PAUSED = "trimtab/paused"
KEDA_PAUSED = "autoscaling.keda.sh/paused"
"""And `paused-replicas`, `paused-scale-in`, `paused-scale-out`: KEDA would not carry out each move of a bound."""
ASLEEP = "trimtab/asleep"
"""Since when the workload of an HPA is at 0 replicas because nobody used it; without this mark, a person has put it there."""
ADOPT = "adopt"
"""What a person writes into `trimtab/policy` to hand over an HPA whose fields another program holds."""
MANAGED_BY = "app.kubernetes.io/managed-by"
STATUS = ("current_replicas", "desired_replicas", "limited_by_max", "conditions", "cpu_percent")
"""What an HPA tells, and the object that it is made from may not."""

_FOREIGN_KINDS = (*KINDS, "PodAutoscaler", "VariantAutoscaling")
"""Kinds whose controllers write the HPAs that they own, whatever their owner reference says of `controller`."""
_INSTEAD = {
    "InferenceService": " (set minReplicas and maxReplicas there; or annotate it with serving.kserve.io/autoscalerClass=external, "
    "and give its Deployment an HPA of another name: docs/hpa.md)"
}
"""What to do where another controller keeps the bounds."""
_MANIFEST_TOOLS = ("kubectl-client-side-apply", "kubectl", "helm", "before-first-apply")
"""They apply a whole manifest, so a value that they set need not be one that a person has just chosen."""
_KEDA_MANAGERS = ("keda", "keda-operator")
"""KEDA adds its finalizer with a PUT that normalizes `triggers`, and so comes to own them. It never sets a value there."""
TARGET_REF = "scaleTargetRef"


def read(raw: Raw) -> HpaView:
    """The view of one raw object, whichever policy steers it.

    Raises:
        Rejected: it is not as the API describes it.
    """
    live = parsed(Scaled, raw)
    scaler, metadata, spec = KINDS.get(live.kind, HPA), live.metadata, live.spec
    marks, hands = metadata.annotations or {}, _hands(live, scaler)
    metrics = tuple(raw["spec"].get(scaler.metrics) or ())
    low = scaler.least if spec.minReplicas is None else spec.minReplicas
    high = scaler.most if spec.maxReplicas is None else spec.maxReplicas
    if low > high or live.kind != scaler.kind:
        raise Rejected(
            SYSTEM, f"{live.kind} {metadata.name} has a minReplicas above its maxReplicas, or is no {scaler.word}"
        )
    mark, status = marks.get(POLICY, ADOPT), live.status
    conditions = tuple(map(_condition, (status and status.conditions) or ()))
    modifiers = spec.advanced and spec.advanced.scalingModifiers
    view = HpaView(
        HpaSpec(
            spec.scaleTargetRef.kind or "Deployment",
            spec.scaleTargetRef.name,
            low,
            high,
            _targets(metrics),
            spec.scaleTargetRef.apiVersion or "apps/v1",
        ),
        name=metadata.name,
        namespace=metadata.namespace,
        scaler=scaler,
        metrics=metrics,
        behavior=_behavior(raw["spec"]),
        adopted=mark != ADOPT and any(hand.manager == MANAGER and hand.applies for hand in hands),
        created=(metadata.labels or {}).get(MANAGED_BY) == MANAGER,
        foreign_owner=_foreign_owner(live, raw["spec"].get(scaler.part)),
        paused=_paused(marks),
        annotations=read_only(marks),
        uid=metadata.uid,
        resource_version=metadata.resourceVersion,
        conditions=conditions,
        hands=hands,
        deleted=metadata.deletionTimestamp is not None,
        has_scaling_modifiers=bool(modifiers and modifiers.formula),
    )
    least = None if spec.idleReplicaCount is None else spec.idleReplicaCount + 1  # or KEDA refuses
    if originals(view).get("minReplicas", low) == 0:  # load may have raised it since
        least = 0
    view = with_moved(replace(view, least=least), FIELDS if scaler.shares else BOUNDS)
    if status is None:
        return view
    return replace(
        view,
        made=status.hpaName or scaler.makes.format(name=metadata.name),
        current_replicas=status.currentReplicas,
        desired_replicas=status.desiredReplicas,
        limited_by_max=any(
            (c.type, c.true, c.reason) == ("ScalingLimited", True, "TooManyReplicas") for c in conditions
        ),
        cpu_percent=_cpu_percent(status.currentMetrics or (), conditions),
    )


def _behavior(spec: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """A ScaledObject gives it for the HPA that KEDA makes."""
    of_keda = (spec.get("advanced") or {}).get("horizontalPodAutoscalerConfig") or {}
    behavior: Mapping[str, Any] | None = spec.get("behavior") or of_keda.get("behavior")
    return behavior


def read_all(raw: Raw, scaler: ScalerKind) -> list[HpaView | None]:
    """All of a list, with None in place of what cannot be read.

    Raises:
        Rejected: it is no list of that kind.
    """
    return listed(raw, scaler.kind, read)


def with_moved(view: HpaView, moved: tuple[str, ...]) -> HpaView:
    """Return the view of a policy that moves only these fields. Who holds the other fields is then irrelevant."""
    blocking = moved if view.scaler.shares else tuple(field for field in moved if field in BOUNDS)
    return replace(view, moved=moved, holder=holder_of(view, blocking))


def with_status(view: HpaView, made: HpaView | None) -> HpaView:
    """An object with the status of the HPA that was made from it, which says what runs; without one, with its own numbers."""
    made = made or HpaView(view.spec, current_replicas=view.current_replicas, desired_replicas=view.desired_replicas)
    return replace(view, **{name: getattr(made, name) for name in STATUS})


def find(items: Sequence[HpaView], policy: str, target: tuple[str, str], name: str) -> HpaView | None:
    """What scales the target of the policy of this key, by kind and name; else the one that has the `name` which a new one would get."""
    scale = [item for item in items if reference_of(item) == target]
    # Of several, the one that this policy steers; the others are then named as what stands in its way.
    scaler = min(
        scale or [item for item in items if item.name == name],
        key=lambda item: item.annotations.get(POLICY) != policy,
        default=None,
    )
    if scaler is None:
        return None
    other = next((item for item in scale if item is not scaler), None)
    scaler = steered_by(scaler, policy)
    if other is None or scaler.foreign_owner is not None:
        return scaler
    owner = f" ({other.foreign_owner})" if other.foreign_owner else ""
    return replace(scaler, foreign_owner=f"HPA {other.name} on the same target{owner}")


def steered_by(view: HpaView, policy: str) -> HpaView:
    """The same in the eyes of the policy of this key, to which another policy of ours is a stranger too."""
    mark = view.annotations.get(POLICY, ADOPT)
    other = None if mark in {policy, ADOPT} else f"Trimtab policy {mark}"
    return replace(view, foreign_owner=view.foreign_owner or other)


def handed_over(view: HpaView) -> bool:
    """Whether a person has just said with `trimtab/policy` that Trimtab may have it; a replaced object has none of our marks."""
    marks = view.annotations
    return marks.get(POLICY) == ADOPT or (POLICY not in marks and (ORIGINAL in marks or INSTALLATION in marks))


def reference_of(view: HpaView) -> tuple[str, str]:
    """The kind and name by which a policy's `scaleTargetRef` means this object: its own, or those of what an HPA scales."""
    return (view.spec.target_kind, view.spec.target_name) if view.scaler == HPA else (view.scaler.kind, view.name)


def holders(view: HpaView, field: str) -> tuple[str, ...]:
    """The managers that own one of the `FIELDS`."""
    return tuple(dict.fromkeys(hand.manager for hand in view.hands if field in hand.fields))


def owns(view: HpaView, field: str) -> bool:
    """Whether our last apply still owns one of the `FIELDS`."""
    return any(hand.manager == MANAGER and hand.applies and field in hand.fields for hand in view.hands)


def originals(view: HpaView) -> Mapping[str, Any]:
    """The value that `trimtab/original` gives each field; empty when it gives no sound bounds, as a person may have edited it."""
    try:
        original = json.loads(view.annotations.get(ORIGINAL) or "{}")
        low, high = original.get("minReplicas"), original.get("maxReplicas")
    except (ValueError, AttributeError, RecursionError):
        return {}
    if not (isinstance(low, int) and isinstance(high, int) and 0 <= low <= high and high):
        return {}
    # Older versions did not read the target of requests, nor move it.
    targets = {target.name: target.percent for target in view.spec.targets if target.name == REQUESTS}
    targets |= {n: value for n, value in original.items() if n in {*RESOURCES, REQUESTS} and isinstance(value, int)}
    return dict(zip(FIELDS, (low, high, targets), strict=True))


def values(spec: HpaSpec) -> Mapping[str, Any]:
    """What stands in each of the `FIELDS`."""
    targets = {target.name: target.percent for target in spec.targets}
    return dict(zip(FIELDS, (spec.min_replicas, spec.max_replicas, targets), strict=True))


def holder_of(view: HpaView, fields: Sequence[str]) -> FieldOwner | None:
    """The manager whose value of one of these `FIELDS` must stay; None when Trimtab may move them all.

    A person's tool gives way to the first adoption, and whenever it has only applied the manifest that the HPA was adopted with
    once more. Any other program is taken to put its values back for ever, until a person says `trimtab/policy=adopt`.
    """
    if view.annotations.get(POLICY) == ADOPT:
        return None
    stands, original = values(view.spec), originals(view)
    for field in fields:
        if owns(view, field):  # alone, or together with a manager that agrees
            continue
        for manager in holders(view, field):
            by_hand = manager.startswith("kubectl") or manager in _MANIFEST_TOOLS
            again = manager in _MANIFEST_TOOLS and stands[field] == original.get(field)
            is_rival = manager != MANAGER and not (view.scaler == SCALED_OBJECT and manager in _KEDA_MANAGERS)
            if is_rival and not (by_hand and (again or not view.adopted)):
                since = max(hand.since for hand in view.hands if hand.manager == manager) or "some time"
                return FieldOwner(manager, view.scaler.names[field], since, by_hand=by_hand)
    return None


def _hands(live: Scaled, scaler: ScalerKind) -> tuple[ManagedFieldsEntry, ...]:
    names = {**scaler.names, TARGET_REF: TARGET_REF}
    hands = []
    for entry in live.metadata.managedFields or ():
        owned = (entry.fieldsV1 or {}).get("f:spec") or {}
        fields = frozenset(field for field, name in names.items() if f"f:{name}" in owned)
        hands.append(ManagedFieldsEntry(entry.manager, entry.operation == "Apply", entry.time or "", fields))
    return tuple(hands)


def _foreign_owner(live: Scaled, part: object) -> str | None:
    """Who steers it instead of any policy of ours, in words; `part`: of its workload, where it is narrowed to one."""
    labels, target = live.metadata.labels or {}, live.spec.scaleTargetRef
    for owner in live.metadata.ownerReferences or ():
        if owner.controller or owner.kind in _FOREIGN_KINDS:
            scaler = KINDS.get(owner.kind)
            if scaler is not None and owner.apiVersion in {"", scaler.api}:
                return instead(scaler, owner.name)
            return stranger(owner.kind, owner.name)
    if live.kind == HPA.kind and "scaledobject.keda.sh/name" in labels:
        return instead(SCALED_OBJECT, labels["scaledobject.keda.sh/name"])
    if part:
        return f"a part of {target.kind} {target.name}, and a policy steers whole workloads"
    return "KEDA" if labels.get(MANAGED_BY) == "keda-operator" else None


def stranger(kind: str, name: str) -> str:
    """Another controller's object that keeps the bounds, and what to do about it."""
    return f"{kind} {name}{_INSTEAD.get(kind, '')}"


def instead(scaler: ScalerKind, name: str) -> str:
    """The object whose bounds count, and what a policy has to name."""
    return (
        f"{scaler.by} {scaler.word} {name} (to steer that, write scaleTargetRef: {{kind: {scaler.kind}, name: {name}}})"
    )


def _paused(marks: Mapping[str, str]) -> str | None:
    """The value of `trimtab/paused`, or the name of the annotation by which KEDA is paused; None when neither is there."""
    off = {"false", "f", "0"}  # as Go reads them; `paused-replicas` pauses with any value
    by_keda = (
        n for n, v in marks.items() if n.startswith(KEDA_PAUSED) and (n.endswith("-replicas") or v.lower() not in off)
    )
    return next(by_keda, marks.get(PAUSED))


def _targets(metrics: Sequence[Raw]) -> tuple[ResourceTarget, ...]:
    """The first of each name."""
    targets = dict[str, ResourceTarget]()
    for target in map(target_of, metrics):
        if target is not None:
            targets.setdefault(target.name, target)
    return tuple(targets.values())


def _cpu_percent(metrics: Sequence[Metric], conditions: Sequence[Condition]) -> int | None:
    """The HPA's own figure; what it keeps showing after its metrics have failed is none."""
    if not any(c.type == "ScalingActive" and c.true for c in conditions):
        return None
    used = (m.resource.current for m in metrics if m.resource is not None and m.resource.name == "cpu")
    return next((current.averageUtilization for current in used if current is not None), None)


def _condition(said: Said) -> Condition:
    """A status that is neither True nor False is unknown, and nothing is concluded from it."""
    known = said.status in {"True", "False"}
    return Condition(said.type if known else "", said.status == "True", said.reason or "", said.message or "")
