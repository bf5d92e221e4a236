"""The scaling rule from top to bottom: learn, estimate demand, and choose what to plan for the HPA."""

from dataclasses import replace

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.assessment import Pressure, assess_by_capacity, assess_by_slots
from trimtab_controller.decide.replicas.effective_spec import effective_scaling, why_minimum_is_not_managed
from trimtab_controller.decide.replicas.learning import update_state
from trimtab_controller.decide.replicas.measure import gateway_traffic, warmup
from trimtab_controller.decide.replicas.measure.load import Load, measure_load
from trimtab_controller.decide.replicas.measure.open_work import count_open_work
from trimtab_controller.decide.replicas.measure.saturation import (
    detect_overload,
    is_trying_replicas,
    pressure_on_clients,
    scale_up_pressure,
)
from trimtab_controller.decide.replicas.measure.worker_queue import report_bottleneck
from trimtab_controller.decide.replicas.plan import cpu_target, hpa_plan, preconditions
from trimtab_controller.decide.replicas.plan.concurrency_target import current_requests_target, propose_requests_target
from trimtab_controller.decide.replicas.plan.guards import GuardContext
from trimtab_controller.decide.replicas.plan.hpa_plan import with_hold
from trimtab_controller.decide.replicas.plan.keda_metric import desired_replicas, keep_during_backlog
from trimtab_controller.decide.replicas.plan.pool_request import summarize_need
from trimtab_controller.decide.replicas.plan.resize import plan_resize, sets_replicas
from trimtab_controller.decide.replicas.plan.scale_to_zero import REPLICAS, plan_sleep_and_wake
from trimtab_controller.decide.replicas.plan.surplus import explain_surplus
from trimtab_controller.decide.replicas.size import slot_limits
from trimtab_controller.decide.replicas.size.crashes import why_crashes_add_no_more
from trimtab_controller.decide.replicas.size.demand import STABILIZATION_SECONDS
from trimtab_controller.decide.replicas.size.due_jobs import deadline_miss_reason
from trimtab_controller.decide.replicas.size.floor import Floor, Tick, highest_floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import RecentDemandState, ReplicasState
from trimtab_controller.model.snapshot import HpaView, ScaleView

SUSTAINED_INTERVAL_SHARE = 0.5
"""Pressure counts once it has lasted this share of an interval, so from its second tick on, even if ticks jitter."""


def decide_scaling(view: ServiceView, state: ReplicasState, plan: Plan) -> tuple[Plan, ReplicasState]:
    """Add the scaling decision to the plan; return it and the next state."""
    plan, state = _plan_autoscaler(view, state, plan)
    plan, state = plan_sleep_and_wake(view, state, plan)
    return plan if plan.scale is None else replace(plan, resize=None), state


def _plan_autoscaler(view: ServiceView, state: ReplicasState, plan: Plan) -> tuple[Plan, ReplicasState]:
    """Add the HPA's bounds and targets, the desired replicas and any overload to the plan; return it and the state."""
    state = replace(state, slots=gateway_traffic.track_traffic(view, state.slots))
    rules, is_sized_by_slots = _choose_rules(view, state)
    view = view.without_canaries()
    load = measure_load(view, state.workers, is_sized_by_slots=is_sized_by_slots)
    reason = scale_up_pressure(view, load, is_on_trial=is_trying_replicas(view, rules, state))
    state = update_state(view, load, rules, state, reason)
    pressure = Pressure(reason, reason if _is_sustained(view, state.pressure_since) else None)
    on_clients = pressure_on_clients(view, load, pressure.sustained, is_on_trial=is_trying_replicas(view, rules, state))
    overload = detect_overload(view, rules, on_clients)
    plan = replace(plan, overload=overload, publish=plan.publish and replace(plan.publish, overload=overload))
    if rules is None:
        return plan, state

    warm_up_seconds = warmup.warm_up_seconds(rules.warmUp, state.warm_ups)
    if is_sized_by_slots and state.slots is not None:
        assessment = assess_by_slots(view, load, rules, state, state.slots, pressure=pressure)
    else:
        assessment = assess_by_capacity(view, load, rules, state, pressure)
    state, demand, signals, floors, held, under_pressure = assessment
    desired = desired_replicas(
        view, load, rules, demand, floors.required, scale_in_floor=floors.scale_in, under_pressure=under_pressure
    )
    state = replace(state, desired_replicas=keep_during_backlog(view, load, rules, desired, state.desired_replicas))
    plan = replace(
        plan,
        hpa_name=rules.scaleTargetRef.name if view.hpa is None else view.hpa.name,
        capacity=demand.capacity,
        demand=demand.calculation,
        hpa_seen=preconditions.hpa_fingerprint_to_store(view),
        desired_replicas=state.desired_replicas,
    )
    plan = with_hold(plan, deadline_miss_reason(demand.due_jobs_floor, rules.max.ceiling))
    plan = with_hold(plan, preconditions.schedule_override(rules, view.hpa))
    plan = with_hold(plan, cpu_target.why_cpu_target_prevents_batches(view), cpu_target.FIELD)

    # An HPA is created only for instances that report now: after a reinstall, the user's own HPA may still be to come.
    is_sampled = preconditions.has_fresh_samples(view) if view.hpa is None else state.sampled
    obstacle = preconditions.first_obstacle(rules, view, sampled=is_sampled)
    if rules.gpuPool is not None:
        firm = highest_floor((floors.required, floors.for_trial))
        need = summarize_need(
            view,
            load,
            rules,
            demand,
            signals,
            required=firm,
            scheduled=floors.scheduled,
            desired=state.desired_replicas,
        )
        plan = replace(plan, need=replace(need, obstacle=obstacle, overload=on_clients))
    follows_targets = not sets_replicas(view, rules) and (obstacle is None or obstacle.code is Code.Refused)
    surplus = explain_surplus(view, load, rules, signals, demand) if follows_targets else None
    plan = with_hold(plan, surplus, REPLICAS)
    is_held_by_manager = (
        obstacle is not None
        and state.own_min is not None
        and preconditions.may_take_minimum(view, state.own_min)
        and preconditions.is_only_held_by_manager(rules, view, sampled=state.sampled)
    )
    if view.scale is None or (obstacle is not None and not is_held_by_manager):
        return _plan_blocked(
            with_hold(plan, obstacle), view, rules, state, obstacle=obstacle, scheduled=floors.scheduled
        )
    if view.hpa is None:
        return hpa_plan.create_hpa(plan, view, rules, view.scale), state

    if view.has_batch_load and current_requests_target(view) is not None:
        plan = with_hold(plan, Code.ScalesOnLowPriority())
    if rules.demand is not None and demand.floor is None:
        plan = with_hold(plan, Code.MissingData(what=demand.missing))
    plan = with_hold(plan, held or report_bottleneck(view, load.bottleneck))
    plan = with_hold(plan, why_crashes_add_no_more(Tick(view, load, state), state.crashes, warm_up_seconds))
    context = _guard_context(view, load, state, rules, hpa=view.hpa, scale=view.scale)
    if is_held_by_manager:
        return hpa_plan.raise_held_hpa(with_hold(plan, obstacle), view, view.hpa, signals, context), state
    requests_target = propose_requests_target(
        rules, view, load, state, in_flight_target=demand.in_flight_target, warm_up_seconds=warm_up_seconds
    )
    plan = hpa_plan.adjust_hpa(plan, view, view.hpa, signals, context, requests_target=requests_target)
    if not context.sets_replicas:
        return plan, state
    plan, resize = plan_resize(plan, view, signals, context)
    return plan, replace(state, resize=resize)


