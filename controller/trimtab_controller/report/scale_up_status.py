"""Whether replicas are being added while the SLO is violated, and why not if they are not.

The reasons are the plan's holds on the autoscaler, so a new reason code needs no change here. Only what a plan cannot
know, such as the mode, or has no hold for, is described in this module.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Literal, TypedDict

from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.policy.schema import Mode, Spec
from trimtab_controller.decide.replicas.plan.guards import MAX, MIN
from trimtab_controller.decide.replicas.plan.scale_to_zero import REPLICAS
from trimtab_controller.model.plan import Actuator, Change, Hold
from trimtab_controller.model.reason import WAITING, Code, Reason
from trimtab_controller.model.snapshot import known
from trimtab_controller.model.tick import PolicyTick
from trimtab_controller.report.dashboard_data import ready_servers, service_status, shorten_backlog_error

UNRELATED_TO_SCALE_UP = WAITING | {
    Code.SurplusReplicas,
    Code.ScaleDownBehavior,
    Code.RecurringPeaks,
    Code.FastRises,
    Code.ScalesOnLowPriority,
    Code.CpuTargetPreventsBatches,
    Code.IdleReplicaCount,
    Code.CannotSleep,
    Code.KeptByTrigger,
    Code.SleepPostponed,
}
"""Holds that keep replicas or give advice. They are left out, unless they blocked a proposed increase."""


class ScaleUpStatus(TypedDict):
    """What happens to the replicas of a service that violates its SLO.

    Args:
        state: `adding` if this tick starts replicas, `waiting` while requested ones are not ready, and else `held`.
        reasons: at least one sentence, the most important first.
    """

    state: Literal["adding", "waiting", "held"]
    reasons: list[str]


def scale_up_status(spec: Spec, tick: PolicyTick) -> ScaleUpStatus | None:
    """Return whether replicas are being added, and why not; None unless the SLO is violated."""
    if service_status(tick)[0] != "over":
        return None
    if spec.scaling is None:
        return ScaleUpStatus(state="held", reasons=[str(Code.NoScaling())])
    increases = [f"{change.field} to {change.after}" for change in tick.plan.changes if _starts_replicas(change, tick)]
    if increases and tick.applied:
        return ScaleUpStatus(state="adding", reasons=[f"raised {' and '.join(increases)}"])

    reasons = [*_why_not_applied(spec, tick, increases), *_blocking_reasons(spec.scaling, tick)]
    if unready := _describe_unready_replicas(tick):
        return ScaleUpStatus(state="waiting", reasons=[unready, *reasons])
    return ScaleUpStatus(state="held", reasons=reasons or [_why_none_were_proposed(tick)])


def _starts_replicas(change: Change, tick: PolicyTick) -> bool:
    """Return whether a change adds replicas. Raising a bound that is not binding adds none."""
    scale = known(tick.service.scale)
    if scale is None or not isinstance(change.after, int) or change.after <= scale.spec_replicas:
        return False
    if isinstance(change.before, int) and change.after <= change.before:
        return False
    if change.field == MAX:
        hpa = known(tick.service.hpa)
        return hpa is not None and hpa.limited_by_max
    return change.field in {MIN, REPLICAS}


def _describe_unready_replicas(tick: PolicyTick) -> str | None:
    """Say how many of the replicas that the workload or its autoscaler asks for are not ready; None if all are."""
    service = tick.service
    scale = known(service.scale)
    ready = ready_servers(service) if service.ready_pods is None else service.ready_pods
    if scale is None or ready is None:
        return None
    requested = scale.spec_replicas
    hpa = known(service.hpa)
    if hpa is not None and requested > 0:  # an HPA leaves a workload at zero alone
        requested = max(requested, hpa.spec.min_replicas, hpa.desired_replicas or 0)
    if ready >= requested:
        return None
    return f"{ready} of {requested} ready" + ("" if scale.unschedulable is None else f"; {scale.unschedulable}")


def _why_not_applied(spec: Spec, tick: PolicyTick, increases: list[str]) -> Iterator[str]:
    """Yield why the plan was not applied, with the increases that it has."""
    if spec.mode is Mode.OBSERVE:
        yield "the policy has mode: observe"
    elif not tick.applied:
        yield "this controller writes nothing, because it is a dry run or a standby"
    if increases:
        yield f"it would raise {' and '.join(increases)}"


def _blocking_reasons(scaling: Scaling, tick: PolicyTick) -> list[str]:
    """Describe what blocks an increase, once for each reason code and without the reasons that support it."""
    reasons: dict[Code, Reason] = {}
    for hold in tick.plan.holds:
        if _blocks_scale_up(hold, tick):
            reasons.setdefault(hold.reason.code, hold.reason)
    if tick.plan.overload is not None:
        overload = tick.plan.overload.reason
        limit = overload.more[-1] if overload.more else overload  # the pressure comes first
        reasons.setdefault(limit.code, limit)
    sentences = {code: str(replace(reason, more=())) for code, reason in reasons.items()}
    if at_own_maximum := _describe_adopted_maximum(scaling, tick):
        sentences.pop(Code.MinimumNotManaged, None)
        sentences[Code.AtMaxReplicas] = at_own_maximum
    return [shorten_backlog_error(sentence, tick.service) for sentence in sentences.values()]


def _blocks_scale_up(hold: Hold, tick: PolicyTick) -> bool:
    """Return whether a hold may explain why nothing is added, unlike one on a metric target or on a decrease."""
    if hold.actuator is not Actuator.HPA or hold.field.endswith(" target"):
        return False
    hpa = known(tick.service.hpa)
    bounds = {} if hpa is None else {MIN: hpa.spec.min_replicas, MAX: hpa.spec.max_replicas}
    if scale := known(tick.service.scale):
        bounds[REPLICAS] = scale.spec_replicas
    current = bounds.get(hold.field)
    if current is not None and hold.asked is not None and hold.asked != current:
        return hold.asked > current
    return hold.reason.code not in UNRELATED_TO_SCALE_UP


def _describe_adopted_maximum(scaling: Scaling, tick: PolicyTick) -> str | None:
    """Say so if an adopted autoscaler has reached a maximum that is its own, and not the policy's."""
    hpa = known(tick.service.hpa)
    scale = known(tick.service.scale)
    if hpa is None or scale is None or hpa.created or "maxReplicas" in scaling.model_fields_set:
        return None
    is_reached = scale.spec_replicas >= hpa.spec.max_replicas
    return f"already at {hpa.spec.max_replicas}, the {scaling.scaler.word}'s maximum" if is_reached else None


def _why_none_were_proposed(tick: PolicyTick) -> str:
    """Explain a plan that neither adds replicas nor was kept from it."""
    level = tick.plan.level
    if level is not None and level.failing is not None and level.slow is None and level.shedding is None:
        return "errors alone add no replicas"
    if level is not None and level.missing:
        return str(Code.MissingData(what="; ".join(level.missing)))
    scale = known(tick.service.scale)
    demand = tick.plan.demand
    if demand is not None and scale is not None and demand.replicas <= scale.spec_replicas:
        return f"the estimated demand needs no more than the {scale.spec_replicas} that run: {demand}"
    return "no scaling rule asks for more replicas than run now"
