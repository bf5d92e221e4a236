"""The conditions under which an HPA must not be changed or created, and what its status conditions imply."""

from collections.abc import Iterator
from dataclasses import replace

from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.scaler_kinds import HPA
from trimtab_common.signals import Signal
from trimtab_controller.decide.replicas.measure.gateway_traffic import reports_own_rate
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents import replica_conflict
from trimtab_controller.hpa_documents.advice import annotate_command
from trimtab_controller.hpa_documents.ownership import is_minimum_edited
from trimtab_controller.hpa_documents.parse import (
    ADOPT,
    MANAGER,
    ORIGINAL,
    POLICY,
    blocking_owner,
    field_values,
    original_values,
)
from trimtab_controller.hpa_documents.patch import describe_spec
from trimtab_controller.hpa_documents.replica_conflict import RESETS_TO_REPORT, Resets
from trimtab_controller.hpa_documents.write_checks import AMBIGUOUS, describe_condition, ownership_objection
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.sample import Absent
from trimtab_controller.model.snapshot import HpaView, Known, NotAsked, ServiceSnapshot, Unknown, known

KUBELET_SIGNALS = frozenset({Signal.CPU, Signal.MEMORY})
"""Signals that the kubelet may report for any pod, so they do not prove that the policy's selector is right."""
SCALING_DISABLED = "ScalingDisabled"
"""The reason of the condition `ScalingActive=False` while a workload is at 0 replicas."""


def has_fresh_samples(view: ServiceView) -> bool:
    """Return whether the policy's selector matches at least one instance with fresh metrics, or behind a gateway.

    Workers without metrics need only a readable backlog.
    """
    if view.has_only_backlog:
        return isinstance(view.service.backlog, Known)
    if view.serving and known(view.service.traffic) is not None and not reports_own_rate(view):
        return True
    defined = {signal for i in view.service.instances for signal in i.signals}
    conclusive = defined - KUBELET_SIGNALS or defined
    return any(m.seen is not None and not conclusive.isdisjoint(m.facts.fresh) for m in view.fleet)


def hpa_fingerprint_to_store(view: ServiceView) -> str | None:
    """Return the HPA's fingerprint to store in Redis, which later reveals a deleted, recreated or overridden HPA.

    Returns None if it is already stored, or if Redis does not answer.
    """
    if view.scale is None or view.hpa is None or not isinstance(view.service.published, Known):
        return None
    fingerprint = f"{view.hpa.name} {view.scale.uid}"  # another workload gets another HPA
    if view.hpa.adopted:
        fingerprint += f" {view.hpa.uid} {view.hpa.annotations.get(ORIGINAL, '').replace(' ', '')}"
        if view.hpa.last_scaled:
            fingerprint += f" {_resets(view.service, view.hpa).encode()}"
    return None if _stored_fingerprint(view) == fingerprint or _was_recreated_by_user(view) else fingerprint


def first_obstacle(rules: Scaling, view: ServiceView, *, sampled: bool) -> Reason | None:
    """Return the first reason why the HPA must not be changed or created, or None if there is none.

    `sampled` says whether the service has ever had a fresh sample.
    """
    return next(_obstacles(rules, view, sampled=sampled), None)


def is_only_held_by_manager(rules: Scaling, view: ServiceView, *, sampled: bool) -> bool:
    """Return whether another manager's value is the only obstacle, so that a bound that is too low may be raised."""
    if view.hpa is None:
        return False
    unheld = replace(view, hpa=replace(view.hpa, holder=None))
    codes = {Code.Refused}
    # Between two deployments the autoscaler's count stands, so a raise still helps. An operator would undo it at once.
    scale = view.scale
    if scale and not scale.control.owner and not replica_conflict.is_overridden(view.hpa, scale.spec_replicas):
        codes.add(Code.ReplicasReset)
    return all(why.code in codes for why in _obstacles(rules, unheld, sampled=sampled))


