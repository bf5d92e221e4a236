"""Turn the proposed bounds and targets into the changes, holds and single HPA write of a plan."""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.proposal import Move, TargetMove, with_moves
from trimtab_controller.decide.replicas.default_targets import PLACEHOLDER, has_other_metrics
from trimtab_controller.decide.replicas.effective_spec import why_minimum_is_not_managed
from trimtab_controller.decide.replicas.plan import preconditions, protection
from trimtab_controller.decide.replicas.plan.bounds import (
    ScalingSignals,
    highest_move,
    propose_max_replicas,
    propose_min_replicas,
)
from trimtab_controller.decide.replicas.plan.cpu_target import propose_cpu_target
from trimtab_controller.decide.replicas.plan.guards import (
    BOUND_GUARDS,
    MAX,
    MIN,
    TARGET_GUARDS,
    GuardContext,
    apply_guards,
    guard_bounds,
)
from trimtab_controller.decide.replicas.plan.surplus import needed_replicas
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents.advice import manifest_warning
from trimtab_controller.hpa_documents.triggers import CORES_PLACEHOLDER, REQUESTS, RESOURCES
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.plan import Actuator, Change, Hold, HpaWrite, Plan
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import HpaSpec, HpaView, ResourceTarget, ScaleView


def adjust_hpa(
    plan: Plan,
    view: ServiceView,
    hpa: HpaView,
    signals: ScalingSignals,
    context: GuardContext,
    *,
    requests_target: Move,
) -> Plan:
    """Plan to move an existing HPA's bounds and targets as far as the guards allow, adopting it if necessary."""
    rules = context.rules
    capped = preconditions.why_hpa_is_capped(hpa, view.policy.metadata.namespace)
    named = (view.policy.spec.scaling or rules).named_fields
    has_user_metrics = not hpa.created or not named.isdisjoint(RESOURCES)
    minimum = propose_min_replicas(rules, hpa.spec.min_replicas, signals)
    not_managed = why_minimum_is_not_managed(view)
    if not_managed is not None and minimum.held is not None and minimum.held.code is Code.AtMaxReplicas:
        minimum = replace(minimum, held=not_managed.and_(*minimum.held.more))
    maximum = propose_max_replicas(
        rules,
        hpa.spec.max_replicas,
        signals,
        running=context.running_replicas,
        is_limiting=hpa.limited_by_max,
        hpa_wants_more=capped if has_user_metrics else None,
    )
    if rules.gpuPool is not None:  # the current maximum is a grant, which the pool sets again after this decision
        maximum = Move(MAX, rules.max.ceiling, rules.max.ceiling)
        capped = capped if hpa.spec.max_replicas >= rules.max.ceiling else None
    minimum, maximum = guard_bounds(minimum, maximum, context)
    minimum, maximum, is_restored = _with_restored_bounds(minimum, maximum, hpa, signals, context)
    proposed_targets = {name: _propose_resource_target(name, hpa, context) for name in RESOURCES}
    proposed_targets[REQUESTS] = requests_target
    targets = {name: apply_guards(move, context, TARGET_GUARDS) for name, move in proposed_targets.items()}
    if hpa.created and any(_is_retired(proposed_targets[name]) for name in RESOURCES):
        minimum, why_kept = _take_over_replicas(minimum, maximum, signals, context)
        # They change together, or the list could be left empty, or the placeholder beside a real target.
        for name in RESOURCES:
            move = proposed_targets[name]
            targets[name] = move if why_kept is None else move.keep(why_kept)
    targets[CORES_PLACEHOLDER.name] = _propose_placeholder(hpa, targets.values())

    stays_capped = capped if maximum.after == maximum.before else None
    cannot_scale = preconditions.why_hpa_cannot_scale(hpa, needs_metrics=not context.sets_replicas)
    plan = with_hold(plan, cannot_scale or stays_capped)
    plan = with_hold(plan, signals.pending.stuck)
    plan = with_moves(plan, (minimum, maximum, *targets.values()), Actuator.HPA)
    if not hpa.adopted:
        reason = Code.Adopted().and_(manifest_warning(hpa), preconditions.replicas_warning(rules, view))
        adoption = Change("hpa manager", "another", "trimtab", reason, actuator=Actuator.HPA)
        plan = replace(plan, changes=(*plan.changes, adoption))
    plan = replace(plan, guard=protection.guard_for(minimum.after or 0, maximum.after or 0, signals, context))
    return _with_write(plan, view, rules, (minimum, maximum), targets, overrides_holder=is_restored)


