"""Describe a pool's division for reports: what each member wants, what it got, and who has the rest."""

from collections.abc import Sequence

from trimtab_controller.decide.gpu_pools.allocation import Grant
from trimtab_controller.decide.gpu_pools.member import Member
from trimtab_controller.model.gpu_pool import GpuAllocation, GpuShare
from trimtab_controller.model.reason import Code, Reason

MAX_NAMED_HOLDERS = 5
"""A reason names this many of the other members, the largest first."""
type Granted = Sequence[tuple[Member, Grant]]


def describe_allocation(
    pool: str, gpus: int | None, other_gpus: int, problem: Reason | None, granted: Granted
) -> GpuAllocation:
    """Return the allocation that all members' plans refer to."""
    shares = tuple(
        GpuShare(
            policy=member.decision.policy.key,
            priority=member.claim.priority,
            gpus_per_replica=member.gpus_per_replica,
            minimum=member.minimum,
            needed=member.claim.needed,
            wanted=member.claim.wanted,
            granted=grant.replicas,
            held_gpus=member.claim.held_gpus,
            reason=None if gpus is None else _explain(pool, member, grant, granted, other_gpus),
        )
        for member, grant in granted
    )
    needed_gpus = other_gpus + sum(_needed_gpus(member) for member, _ in granted)
    missing_gpus = 0 if gpus is None else max(needed_gpus - gpus, 0)
    return GpuAllocation(pool, gpus, shares, other_gpus, missing_gpus, problem)


def _needed_gpus(member: Member) -> int:
    """Return the GPUs for a member's need, or for the replicas that it keeps if those are more."""
    claim = member.claim
    keeps_replicas = member.why_fixed is not None or member.why_not_lower is not None
    return claim.gpus_per_replica * max(claim.needed, claim.running if keeps_replicas else 0)


def _explain(pool: str, member: Member, grant: Grant, granted: Granted, other_gpus: int) -> Reason | None:
    """Return why a member gets less than it wants, or keeps what it has; None if neither is the case."""
    claim = member.claim
    if member.why_fixed is not None:
        return Code.GpuPoolKept(pool=pool, replicas=grant.replicas).and_(member.why_fixed)
    if claim.needs_surge and not grant.has_surge_room:
        return Code.GpuPoolBlocksRollout(pool=pool, holders=_list_holders(member, granted, other_gpus))
    if grant.replicas >= claim.wanted:
        is_kept = member.why_not_lower is not None
        return Code.GpuPoolKept(pool=pool, replicas=claim.running).and_(member.why_not_lower) if is_kept else None
    pause = member.decision.pause
    if pause.raising:
        return Code.GpuPoolKept(pool=pool, replicas=grant.replicas).and_(Code.Paused(why=pause.why))
    holders = _list_holders(member, granted, other_gpus)
    if grant.replicas < grant.target:
        return Code.GpuPoolWaiting(pool=pool, granted=grant.replicas, target=grant.target, holders=holders)
    if grant.replicas < claim.needed:
        reason = Code.GpuPoolFull(pool=pool, granted=grant.replicas, needed=claim.needed, holders=holders)
    else:
        reason = Code.GpuPoolNoMargin(pool=pool, granted=grant.replicas, wanted=claim.wanted, holders=holders)
    return reason.and_(Code.RoomForRollout() if grant.has_surge_room else None)


def _list_holders(member: Member, granted: Granted, other_gpus: int) -> str:
    """Name who has the pool's other GPUs, by a grant or by pods that still exist."""
    holders = [
        (max(grant.replicas * other.claim.gpus_per_replica, other.claim.held_gpus), other.decision.policy.key)
        for other, grant in granted
        if other is not member
    ]
    holders.sort(key=lambda holder: (-holder[0], holder[1]))
    unnamed_gpus = sum(gpus for gpus, _ in holders[MAX_NAMED_HOLDERS:])
    named = [*holders[:MAX_NAMED_HOLDERS], (unnamed_gpus, "other models"), (other_gpus, "workloads outside the pool")]
    return ", ".join(f"{name} ({gpus})" for gpus, name in named if gpus) or "no other workload"
