"""Turn an assessment into the desired replicas, and create, adjust or leave the autoscaler."""

from dataclasses import replace

from trimtab_controller.decide.replicas.effective_spec import with_fast_steps
from trimtab_controller.decide.replicas.plan import hpa_plan, native_zero, preconditions
from trimtab_controller.decide.replicas.plan.bounds import Assessment
from trimtab_controller.decide.replicas.plan.concurrency_target import propose_requests_target
from trimtab_controller.decide.replicas.plan.guards import GuardContext
from trimtab_controller.decide.replicas.plan.holds import list_holds
from trimtab_controller.decide.replicas.plan.keda_metric import desired_replicas, keep_during_backlog
from trimtab_controller.decide.replicas.plan.pool_request import summarize_need
from trimtab_controller.decide.replicas.plan.resize import plan_resize, sets_replicas
from trimtab_controller.decide.replicas.size.demand import STABILIZATION_SECONDS
from trimtab_controller.decide.replicas.size.floor import Floor, Tick
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.plan import Overload, Plan
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import RecentDemandState, ReplicasState
from trimtab_controller.model.snapshot import HpaView, ScaleView


def plan_scaling(
    plan: Plan, tick: Tick, state: ReplicasState, assessment: Assessment, on_clients: Overload | None
) -> tuple[Plan, ReplicasState]:
    """Add the desired replicas, the holds and the autoscaler's changes to the plan; return it and the next state."""
    if assessment.is_urgent:
        tick = tick._replace(rules=with_fast_steps(tick.view, tick.rules))
    view, rules = tick.view, tick.rules
    signals = native_zero.with_floor_for_use(view, rules, state.idle, assessment.signals)
    assessment = assessment._replace(signals=signals)
    state = replace(state, desired_replicas=_desired_replicas(tick, assessment, state.desired_replicas))
    # An HPA is created only for instances that report now: after a reinstall, the user's own HPA may still be to come.
    is_sampled = preconditions.has_fresh_samples(view) if view.hpa is None else state.sampled
    obstacle = preconditions.first_obstacle(rules, view, sampled=is_sampled)
    is_blocked = view.scale is None or (obstacle is not None and not _may_raise_held_hpa(tick, state))
    holds = list_holds(tick, state, assessment, obstacle, is_adjusted=not is_blocked and view.hpa is not None)
    demand = assessment.demand if view.policy.spec.backlog is None else assessment.demand.in_tasks()
    plan = replace(
        plan,
        hpa_name=rules.scaleTargetRef.name if view.hpa is None else view.hpa.name,
        capacity=demand.capacity,
        demand=demand.calculation,
        hpa_seen=preconditions.hpa_fingerprint_to_store(view),
        desired_replicas=state.desired_replicas,
        holds=(*plan.holds, *holds),
    )
    if rules.gpuPool is not None:
        need = summarize_need(tick, assessment, state.desired_replicas)
        plan = replace(plan, need=replace(need, obstacle=obstacle, overload=on_clients))
    if is_blocked or view.scale is None:
        return _plan_blocked(plan, tick, state, obstacle, assessment.floors.scheduled)
    if view.hpa is None:
        return hpa_plan.create_hpa(plan, view, rules, view.scale), state
    context = _guard_context(tick, state, view.hpa, view.scale)
    if obstacle is not None:
        return hpa_plan.raise_held_hpa(plan, view, view.hpa, assessment.signals, context), state
    return _adjust(plan, tick, state, assessment, hpa=view.hpa, context=context)


def _desired_replicas(tick: Tick, assessment: Assessment, previous: int | None) -> int | None:
    """Return the value of `trimtab_desired_replicas`."""
    view, load, rules = tick.view, tick.load, tick.rules
    demand, floors, under_pressure = assessment.demand, assessment.floors, assessment.under_pressure
    desired = desired_replicas(
        view, load, rules, demand, floors.required, scale_in_floor=floors.scale_in, under_pressure=under_pressure
    )
    return keep_during_backlog(view, load, rules, desired, previous)


def _may_raise_held_hpa(tick: Tick, state: ReplicasState) -> bool:
    """Return whether only another manager's value is in the way, so that a bound below the need may be raised."""
    if state.own_min is None or not preconditions.may_take_minimum(tick.view, state.own_min):
        return False
    return preconditions.is_only_held_by_manager(tick.rules, tick.view, sampled=state.sampled)


def _adjust(
    plan: Plan, tick: Tick, state: ReplicasState, assessment: Assessment, *, hpa: HpaView, context: GuardContext
) -> tuple[Plan, ReplicasState]:
    """Move the HPA's bounds and targets, and the workload's replicas where the HPA does not lower them."""
    view = tick.view
    requests_target = propose_requests_target(
        tick.rules,
        view,
        tick.load,
        state,
        in_flight_target=assessment.demand.in_flight_target,
        warm_up_seconds=tick.warm_up_seconds,
    )
    plan = hpa_plan.adjust_hpa(plan, view, hpa, assessment.signals, context, requests_target=requests_target)
    if not context.sets_replicas:
        return plan, state
    plan, resize = plan_resize(plan, view, assessment.signals, context)
    return plan, replace(state, resize=resize)


def _plan_blocked(
    plan: Plan, tick: Tick, state: ReplicasState, obstacle: Reason | None, scheduled: Floor | None
) -> tuple[Plan, ReplicasState]:
    """Leave a blocked HPA alone, except to reset the minimum of a workload that sleeps or stays at zero."""
    view = tick.view
    # A short stay at zero is a restart, after which the load will be back.
    has_stayed_at_zero = state.zero_since is not None and view.now - state.zero_since >= STABILIZATION_SECONDS
    is_load_gone = has_stayed_at_zero or state.asleep is not None
    if obstacle is None or obstacle.code is not Code.AtZero or view.hpa is None or not is_load_gone:
        return plan, state
    scheduled_replicas = 0 if scheduled is None else scheduled.replicas
    plan = hpa_plan.reset_minimum_at_zero(plan, view, tick.rules, view.hpa, scheduled_replicas=scheduled_replicas)
    return plan, replace(state, recent_demand=RecentDemandState())


def _guard_context(tick: Tick, state: ReplicasState, hpa: HpaView, scale: ScaleView) -> GuardContext:
    """Collect the replica counts, the pause and the missing data that the guards check."""
    missing = tick.load.level.missing
    missing_data = Code.MissingData(what="; ".join(missing)) if missing else None
    running = max(scale.spec_replicas, scale.status_replicas, hpa.current_replicas or 0, hpa.desired_replicas or 0)
    is_direct = sets_replicas(tick.view, tick.rules)
    return GuardContext(
        tick.rules,
        tick.view.now,
        state,
        requested_replicas=scale.spec_replicas,
        running_replicas=running,
        why_not_lower=missing_data or preconditions.why_hpa_cannot_scale(hpa, needs_metrics=not is_direct),
        sets_replicas=is_direct,
        pause=parse_pause(hpa.paused, tick.view.now),
    )