def raise_held_hpa(plan: Plan, view: ServiceView, hpa: HpaView, signals: ScalingSignals, context: GuardContext) -> Plan:
    """Plan for an HPA that another manager holds: its values stay, except for bounds below the need."""
    current = hpa.spec
    maximum = Move(MAX, current.max_replicas, current.max_replicas)
    minimum = apply_guards(propose_min_replicas(context.rules, current.min_replicas, signals), context, BOUND_GUARDS)
    minimum = minimum.to(min(minimum.after or 0, current.max_replicas), Code.NotAboveMax())
    if (minimum.after or 0) <= current.min_replicas:
        minimum = Move(MIN, current.min_replicas, current.min_replicas)
    minimum, maximum, _ = _with_restored_bounds(minimum, maximum, hpa, signals, context)
    plan = with_moves(plan, (minimum, maximum), Actuator.HPA)
    plan = replace(plan, guard=protection.guard_for(minimum.after or 0, maximum.after or 0, signals, context))
    return _with_write(plan, view, context.rules, (minimum, maximum), _unchanged_targets(hpa), overrides_holder=True)


def create_hpa(plan: Plan, view: ServiceView, rules: Scaling, scale: ScaleView) -> Plan:
    """Plan a new HPA whose bounds stop no running pod, and start at most one step of new ones."""
    requested = scale.spec_replicas
    running = max(requested, scale.status_replicas)
    reason = Code.Created(replicas=running)
    one_step_up = requested + rules.steps.of(requested)
    warned_reason = reason.and_(preconditions.replicas_warning(rules, view))
    minimum = Move(MIN, None, max(requested, min(rules.min.floor, one_step_up)), warned_reason)
    maximum = Move(MAX, None, max(running, rules.max.floor), warned_reason)
    targets: dict[str, Move] = {
        name: TargetMove(f"{name} target", None, rule.target)
        for name, rule in (("cpu", rules.cpu), ("memory", rules.memory))
        if rule is not None and rule != PLACEHOLDER
    }
    targets[CORES_PLACEHOLDER.name] = _propose_placeholder(None, targets.values())
    plan = with_moves(plan, (minimum, maximum, *targets.values()), Actuator.HPA)
    return _with_write(plan, view, rules, (minimum, maximum), targets)


def reset_minimum_at_zero(
    plan: Plan, view: ServiceView, rules: Scaling, hpa: HpaView, *, scheduled_replicas: int
) -> Plan:
    """Plan to reset a stopped workload's minReplicas to the policy's or a schedule's, as it restarts with that many.

    It is never raised here under an autoscaler that would then start the workload.
    """
    current = hpa.spec.min_replicas
    target = min(max(rules.min.floor, scheduled_replicas), rules.min.ceiling, hpa.spec.max_replicas)
    pause = parse_pause(hpa.paused, view.now)
    is_forbidden = pause.lowering if target < current else (pause.raising or hpa.wakes_its_workload)
    if not hpa.adopted or current == target or is_forbidden:
        return plan
    minimum = Move(MIN, current, target, Code.NextStart(replicas=current))
    maximum = Move(MAX, hpa.spec.max_replicas, hpa.spec.max_replicas)
    plan = with_moves(plan, (minimum,), Actuator.HPA)
    return _with_write(plan, view, rules, (minimum, maximum), _unchanged_targets(hpa))


def with_hold(plan: Plan, reason: Reason | None, field: str = "hpa") -> Plan:
    """Return the plan with a hold on the HPA for this reason; unchanged if the reason is None."""
    if reason is None:
        return plan
    return replace(plan, holds=(*plan.holds, Hold(field, reason, actuator=Actuator.HPA)))


def _with_restored_bounds(
    minimum: Move, maximum: Move, hpa: HpaView, signals: ScalingSignals, context: GuardContext
) -> tuple[Move, Move, bool]:
    """Return the higher of the regular and the restoring move for each bound, and whether a bound is restored."""
    restored_minimum, restored_maximum = protection.restoring_moves(hpa, signals, context)
    if restored_minimum is None and restored_maximum is None:
        return minimum, maximum, False
    minimum = highest_move((restored_minimum or minimum, minimum))
    maximum = highest_move((restored_maximum or maximum, maximum))
    maximum = maximum.to(max(maximum.after or 0, minimum.after or 0), Code.NotBelowMin())
    return minimum, maximum, True


