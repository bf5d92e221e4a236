"""What keeps an HPA from being touched at all."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.sample import Absent, Signal
from trimtab_controller.model.snapshot import HpaView, Known, NotAsked, Unknown
from trimtab_controller.policy.schema import Scaling
from trimtab_controller.scaler.advice import annotate_command
from trimtab_controller.scaler.kinds import HPA
from trimtab_controller.scaler.parse import ADOPT, MANAGER, ORIGINAL, POLICY, originals, values
from trimtab_controller.scaler.patch import show
from trimtab_controller.scaler.write_checks import AMBIGUOUS, message, objection

OF_PODS = frozenset({Signal.CPU, Signal.MEMORY})
"""May come from the kubelet, which knows every pod: they prove nothing of the policy's selector."""
OFF = "ScalingDisabled"
"""The reason for which `ScalingActive` is false while a workload is at 0 replicas."""


def sampled(view: ServiceView) -> bool:
    """Whether the policy's selector has found fresh samples."""
    defined = {signal for i in view.service.instances for signal in i.signals}
    telling = defined - OF_PODS or defined
    return any(m.seen is not None and not telling.isdisjoint(m.facts.fresh) for m in view.fleet)


def to_remember(view: ServiceView) -> str | None:
    """The mark of the HPA that stands; None when there is nothing new to remember, or Redis does not answer."""
    if view.scale is None or view.hpa is None or not isinstance(view.service.published, Known):
        return None
    mark = f"{view.hpa.name} {view.scale.uid}"  # another workload gets another HPA
    if view.hpa.adopted:
        mark += f" {view.hpa.uid} {view.hpa.annotations.get(ORIGINAL, '').replace(' ', '')}"
    return None if _remembered(view) == mark or _made_anew(view) else mark


def obstacle(rules: Scaling, view: ServiceView, *, sampled: bool) -> Reason | None:
    """The first thing that forbids touching the HPA. `sampled`: whether a fresh sample of the service was ever seen."""
    return next(_obstacles(rules, view, sampled=sampled), None)


def is_only_held_by_manager(rules: Scaling, view: ServiceView, *, sampled: bool) -> bool:
    """Return whether another manager's value is the only obstacle, so that a bound below the need may still be raised."""
    if view.hpa is None:
        return False
    unheld = replace(view, hpa=replace(view.hpa, holder=None))
    return all(why.code is Code.Refused for why in _obstacles(rules, unheld, sampled=sampled))


def cannot_scale(hpa: HpaView | None) -> Reason | None:
    """Why the HPA would not bring replicas back if they were needed, so that nothing may be lowered; None when it would."""
    for c in () if hpa is None else hpa.conditions:
        if not c.true and c.type in {"ScalingActive", "AbleToScale"} and c.reason not in {OFF, AMBIGUOUS}:
            what = "cannot read its metrics" if c.type == "ScalingActive" else "cannot scale"
            return Code.HpaNotScaling(what=what, message=message(c))
    return None


def schedule_override(rules: Scaling, hpa: HpaView | None) -> Reason | None:
    """Return why the policy's schedules cannot guarantee their replicas; None if they can, or if there are none."""
    has_idle_replica_count = hpa is not None and bool(hpa.least)
    return Code.IdleReplicaCount() if rules.schedules and has_idle_replica_count else None


def at_its_max(hpa: HpaView, namespace: str) -> Reason | None:
    """That the HPA's own metrics ask for more than its maxReplicas; None when they do not."""
    limited = any((c.type, c.reason, c.true) == ("ScalingLimited", "TooManyReplicas", True) for c in hpa.conditions)
    return Code.TooManyReplicas(replicas=hpa.spec.max_replicas, namespace=namespace) if limited else None


def _obstacles(rules: Scaling, view: ServiceView, *, sampled: bool) -> Iterator[Reason]:
    hpa, scale, service = view.hpa, view.scale, view.service
    target = _target(rules, hpa)
    for what, reading in ((rules.scaler.word, service.hpa), (target, service.scale)):
        if isinstance(reading, Unknown | NotAsked):
            yield Code.NotKnown(what=what, why=reading.reason if isinstance(reading, Unknown) else "it was not read")
    if hpa is not None:
        namespace = service.policy.partition("/")[0]
        why = objection(hpa, view.now, name=hpa.name, namespace=namespace, target=target)
        if why is not None:
            yield why
        if _made_anew(view):
            command = annotate_command(rules.scaler, hpa.name, namespace, f"{POLICY}={ADOPT}")
            word = f"it was deleted and made anew with {show(hpa.spec)}, and that stays"
            yield Code.Refused(message=f"not steered: {word}. To hand it over: {command}")
    if scale is None:
        yield Code.NoTarget(target=target)
    elif scale.spec_replicas == 0:
        wakes = hpa is not None and hpa.least is not None
        slept = f"at 0, and the {rules.scaler.word}'s own metric wakes it" if wakes else "switched off (0 replicas)"
        yield Code.AtZero(target=target, why=slept)
    elif hpa is None:
        yield from _of_creation(rules, view, scale.spec_replicas)
    if not sampled:
        yield Code.NeverSampled(why=_unsampled(view))


def _target(rules: Scaling, hpa: HpaView | None) -> str:
    """The workload, which a ScaledObject names itself."""
    if rules.scaler == HPA or hpa is None:
        return f"{rules.scaleTargetRef.kind} {rules.scaleTargetRef.name}"
    return f"{hpa.spec.target_kind} {hpa.spec.target_name}"


def _of_creation(rules: Scaling, view: ServiceView, replicas: int) -> Iterator[Reason]:
    if isinstance(view.service.published, Unknown):
        yield Code.NotKnown(what=f"whether {rules.scaleTargetRef.name} was deleted", why=view.service.published.reason)
    name, _, rest = _remembered(view).partition(" ")
    if name and view.scale is not None and rest.partition(" ")[0] == view.scale.uid:
        command = (
            f"kubectl autoscale {rules.scaleTargetRef.kind.lower()} {rules.scaleTargetRef.name} -n {view.service.policy.partition('/')[0]} "
            f"--name={name} --min={replicas} --max={max(replicas, rules.max.floor)} --field-manager={MANAGER}"
        )
        yield Code.LeftAlone(what=name, why=f"it was deleted. To have it back: {command}")
    if rules.cpu is None and rules.memory is None:
        yield Code.NotCreated(hpa=rules.scaleTargetRef.name)


def _remembered(view: ServiceView) -> str:
    return "" if view.published is None else view.published.hpa


def _made_anew(view: ServiceView) -> bool:
    """Whether a person has deleted the HPA that was steered, and made one with other values than the first had.

    One that has our mark, as from a backup, or was made by the command that `_of_creation` tells, is ours to steer.
    """
    hpa, (workload, uid, found) = view.hpa, (*_remembered(view).split(" ")[1:], "", "", "")[:3]
    if not uid or hpa is None or hpa.uid in {"", uid} or view.scale is None or view.scale.uid != workload:
        return False
    ours = hpa.adopted or POLICY in hpa.annotations or any(hand.manager == MANAGER for hand in hpa.hands)
    return not ours and values(hpa.spec) != originals(replace(hpa, annotations={ORIGINAL: found}))


def _unsampled(view: ServiceView) -> str:
    samples = [item for i in view.service.instances for item in i.signals.items()]
    absent = (sample.reason for signal, sample in samples if isinstance(sample, Absent) and signal not in OF_PODS)
    return view.service.metrics_problem or next(absent, "its samples are old, or no numbers")
