"""Limit a member's own plan to its grant: the bounds, their guard, a wake, and the number that KEDA reads."""

from dataclasses import replace

from trimtab_common.policy.scaling_section import Bound
from trimtab_common.policy.schema import Mode
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.decide.gpu_pools.member import Decision, Member
from trimtab_controller.decide.replicas.plan.guards import MAX, MIN
from trimtab_controller.decide.replicas.plan.scale_to_zero import REPLICAS
from trimtab_controller.model.gpu_pool import GpuAllocation, GpuShare
from trimtab_controller.model.plan import Actuator, BoundsGuard, Change, Hold, HpaWrite, Plan
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import known

POOL = "GPU pool"
"""The field of the holds that a pool adds."""


def apply_grant(member: Member, allocation: GpuAllocation) -> Plan:
    """Return a member's plan within its share of the pool."""
    decision = member.decision
    share = allocation.share_of(decision.policy.key)
    plan = replace(decision.plan, gpu_pool=allocation)
    reason = _change_reason(member, share, allocation.pool)
    decision = replace(decision, plan=plan)
    if decision.policy.spec.mode is not Mode.ENFORCE:  # nothing is written, and KEDA reads what it did before
        if decision.hpa is not None:
            maximum = decision.hpa.spec.max_replicas
            plan = _with_bounds(decision, Bound(0, maximum), maximum, reason)
    elif member.why_fixed is not None:
        plan = _keep_replicas(decision, member.claim.running, member.why_fixed, reason)
    elif decision.is_at_zero:
        plan = _apply_at_zero(decision, share.granted, member.claim.smallest, reason)
    else:
        maximum = share.granted
        if decision.hpa is not None and (decision.pause.lowering or allocation.gpus is None):
            maximum = max(maximum, decision.hpa.spec.max_replicas)
        plan = _with_bounds(decision, Bound(0, share.granted), maximum, reason)
        plan = _with_overload(_limit_desired(plan, share.granted), share)
    reasons = (allocation.problem, share.reason if _is_held(member, share) else None)
    holds = (Hold(POOL, why, share.wanted, Actuator.HPA) for why in reasons if why is not None)
    return replace(plan, holds=(*plan.holds, *holds))


def _change_reason(member: Member, share: GpuShare, pool: str) -> Reason:
    """Return why a member's bounds change. That it keeps its replicas does not explain a new grant."""
    grant = Code.GpuPoolGrant(pool=pool, replicas=share.granted)
    if share.reason is None or (share.reason.code is Code.GpuPoolKept and member.why_fixed is None):
        return grant
    return share.reason


def _keep_replicas(decision: Decision, replicas: int, why: Reason, reason: Reason) -> Plan:
    """Return the plan of a member that the pool cannot steer. It may not grow, so it does not shrink either."""
    plan, hpa = decision.plan, decision.hpa
    if plan.resize is not None:
        plan = replace(plan, resize=None, changes=tuple(change for change in plan.changes if change.field != REPLICAS))
    # Without a number of GPUs, a sleeping member could never be granted any, and would stay asleep.
    may_wake = decision.is_at_zero and why.code is Code.GpusPerReplicaUnknown
    if plan.desired_replicas and not may_wake and known(decision.service.scale) is not None:
        plan = replace(plan, desired_replicas=replicas)
    if not may_wake:
        plan = _without_wake(plan)
    if hpa is None:
        changes = tuple(change for change in plan.changes if change.actuator is not Actuator.HPA)
        return plan if plan.hpa is None else replace(plan, hpa=None, changes=changes)
    maximum = hpa.spec.max_replicas
    if plan.hpa is not None and plan.hpa.overrides_holder:  # another manager's lower bound would stop its pods
        maximum = max(maximum, min(plan.hpa.after.max_replicas, replicas))
    minimum = Bound(min(hpa.spec.min_replicas, replicas), min(max(replicas, hpa.spec.min_replicas), maximum))
    return _with_bounds(replace(decision, plan=plan), minimum, maximum, reason)


def _is_held(member: Member, share: GpuShare) -> bool:
    """Return whether a share's reason is worth a hold. Obstacles and missing data have holds of their own."""
    if member.decision.policy.spec.mode is not Mode.ENFORCE:
        return False
    is_size_unknown = member.why_fixed is not None and member.why_fixed.code is Code.GpusPerReplicaUnknown
    return share.granted < share.wanted or is_size_unknown or member.claim.needs_surge


