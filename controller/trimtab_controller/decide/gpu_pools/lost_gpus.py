"""Shrink a pool to the GPUs that its pods really get, while others stay unschedulable.

The pool is only divided at that size while this moves GPUs to a Pending pod. Afterwards, the least important replicas
are requested again and stay Pending: they make a node autoscaler act, and start as soon as nodes return.
"""

from collections.abc import Sequence
from dataclasses import replace

from trimtab_controller.decide.gpu_pools.allocation import Claim, allocate
from trimtab_controller.decide.gpu_pools.member import Member, last_known_usage

UNSCHEDULABLE_INTERVALS = 4.0
"""How long a pod may find no GPU, a minute by default. Less would stop replicas for a node that is only restarting."""


def usable_gpus(members: Sequence[Member], gpus: int) -> int | None:
    """Return the smaller size at which to divide a pool of `gpus`; None if that would help no Pending pod."""
    if not any(map(_stays_unschedulable, members)):
        return None
    scheduled = sum(m.claim.held_gpus - unschedulable_replicas(m) * m.claim.gpus_per_replica for m in members)
    # GPUs that were freed for a pod still count. Otherwise one that fits nowhere would drain the other members.
    states = (member.decision.state.gpu_pool for member in members)
    usable = max([scheduled, 0, *(state.usable_gpus or 0 for state in states if state)])
    if usable >= gpus:
        return None
    grants = allocate(usable, [scheduled_claim(member) for member in members])
    pending = ((m, grant) for m, grant in zip(members, grants, strict=True) if unschedulable_replicas(m))
    return usable if any(grant.target > _scheduled_replicas(member) for member, grant in pending) else None


def scheduled_claim(member: Member) -> Claim:
    """Return a member's claim, in which Pending replicas do not count as running."""
    if not member.decision.pause.lowering:
        member = replace(member, claim=replace(member.claim, running=_scheduled_replicas(member)))
    return member.effective_claim(may_lower=True)


def unschedulable_replicas(member: Member) -> int:
    """Return how many of a member's replicas find no GPUs."""
    usage = last_known_usage(member.decision)
    return 0 if usage is None else usage.unschedulable


def _scheduled_replicas(member: Member) -> int:
    """Return its requested replicas that have a node. A rollout's Pending pod is not among the requested ones."""
    usage = last_known_usage(member.decision)
    return member.claim.running if usage is None else min(member.claim.running, usage.pods - usage.unschedulable)


def _stays_unschedulable(member: Member) -> bool:
    decision = member.decision
    usage = last_known_usage(decision)
    if usage is None or usage.unschedulable_since is None:
        return False
    return decision.service.at - usage.unschedulable_since >= UNSCHEDULABLE_INTERVALS * decision.policy.spec.interval
