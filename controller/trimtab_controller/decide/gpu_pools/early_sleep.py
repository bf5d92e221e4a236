"""Choose the idle members that scale to zero before their `idleAfter`, because another member waits for GPUs.

They do so in the usual way, from the next tick on, so a request that arrives meanwhile keeps them awake.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

from trimtab_controller.decide.gpu_pools.allocation import Claim, allocate
from trimtab_controller.decide.gpu_pools.lost_gpus import unschedulable_replicas
from trimtab_controller.decide.gpu_pools.member import Member


def choose_sleepers(gpus: int, members: Sequence[Member], claims: Sequence[Claim]) -> dict[int, str]:
    """Return the indexes of the members that should sleep, each with the key of the policy that waits."""
    idle_since = {i: since for i, member in enumerate(members) if (since := _dispensable_since(member)) is not None}
    if not idle_since:
        return {}
    most_valuable_first = sorted(idle_since, key=lambda i: (claims[i].priority, idle_since[i]), reverse=True)
    in_use = [i for i, member in enumerate(members) if member.decision.state.replicas.idle is None]
    sleepers: dict[int, str] = {}
    missing = _missing_gpus(gpus, members, claims, sleepers)
    for waiter in sorted(in_use, key=lambda i: -claims[i].priority):
        if not missing[waiter]:
            continue
        priority = claims[waiter].priority
        candidates = [i for i in most_valuable_first if i not in sleepers and claims[i].priority <= priority]
        asleep = {*sleepers, *candidates}
        least_missing = _missing_gpus(gpus, members, claims, asleep)[waiter]
        for candidate in candidates:  # each stays awake if the others free enough
            if _missing_gpus(gpus, members, claims, asleep - {candidate})[waiter] <= least_missing:
                asleep.remove(candidate)
            else:
                sleepers[candidate] = members[waiter].decision.policy.key
        missing = _missing_gpus(gpus, members, claims, sleepers)
    return sleepers


def _dispensable_since(member: Member) -> float | None:
    """Return since when a member has been idle; None unless it may sleep now."""
    need = member.decision.plan.need
    idle = member.decision.state.replicas.idle
    if need is None or idle is None or member.why_fixed is not None or member.decision.pause.lowering:
        return None
    return idle.since if need.may_sleep else None


def _missing_gpus(gpus: int, members: Sequence[Member], claims: Sequence[Claim], asleep: Collection[int]) -> list[int]:
    """Return the GPUs that each member would lack for its need, if those with the indexes `asleep` had none."""
    claims = [_at_zero(claim) if i in asleep else claim for i, claim in enumerate(claims)]
    targets = [grant.target for grant in allocate(gpus, claims)]
    # Every awake member is granted a replica, even beyond the pool's size. Some pods then find no node.
    excess = sum(target * claim.gpus_per_replica for target, claim in zip(targets, claims, strict=True)) - gpus
    return [
        max((claim.needed - target) * claim.gpus_per_replica, excess if unschedulable_replicas(member) else 0, 0)
        for member, claim, target in zip(members, claims, targets, strict=True)
    ]


def _at_zero(claim: Claim) -> Claim:
    return replace(claim, guaranteed=0, wanted=0, ceiling=0, granted=0, running=0, held_gpus=0, needs_surge=False)
