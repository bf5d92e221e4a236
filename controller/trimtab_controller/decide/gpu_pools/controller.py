"""Divide each GPU pool after its members have decided alone, and limit their plans to their grants."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from trimtab_common.policy.gpu_pool import GpuPool
from trimtab_controller.decide.gpu_pools.allocation import Grant, allocate
from trimtab_controller.decide.gpu_pools.apply_grant import POOL, apply_grant
from trimtab_controller.decide.gpu_pools.early_sleep import choose_sleepers
from trimtab_controller.decide.gpu_pools.lost_gpus import scheduled_claim, usable_gpus
from trimtab_controller.decide.gpu_pools.member import Decision, Member, build_member, last_known_usage
from trimtab_controller.decide.gpu_pools.shares import describe_allocation
from trimtab_controller.model.plan import Actuator, Hold
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import Unknown, known
from trimtab_controller.model.state import GpuPoolState, PolicyState


def share_gpu_pools(decisions: Sequence[Decision]) -> tuple[list[Decision], list[Exception]]:
    """Return the decisions in their order, each within its pool, and any exceptions. One holds only its own pool.

    Args:
        decisions: of all members of each pool. Those of other policies are returned unchanged.
    """
    by_pool: dict[str, list[Decision]] = defaultdict(list)
    pools: dict[str, GpuPool] = {}
    for decision in decisions:
        if (pool := decision.policy.gpu_pool) is not None:
            pools[pool.key] = pool
            by_pool[pool.key].append(decision)
    shared: dict[str, Decision] = {}
    bugs: list[Exception] = []
    for key, members in by_pool.items():
        try:
            results = _share_pool(pools[key], sorted(members, key=lambda member: member.policy.key))
        except Exception as bug:  # noqa: BLE001 - a bug in one pool must not stop other policies
            results = [_without_scaling(member, Code.Bug(error=repr(bug))) for member in members]
            bugs.append(bug)
        shared |= {result.policy.key: result for result in results}
    return [shared.get(decision.policy.key, decision) for decision in decisions], bugs


def _share_pool(pool: GpuPool, decisions: Sequence[Decision]) -> list[Decision]:
    """Return the decisions of one pool's members, limited to their grants."""
    members = [build_member(decision) for decision in decisions]
    gpus, other_gpus = _measure_pool(pool, members)
    problem = _find_problem(pool, gpus, members)
    usable = None
    sleepers: dict[int, str] = {}
    if gpus is None:
        grants = [_current_grant(member) for member in members]
    else:
        # A quota and the pods are read at different moments, so other users count in full only when seen twice.
        earlier = [decision.state.gpu_pool.other_gpus for decision in decisions if decision.state.gpu_pool]
        lasting_gpus = min([other_gpus, *earlier])
        claims = [member.effective_claim(may_lower=problem is None) for member in members]
        available = max(gpus - lasting_gpus, 0)
        if problem is None and (usable := usable_gpus(members, available)) is not None:
            available = usable
            claims = [scheduled_claim(member) for member in members]
            problem = Code.GpuPoolShrunk(pool=pool.key, usable=usable, gpus=gpus)
        grants = allocate(available, claims, other_gpus - lasting_gpus)
        sleepers = choose_sleepers(available, members, claims)
    allocation = describe_allocation(pool.key, gpus, other_gpus, problem, list(zip(members, grants, strict=True)))
    return [
        replace(
            member.decision,
            plan=apply_grant(member, allocation),
            state=_next_state(member.decision, other_gpus, usable, sleepers.get(index, "")),
        )
        for index, member in enumerate(members)
    ]


def _next_state(decision: Decision, other_gpus: int, usable: int | None, wanted_by: str) -> PolicyState:
    """Return a member's state with the pool's readings, and with the policy for which it should sleep, if any."""
    replicas = decision.state.replicas
    if replicas.idle is not None:
        replicas = replace(replicas, idle=replace(replicas.idle, wanted_by=wanted_by))
    readings = GpuPoolState(last_known_usage(decision), other_gpus, usable)
    return replace(decision.state, replicas=replicas, gpu_pool=readings)


def _measure_pool(pool: GpuPool, members: Sequence[Member]) -> tuple[int | None, int]:
    """Return the pool's size, or None if that is unknown, and how much of it other workloads use."""
    if pool.spec.gpus is not None:
        return pool.spec.gpus, _inactive_member_gpus(members)
    quota = next(filter(None, (known(member.decision.service.gpu_quota) for member in members)), None)
    if quota is None:
        return None, 0
    under_quota = [m for m in members if m.decision.policy.metadata.namespace == pool.metadata.namespace]
    return quota.hard, max(quota.used - sum(member.claim.held_gpus for member in under_quota), 0)


def _inactive_member_gpus(members: Sequence[Member]) -> int:
    """Return the GPUs of members whose policies are invalid. If they cannot be read, the last answer stands in."""
    reading = members[0].decision.service.inactive_member_gpus
    if not isinstance(reading, Unknown):
        return known(reading) or 0
    states = (member.decision.state.gpu_pool for member in members)
    return max((state.other_gpus for state in states if state), default=0)


def _find_problem(pool: GpuPool, gpus: int | None, members: Sequence[Member]) -> Reason | None:
    """Return why the pool cannot be divided, in which case no replica is stopped; None if it can."""
    if gpus is None:
        readings = (member.decision.service.gpu_quota for member in members)
        why = next((r.reason for r in readings if isinstance(r, Unknown)), "its ResourceQuota was not read")
        return Code.GpuPoolSizeUnknown(pool=pool.key, why=why)
    minimum_gpus = sum(member.minimum * member.claim.gpus_per_replica for member in members)
    if minimum_gpus > gpus:
        return Code.GpuPoolBelowMinimums(pool=pool.key, gpus=gpus, minimums=minimum_gpus)
    return None


def _current_grant(member: Member) -> Grant:
    """Return the grant that a member already has."""
    replicas = member.effective_claim(may_lower=False).granted
    return Grant(replicas, replicas, has_surge_room=False)


def _without_scaling(decision: Decision, reason: Reason) -> Decision:
    """Return a decision that writes neither bounds nor replicas, since a member's own plan ignores the pool."""
    plan, scale = decision.plan, known(decision.service.scale)
    held = replace(
        plan,
        hpa=None,
        scale=None,
        guard=None,
        desired_replicas=None if scale is None else scale.spec_replicas,
        changes=tuple(change for change in plan.changes if change.actuator is not Actuator.HPA),
        holds=(*plan.holds, Hold(POOL, reason, actuator=Actuator.HPA)),
    )
    return replace(decision, plan=held)
