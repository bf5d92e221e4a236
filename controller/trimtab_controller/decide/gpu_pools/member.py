"""Turn a member's own decision, and what is observed about its workload, into a claim."""

from dataclasses import dataclass, replace

from trimtab_common.policy.gpu_pool import GpuPoolMembership
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.decide.gpu_pools.allocation import Claim
from trimtab_controller.hpa_documents.write_checks import NOT_PAUSED, Pause, parse_pause
from trimtab_controller.model.gpu_pool import GpuUsage
from trimtab_controller.model.plan import Plan, ReplicaNeed
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import HpaView, Known, ServiceSnapshot, Unknown, known
from trimtab_controller.model.state import PolicyState


@dataclass(frozen=True, slots=True)
class Decision:
    """One policy's snapshot, and the plan and the next state that were decided from it."""

    policy: LoadPolicy
    service: ServiceSnapshot
    plan: Plan
    state: PolicyState

    @property
    def hpa(self) -> HpaView | None:
        """Return the autoscaler; None if there is none, or it cannot be read."""
        return known(self.service.hpa)

    @property
    def is_at_zero(self) -> bool:
        """Return whether the workload is known to request no replicas."""
        scale = known(self.service.scale)
        return scale is not None and scale.spec_replicas == 0

    @property
    def is_woken_by_minimum(self) -> bool:
        """Return whether the planned minReplicas makes an HPA end its own zero."""
        if self.hpa is None or not self.hpa.has_scaled_to_zero:
            return False
        planned = self.hpa.spec if self.plan.hpa is None else self.plan.hpa.after
        return planned.min_replicas > 0

    @property
    def pause(self) -> Pause:
        """Return the directions in which a user has paused the autoscaler."""
        return NOT_PAUSED if self.hpa is None else parse_pause(self.hpa.paused, self.plan.at)


@dataclass(frozen=True, slots=True)
class Member:
    """One member of a GPU pool in one tick.

    Args:
        claim: what it would ask for if it could be steered. Reports show this.
        minimum: the replicas that its policy guarantees now.
        gpus_per_replica: None if that is unknown, in which case the claim assumes a number.
        why_fixed: why its bounds are left alone, so that it is only counted.
        why_not_lower: why it keeps the replicas that it runs.
    """

    decision: Decision
    claim: Claim
    minimum: int
    gpus_per_replica: int | None
    why_fixed: Reason | None
    why_not_lower: Reason | None

    def effective_claim(self, *, may_lower: bool) -> Claim:
        """Return the claim, limited to what may be changed."""
        claim = self.claim
        if self.why_fixed is not None:
            kept = claim.running
            return replace(claim, guaranteed=kept, wanted=kept, ceiling=kept, granted=kept)
        pause = self.decision.pause
        if self.why_not_lower is not None or not may_lower:
            claim = replace(claim, guaranteed=max(claim.guaranteed, claim.running))
        if pause.lowering:  # headroom could not be taken back
            claim = replace(claim, granted=min(claim.granted, claim.wanted), ceiling=claim.wanted)
        if pause.raising:
            claim = replace(claim, guaranteed=min(claim.guaranteed, claim.granted))
            claim = replace(claim, ceiling=min(claim.ceiling, claim.granted))
        return claim