def _is_retired(move: Move) -> bool:
    """Return whether a move removes a target."""
    return move.before is not None and move.after is None


def _take_over_replicas(
    minimum: Move, maximum: Move, signals: ScalingSignals, context: GuardContext
) -> tuple[Move, Reason | None]:
    """Raise the minimum to the replicas that a retired target may have kept, so that they fall only by the usual steps.

    Returns the minimum's move, and why the target must stay for now, if it must.
    """
    if context.pause.lowering or context.pause.raising:
        return minimum, Code.Paused(why=context.pause.why)
    if context.why_not_lower is not None and context.why_not_lower.code is Code.MissingData:
        return minimum, context.why_not_lower
    replicas = context.requested_replicas
    covered = min(replicas, context.rules.min.ceiling, maximum.after or 0)
    if covered < replicas:
        needed = needed_replicas(context.rules, signals) or replicas
        if needed > covered:
            return minimum, Code.LoadNeeds(replicas=needed)
    kept = Move(MIN, minimum.before, covered, Code.KeptForRetiredTarget(replicas=covered))
    return highest_move((minimum, kept)), None


def _propose_resource_target(name: str, hpa: HpaView, context: GuardContext) -> Move:
    """Propose the `cpu` or `memory` target. An adopted HPA gains no metric, and keeps those the policy omits."""
    rule = context.rules.cpu if name == "cpu" else context.rules.memory
    field = f"{name} target"
    current = hpa.spec.target(name)
    if not hpa.created:
        if rule is None or name not in context.rules.model_fields_set:
            return TargetMove(field, current, current)
        if current is None:
            return TargetMove(field, None, None, held=Code.NoUtilization(name=name), asked=rule.target)
    if rule is None:
        return TargetMove(field, current, None, Code.TargetRetired())
    if rule == PLACEHOLDER:
        return TargetMove(field, current, None, Code.Placeholder())
    if name == "cpu" and context.rules.cpu is not None and current is not None:
        return propose_cpu_target(context.rules.cpu, context.state.cpu_target, current, context.now)
    return TargetMove(field, current, rule.target)


def _propose_placeholder(hpa: HpaView | None, targets: Iterable[Move]) -> Move:
    """Give Trimtab's own HPA, or a new one, the placeholder exactly if these moves leave it no other metric."""
    is_own = hpa is None or hpa.created
    is_needed = is_own and not has_other_metrics(hpa) and all(move.after is None for move in targets)
    name = CORES_PLACEHOLDER.name
    current = None if hpa is None else hpa.spec.target(name)
    return TargetMove(f"{name} target", current, CORES_PLACEHOLDER.percent if is_needed else None, Code.Placeholder())


def _unchanged_targets(hpa: HpaView) -> dict[str, Move]:
    """Return moves that keep each of the HPA's metric targets, by metric name."""
    return {
        target.name: TargetMove(f"{target.name} target", target.percent, target.percent) for target in hpa.spec.targets
    }


def _with_write(
    plan: Plan,
    view: ServiceView,
    rules: Scaling,
    bounds: tuple[Move, Move],
    targets: Mapping[str, Move],
    *,
    overrides_holder: bool = False,
) -> Plan:
    """Add the HPA write that carries out the plan's HPA changes, if it has any."""
    changes = [change for change in plan.changes if change.actuator is Actuator.HPA]
    if not changes:
        return plan
    minimum, maximum = bounds
    workload = rules.scaleTargetRef
    before = None if view.hpa is None else view.hpa.spec
    after = replace(
        before or HpaSpec(workload.kind, workload.name, 0, 0, (), workload.api),
        min_replicas=minimum.after or 0,
        max_replicas=maximum.after or 0,
        targets=tuple(ResourceTarget(name, move.after) for name, move in targets.items() if move.after is not None),
    )
    reason = "; ".join(dict.fromkeys(str(change.reason) for change in changes))
    write = HpaWrite(view.policy.metadata.namespace, plan.hpa_name, before, after, reason, overrides_holder)
    return replace(plan, hpa=write)