def may_take_minimum(view: ServiceView, own_minimum: int) -> bool:
    """Return whether a held minimum may be raised. If the policy omits it, a deployment tool must hand it over.

    An HPA can be adopted without its minimum, so only an earlier raise shows that the minimum was handed over.
    """
    stated, hpa = view.policy.spec.scaling, view.hpa
    if stated is None or hpa is None or not stated.inherits_minimum or hpa.created or is_minimum_edited(hpa):
        return True
    return blocking_owner(hpa, ("minReplicas",)) is None or own_minimum > hpa.spec.min_replicas


def why_replicas_are_contested(rules: Scaling, service: ServiceSnapshot) -> Reason | None:
    """Return which other controller sets the workload's replicas against its autoscaler; None if none does."""
    hpa, scale = known(service.hpa), known(service.scale)
    if scale is None or not isinstance(service.hpa, Known):
        return None
    target = _workload_name(rules, hpa)
    if hpa is not None and _resets(service, hpa).count >= RESETS_TO_REPORT:
        return replica_conflict.describe(Code.ReplicasReset, scale.control, target)
    return replica_conflict.conflict(scale.control, hpa, scale.spec_replicas, target)


def replicas_warning(rules: Scaling, view: ServiceView) -> Reason | None:
    """Return a warning, for the first write, about a program that may set the workload's replicas again."""
    if view.scale is None:
        return None
    target = _workload_name(rules, view.hpa)
    return replica_conflict.suspicion(view.scale.control, view.hpa, view.scale.spec_replicas, target)


def why_hpa_cannot_scale(hpa: HpaView | None, *, needs_metrics: bool = True) -> Reason | None:
    """Return why the HPA could not scale up again, according to its conditions; None if it could."""
    required = {"ScalingActive", "AbleToScale"} if needs_metrics else {"AbleToScale"}
    for c in () if hpa is None else hpa.conditions:
        if not c.true and c.type in required and c.reason not in {SCALING_DISABLED, AMBIGUOUS}:
            what = "cannot read its metrics" if c.type == "ScalingActive" else "cannot scale"
            return Code.HpaNotScaling(what=what, message=describe_condition(c))
    return None


def schedule_override(rules: Scaling, hpa: HpaView | None) -> Reason | None:
    """Return why the policy's schedules cannot guarantee their replicas; None if they can, or if there are none."""
    has_idle_replica_count = hpa is not None and bool(hpa.idle_min_replicas)
    return Code.IdleReplicaCount() if rules.schedules and has_idle_replica_count else None


def why_hpa_is_capped(hpa: HpaView, namespace: str) -> Reason | None:
    """Return a reason if the HPA's own metrics ask for more than its maxReplicas; otherwise None."""
    limited = any((c.type, c.reason, c.true) == ("ScalingLimited", "TooManyReplicas", True) for c in hpa.conditions)
    return Code.TooManyReplicas(replicas=hpa.spec.max_replicas, namespace=namespace) if limited else None


def _obstacles(rules: Scaling, view: ServiceView, *, sampled: bool) -> Iterator[Reason]:
    """Yield every reason why the HPA must not be changed or created, the most fundamental first."""
    hpa, scale, service = view.hpa, view.scale, view.service
    target = _workload_name(rules, hpa)
    for what, reading in ((rules.scaler.word, service.hpa), (target, service.scale)):
        if isinstance(reading, Unknown | NotAsked):
            yield Code.NotKnown(what=what, why=reading.reason if isinstance(reading, Unknown) else "it was not read")
    if hpa is not None:
        namespace = service.policy.partition("/")[0]
        why = ownership_objection(hpa, view.now, name=hpa.name, namespace=namespace, target=target)
        if why is not None:
            yield why
        if _was_recreated_by_user(view):
            command = annotate_command(rules.scaler, hpa.name, namespace, f"{POLICY}={ADOPT}")
            cause = f"it was deleted and recreated with {describe_spec(hpa.spec)}, which Trimtab leaves unchanged"
            yield Code.Refused(message=f"not steered: {cause}. To hand it over: {command}")
    if scale is None:
        yield Code.NoTarget(target=target)
    elif scale.spec_replicas == 0:
        wakes = hpa is not None and hpa.wakes_its_workload
        slept = f"at 0, and the {rules.scaler.word}'s own metric wakes it" if wakes else "switched off (0 replicas)"
        yield Code.AtZero(target=target, why=slept)
    else:
        yield from _running_workload_obstacles(rules, view, scale.spec_replicas)
    if not sampled:
        yield Code.NeverSampled(why=_why_no_samples(view))