def _choose_rules(view: ServiceView, state: ReplicasState) -> tuple[Scaling | None, bool]:
    """Return the scaling rules in force, and whether the gateways' counts size the fleet."""
    is_sized_by_slots = gateway_traffic.is_sized_by_slots(view, state)
    has_queue = state.slots is not None and slot_limits.has_queue(view, state.slots, count_open_work(view, state.slots))
    is_urgent = has_queue and view.policy.spec.follows_demand
    rules = effective_scaling(
        view, is_counted_by_gateways=is_sized_by_slots or is_urgent, has_gateways=state.slots is not None
    )
    # A minimum that is not managed still leaves `trimtab_desired_replicas` to compute.
    return rules, is_sized_by_slots and rules is not None and (
        rules.demand is not None or why_minimum_is_not_managed(view) is not None
    )


def _is_sustained(view: ServiceView, since: float | None) -> bool:
    """Return whether a condition that began at `since` has lasted for more than one tick."""
    return since is not None and view.now - since >= SUSTAINED_INTERVAL_SHARE * view.policy.spec.interval


def _plan_blocked(
    plan: Plan,
    view: ServiceView,
    rules: Scaling,
    state: ReplicasState,
    *,
    obstacle: Reason | None,
    scheduled: Floor | None,
) -> tuple[Plan, ReplicasState]:
    """Leave a blocked HPA alone, except to reset the minimum of a workload that sleeps or stays at zero."""
    # A short stay at zero is a restart, after which the load will be back.
    has_stayed_at_zero = state.zero_since is not None and view.now - state.zero_since >= STABILIZATION_SECONDS
    is_load_gone = has_stayed_at_zero or state.asleep is not None
    if obstacle is None or obstacle.code is not Code.AtZero or view.hpa is None or not is_load_gone:
        return plan, state
    scheduled_replicas = 0 if scheduled is None else scheduled.replicas
    plan = hpa_plan.reset_minimum_at_zero(plan, view, rules, view.hpa, scheduled_replicas=scheduled_replicas)
    return plan, replace(state, recent_demand=RecentDemandState())


def _guard_context(
    view: ServiceView, load: Load, state: ReplicasState, rules: Scaling, *, hpa: HpaView, scale: ScaleView
) -> GuardContext:
    """Collect the replica counts, the pause and the missing data that the guards check."""
    missing_data = Code.MissingData(what="; ".join(load.level.missing)) if load.level.missing else None
    running = max(scale.spec_replicas, scale.status_replicas, hpa.current_replicas or 0, hpa.desired_replicas or 0)
    is_direct = sets_replicas(view, rules)
    return GuardContext(
        rules,
        view.now,
        state,
        requested_replicas=scale.spec_replicas,
        running_replicas=running,
        why_not_lower=missing_data or preconditions.why_hpa_cannot_scale(hpa, needs_metrics=not is_direct),
        sets_replicas=is_direct,
        pause=parse_pause(hpa.paused, view.now),
    )
