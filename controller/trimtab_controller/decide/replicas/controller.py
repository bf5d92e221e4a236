"""The scaling rule from top to bottom: measure, size, hold and plan."""

from dataclasses import replace

from trimtab_controller.decide.replicas.hold.stabilization import hold_demand
from trimtab_controller.decide.replicas.learning import update_state
from trimtab_controller.decide.replicas.measure import saturation
from trimtab_controller.decide.replicas.measure.gateway_traffic import track_traffic
from trimtab_controller.decide.replicas.measure.warmup import learn_warm_up
from trimtab_controller.decide.replicas.methods.backlog.workers import with_consumers_as_ready
from trimtab_controller.decide.replicas.methods.choice import choose_method, is_sized_by_backlog
from trimtab_controller.decide.replicas.plan.autoscaler import plan_scaling
from trimtab_controller.decide.replicas.plan.scale_to_zero import plan_sleep_and_wake
from trimtab_controller.decide.replicas.size.floor import Tick
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.replicas_state import ReplicasState


def decide_scaling(view: ServiceView, state: ReplicasState, plan: Plan) -> tuple[Plan, ReplicasState]:
    """Add the scaling decision to the plan; return it and the next state."""
    state = replace(state, slots=track_traffic(view, state.slots))
    sized_view = view
    if is_sized_by_backlog(view, state):
        sized_view = with_consumers_as_ready(view)
    elif state.backlog is not None:  # it would be outdated by the time that it is used again
        state = replace(state, backlog=None)
    startups, warm_up_seconds = learn_warm_up(sized_view.without_canaries(), state.warm_ups, state.hpa_seen_at)
    plan, state = _plan_autoscaler(sized_view, replace(state, warm_ups=startups), plan, warm_up_seconds)
    plan, state = plan_sleep_and_wake(view, state, plan, warm_up_seconds)
    return plan if plan.scale is None else replace(plan, resize=None), state


def _plan_autoscaler(
    view: ServiceView, state: ReplicasState, plan: Plan, warm_up_seconds: float
) -> tuple[Plan, ReplicasState]:
    """Add the HPA's bounds and targets, the desired replicas and any overload to the plan; return it and the state."""
    method, rules = choose_method(view, state)
    view = view.without_canaries()

    # 1. Measure the load, and learn from it. Clients are told of an overload even without scaling rules.
    load = method.measure(view, state)
    reason = saturation.scale_up_pressure(view, load, is_on_trial=saturation.is_trying_replicas(view, rules, state))
    state = update_state(view, load, rules, state, reason, warm_up_seconds=warm_up_seconds)
    pressure = saturation.confirm_pressure(view, reason, state.pressure_since)
    is_on_trial = saturation.is_trying_replicas(view, rules, state)
    on_clients = saturation.pressure_on_clients(view, load, pressure.sustained, is_on_trial=is_on_trial)
    overload = saturation.detect_overload(view, rules, on_clients)
    plan = replace(plan, overload=overload, publish=plan.publish and replace(plan.publish, overload=overload))
    if rules is None:
        return plan, state

    # 2. Size the fleet for that load.
    tick = Tick(view, load, state, rules, warm_up_seconds)
    demand, state = method.size(tick, state)

    # 3. Hold the replicas that should stay, and add the method's floors.
    demand = hold_demand(view, state, demand, warm_up_seconds)
    state = replace(state, recent_demand=demand.state)
    assessment = method.assess(tick, state, demand, pressure)

    # 4. Plan the write.
    return plan_scaling(plan, tick, state, assessment, on_clients)