def _workload_name(rules: Scaling, hpa: HpaView | None) -> str:
    """Return the kind and name of the scaled workload, taken from the ScaledObject if the policy names one."""
    if rules.scaler == HPA or hpa is None:
        return f"{rules.scaleTargetRef.kind} {rules.scaleTargetRef.name}"
    return f"{hpa.spec.target_kind} {hpa.spec.target_name}"


def _running_workload_obstacles(rules: Scaling, view: ServiceView, replicas: int) -> Iterator[Reason]:
    """Yield the reasons not to scale a workload that has replicas."""
    if contested := why_replicas_are_contested(rules, view.service):
        yield contested
    if view.hpa is None:
        yield from _creation_obstacles(rules, view, replicas)


def _creation_obstacles(rules: Scaling, view: ServiceView, replicas: int) -> Iterator[Reason]:
    """Yield the reasons not to create a missing HPA: a user deleted it, or it would have no metric."""
    if isinstance(view.service.published, Unknown):
        yield Code.NotKnown(what=f"whether {rules.scaleTargetRef.name} was deleted", why=view.service.published.reason)
    name, _, rest = _stored_fingerprint(view).partition(" ")
    if name and view.scale is not None and rest.partition(" ")[0] == view.scale.uid:
        command = (
            f"kubectl autoscale {rules.scaleTargetRef.kind.lower()} {rules.scaleTargetRef.name} "
            f"-n {view.service.policy.partition('/')[0]} "
            f"--name={name} --min={replicas} --max={max(replicas, rules.max.floor)} --field-manager={MANAGER}"
        )
        yield Code.LeftAlone(what=name, why=f"it was deleted. To have it back: {command}")
    if rules.cpu is None and rules.memory is None:
        yield Code.NotCreated(hpa=rules.scaleTargetRef.name)


def _stored_fingerprint(view: ServiceView) -> str:
    """Return the HPA fingerprint that is stored in Redis; empty if there is none."""
    return "" if view.published is None else view.published.hpa


def _resets(service: ServiceSnapshot, hpa: HpaView) -> Resets:
    """Return the resets of the workload's replicas: those in the stored fingerprint, updated with this observation."""
    published = known(service.published)
    words = [] if published is None else published.hpa.split(" ")
    stored = Resets.decode(words[-1]) if hpa.uid in words[2:3] else Resets()
    return replica_conflict.count_resets(stored, hpa, service.at)


def _was_recreated_by_user(view: ServiceView) -> bool:
    """Return whether someone has deleted the managed HPA and created another with different values.

    One that carries Trimtab's annotations, as from a backup, or was created with Trimtab's field manager does not
    count.
    """
    hpa, (workload, uid, found) = view.hpa, (*_stored_fingerprint(view).split(" ")[1:], "", "", "")[:3]
    if not uid or hpa is None or hpa.uid in {"", uid} or view.scale is None or view.scale.uid != workload:
        return False
    ours = hpa.adopted or POLICY in hpa.annotations or any(entry.manager == MANAGER for entry in hpa.managed_fields)
    return not ours and field_values(hpa.spec) != original_values(replace(hpa, annotations={ORIGINAL: found}))


def _why_no_samples(view: ServiceView) -> str:
    """Explain why the service has no fresh sample."""
    if view.has_only_backlog:
        return "; ".join(view.level.missing)
    samples = [item for i in view.service.instances for item in i.signals.items()]
    absent = (
        sample.reason for signal, sample in samples if isinstance(sample, Absent) and signal not in KUBELET_SIGNALS
    )
    return view.service.metrics_problem or next(absent, "its samples are old, or no numbers")