def build_member(decision: Decision) -> Member:
    """Return a policy as a member of its pool. Whatever is unknown, it is counted with the pods that it has."""
    membership = _membership(decision.policy)
    usage = last_known_usage(decision)
    scale = known(decision.service.scale)
    size = (usage and usage.gpus_per_replica) or membership.gpusPerReplica
    pods = len(decision.service.instances) if usage is None else usage.pods
    requested = pods if scale is None else scale.spec_replicas
    if usage is None:
        pods = max(pods, requested)
    held_gpus = pods * (size or 1) if usage is None or usage.gpus is None else usage.gpus
    counted = Claim(
        gpus_per_replica=size or max(held_gpus // max(pods, 1), 1),
        guaranteed=0,
        load=0.0,
        wanted=requested,
        ceiling=requested,
        granted=requested,
        running=requested,
        held_gpus=held_gpus,
        priority=membership.priority,
    )
    need = decision.plan.need
    why_fixed = _why_fixed(decision, size)
    if need is None:
        return Member(decision, counted, 0, size, why_fixed, None)
    claim = _claim_at_zero(decision, need, counted) if decision.is_at_zero else _running_claim(decision, need, counted)
    if why_fixed is not None:
        claim = replace(claim, running=requested)
    elif usage is not None and usage.is_rolling_out and usage.needs_surge and requested:
        claim = replace(claim, needs_surge=True)
    pause = decision.pause
    why_not_lower = Code.Paused(why=pause.why) if pause.lowering else need.why_not_lower
    return Member(decision, claim, claim.guaranteed, size, why_fixed, None if decision.is_at_zero else why_not_lower)


def last_known_usage(decision: Decision) -> GpuUsage | None:
    """Return the workload's GPUs. A failed read must not make them look free, so the last answer stands in."""
    remembered = decision.state.gpu_pool
    return known(decision.service.gpus) or (None if remembered is None else remembered.usage)


def _membership(policy: LoadPolicy) -> GpuPoolMembership:
    """Return a member's `scaling.gpuPool`."""
    scaling = policy.spec.scaling
    if scaling is None or scaling.gpuPool is None:
        raise ValueError(f"{policy.key} has no scaling.gpuPool")
    return scaling.gpuPool


def _running_claim(decision: Decision, need: ReplicaNeed, counted: Claim) -> Claim:
    """Return the claim of a workload that has replicas."""
    hpa, write = decision.hpa, decision.plan.hpa
    granted = counted.running if hpa is None else hpa.spec.max_replicas
    own_minimum = 0 if hpa is None else hpa.spec.min_replicas
    if write is not None:
        own_minimum = write.after.min_replicas
    running = min(counted.running, granted)
    ceiling = max(need.ceiling, running)  # a lowered ceiling alone stops no pod, as outside a pool
    wanted = min(max(need.wanted, need.minimum, own_minimum, running), ceiling)
    return replace(
        counted,
        guaranteed=need.minimum,
        load=min(need.load, wanted),
        wanted=wanted,
        ceiling=ceiling,
        granted=granted,
        running=running,
        peak_load=need.peak_load,
        scheduled=need.scheduled,
    )


def _claim_at_zero(decision: Decision, need: ReplicaNeed, counted: Claim) -> Claim:
    """Return the claim of a workload without replicas, which asks for some only when its own plan would wake it."""
    plan, scaling = decision.plan, decision.policy.spec.scaling
    is_woken_by_keda = scaling is not None and scaling.scaler != HPA and not decision.pause.raising
    wakes = is_woken_by_keda or decision.is_woken_by_minimum or (plan.scale is not None and plan.scale.after > 0)
    wanted = min(max(plan.desired_replicas, need.minimum), need.ceiling) if wakes and plan.desired_replicas else 0
    return replace(counted, load=wanted, wanted=wanted, ceiling=wanted, scheduled=wanted, smallest=need.minimum)


def _why_fixed(decision: Decision, gpus_per_replica: int | None) -> Reason | None:
    """Return why the pool cannot steer a member; None if it can."""
    need, usage = decision.plan.need, decision.service.gpus
    if need is None:
        return next((hold.reason for hold in decision.plan.holds), Code.NoScaling())
    if decision.policy.spec.mode is not Mode.ENFORCE:
        return Code.OnlyObserved()
    if need.obstacle is not None and not decision.is_at_zero:  # a sleeping workload is woken despite an obstacle
        return need.obstacle
    if isinstance(usage, Unknown):
        return Code.NotKnown(what="the number of its GPUs", why=usage.reason)
    if gpus_per_replica is None or not isinstance(usage, Known):
        return Code.GpusPerReplicaUnknown()
    return None