def _apply_at_zero(decision: Decision, granted: int, smallest: int, reason: Reason) -> Plan:
    """Wake a workload only within its grant, and keep its bounds so low that waking takes no more than that."""
    plan, hpa, need = _limit_desired(decision.plan, granted), decision.hpa, decision.plan.need
    maximum = max(granted, smallest)
    is_blocked = need is not None and need.obstacle is not None and need.obstacle.code is not Code.AtZero
    is_blocked = is_blocked or (plan.gpu_pool is not None and plan.gpu_pool.gpus is None)
    is_asleep = decision.state.replicas.asleep is not None or (hpa is not None and hpa.has_scaled_to_zero)
    is_switched_off = hpa is not None and hpa.scaler == HPA and not is_asleep
    may_write = hpa is not None and hpa.adopted and not (is_blocked or is_switched_off or decision.pause.lowering)
    # A wake and new bounds cannot be written in one tick, and bounds that are too high have to go first.
    if not granted or (may_write and hpa is not None and hpa.spec.max_replicas > maximum):
        plan = _without_wake(plan)
    if plan.scale is not None and plan.scale.after > granted:
        changes = (replace(c, after=granted) if c.field == REPLICAS else c for c in plan.changes)
        plan = replace(plan, scale=replace(plan.scale, after=granted), changes=tuple(changes))
    if hpa is None:
        return plan
    if not may_write:
        maximum = hpa.spec.max_replicas
    highest_minimum = min(granted, maximum) if decision.is_woken_by_minimum else maximum
    return _with_bounds(replace(decision, plan=plan), Bound(0, highest_minimum), maximum, reason)


def _without_wake(plan: Plan) -> Plan:
    """Return the plan without a write that would start replicas."""
    if plan.scale is None or plan.scale.after <= plan.scale.before:
        return plan
    return replace(plan, scale=None, changes=tuple(change for change in plan.changes if change.field != REPLICAS))


def _limit_desired(plan: Plan, replicas: int) -> Plan:
    """Return the plan with at most this many desired replicas."""
    if plan.desired_replicas is None:
        return plan
    return replace(plan, desired_replicas=min(plan.desired_replicas, replicas))


def _with_overload(plan: Plan, share: GpuShare) -> Plan:
    """Tell clients to back off while the service is under pressure, and the pool denies it needed replicas."""
    pressure = None if plan.need is None else plan.need.overload
    if pressure is None or plan.overload is not None or share.granted >= share.needed:
        return plan
    if plan.publish is not None and plan.publish.asleep:
        return plan
    overload = replace(pressure, reason=pressure.reason.and_(share.reason))
    return replace(plan, overload=overload, publish=plan.publish and replace(plan.publish, overload=overload))


def _with_bounds(decision: Decision, minimum: Bound, maximum: int, reason: Reason) -> Plan:
    """Return the plan with this maxReplicas, and with its own minReplicas within the range `minimum`."""
    plan = decision.plan
    before = None if decision.hpa is None else decision.hpa.spec
    own = before if plan.hpa is None else plan.hpa.after
    if plan.guard is not None:
        plan = replace(plan, guard=_limit_guard(plan.guard, minimum.ceiling, maximum))
    if own is None or plan.scale is not None:  # the write of the replicas postpones that of the bounds
        return plan
    after = replace(own, min_replicas=min(max(own.min_replicas, minimum.floor), minimum.ceiling), max_replicas=maximum)
    changes = [change for change in plan.changes if change.field != MAX]
    if after.min_replicas != own.min_replicas:
        changes = [change for change in changes if change.field != MIN]
        if before is None or before.min_replicas != after.min_replicas:
            current = None if before is None else before.min_replicas
            changes.append(Change(MIN, current, after.min_replicas, reason, own.min_replicas, Actuator.HPA))
    if before is None or before.max_replicas != maximum:
        current = None if before is None else before.max_replicas
        changes.append(Change(MAX, current, maximum, reason, maximum, Actuator.HPA))
    changed = {change.field for change in changes}
    holds = tuple(hold for hold in plan.holds if hold.field not in changed & {MIN, MAX})
    of_hpa = (change for change in changes if change.actuator is Actuator.HPA and change.field != REPLICAS)
    reasons = dict.fromkeys(str(change.reason) for change in of_hpa)
    overrides_holder = plan.hpa is not None and plan.hpa.overrides_holder
    namespace = decision.policy.metadata.namespace
    write = HpaWrite(namespace, plan.hpa_name, before, after, "; ".join(reasons), overrides_holder)
    return replace(plan, hpa=write if reasons else None, changes=tuple(changes), holds=holds)


def _limit_guard(guard: BoundsGuard, highest_minimum: int, maximum: int) -> BoundsGuard:
    """Return a guard that never restores more than the grant."""
    return BoundsGuard(
        min_replicas=min(guard.min_replicas, highest_minimum),
        required_min=min(guard.required_min, highest_minimum),
        max_replicas=maximum,
        required_max=min(guard.required_max, maximum),
    )
