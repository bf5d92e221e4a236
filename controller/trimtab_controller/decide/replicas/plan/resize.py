"""Lower the workload's replicas directly, where an HPA that Trimtab created has no metric to scale on.

Such an HPA still enforces its bounds, so a higher minimum starts replicas. Only a lower one would have no effect.
One that can read its placeholder follows the minimum by itself, and would undo a write within its stabilization window.
"""

from dataclasses import replace

from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.policy.schema import Mode
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.decide.proposal import Move, with_moves
from trimtab_controller.decide.replicas.default_targets import PLACEHOLDER, has_other_metrics
from trimtab_controller.decide.replicas.plan.bounds import ScalingSignals
from trimtab_controller.decide.replicas.plan.guards import TARGET_GUARDS, GuardContext, apply_guards
from trimtab_controller.decide.replicas.plan.scale_to_zero import REPLICAS
from trimtab_controller.decide.replicas.plan.stated_behavior import fewest_replicas_allowed
from trimtab_controller.decide.replicas.plan.surplus import needed_replicas
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents import replica_conflict
from trimtab_controller.hpa_documents.triggers import CORES_PLACEHOLDER
from trimtab_controller.model.hpa_state import ResizeRecord
from trimtab_controller.model.plan import Actuator, Plan, ScaleWrite
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import HpaView, ScaleView

RETRY_UNDONE_SECONDS = 3600.0
"""How long a count stays that a program keeps restoring. Each new attempt may restart pods."""


def sets_replicas(view: ServiceView, rules: Scaling) -> bool:
    """Return whether the HPA is Trimtab's own, and cannot read its only target: the placeholder or a default."""
    hpa, stated = view.hpa, view.policy.spec.scaling
    if hpa is None or stated is None or not hpa.created or hpa.scaler != HPA:
        return False
    if hpa.metrics_failure is None or rules.memory is not None or has_other_metrics(hpa):
        return False
    return rules.cpu == PLACEHOLDER or (rules.demand is not None and "cpu" not in stated.named_fields)


def plan_resize(
    plan: Plan, view: ServiceView, signals: ScalingSignals, context: GuardContext
) -> tuple[Plan, ResizeRecord | None]:
    """Add the write that brings the replicas down towards the planned minimum; return the plan and the last resize."""
    hpa, scale, state = view.hpa, view.scale, context.state
    if hpa is None or scale is None or view.policy.spec.mode is not Mode.ENFORCE:
        return plan, state.resize
    if CORES_PLACEHOLDER in hpa.spec.targets and hpa.has_pod_metrics:  # its failure was about the previous target
        return plan, state.resize
    planned = hpa.spec if plan.hpa is None else plan.hpa.after
    replicas = scale.spec_replicas
    if replicas <= planned.min_replicas or planned.targets != hpa.spec.targets:
        return plan, state.resize
    move = Move(REPLICAS, replicas, planned.min_replicas, Code.FollowsMinimum())
    if replicas > hpa.spec.min_replicas:
        move = _limit_step(move, signals, context)
    allowed = fewest_replicas_allowed(hpa, state.fleet_sizes, view.now)
    move = move.to(max(move.after or 0, allowed), Code.ScaleDownBehavior())
    move = apply_guards(move, context, TARGET_GUARDS)
    attempts = _earlier_attempts(state.resize, hpa, scale, view.now)
    if scale.control.applies or (scale.control.manager and attempts >= replica_conflict.RESETS_TO_REPORT):
        workload = f"{hpa.spec.target_kind} {hpa.spec.target_name}"
        declared = replica_conflict.describe(Code.ReplicasDeclared, scale.control, workload)
        move = Move(REPLICAS, replicas, replicas, held=declared)
    plan = with_moves(plan, (move,), Actuator.HPA)
    if not move.after or not move.fewer:
        return plan, state.resize
    write = ScaleWrite(view.policy.metadata.namespace, plan.hpa_name, replicas, move.after, str(move.reason))
    return replace(plan, resize=write), ResizeRecord(view.now, replicas, attempts + 1)


def _limit_step(move: Move, signals: ScalingSignals, context: GuardContext) -> Move:
    """Apply the minimum's cooldown, step size and floors to replicas above it, which its own guards have not seen."""
    steps, state, replicas = context.rules.steps, context.state, context.requested_replicas
    needed = needed_replicas(context.rules, signals)
    if needed is None or needed >= replicas:
        return replace(move, after=replicas)
    seen_at = context.now if state.hpa_seen_at is None else state.hpa_seen_at
    changed_at = seen_at if state.resize is None else max(seen_at, state.resize.at)
    wait_seconds = steps.lowerEvery - min(signals.calm_seconds, context.now - changed_at)
    if wait_seconds > 0.0:
        return move.keep(signals.explain_wait(wait_seconds))
    step = steps.of(replicas)
    move = move.to(max(move.after or 0, needed), Code.LoadNeeds(replicas=needed))
    return move.to(max(move.after or 0, replicas - step), Code.StepSize(step=step))


def _earlier_attempts(last: ResizeRecord | None, hpa: HpaView, scale: ScaleView, now: float) -> int:
    """Return how often in a row this replica count was to be lowered, and has stayed or come back."""
    if last is None or now - last.at > RETRY_UNDONE_SECONDS:
        return 0
    return last.attempts if scale.spec_replicas >= max(last.replicas, hpa.spec.min_replicas + 1) else 0
