"""Size a fleet from its servers' metrics, and the capacity that was learned from them."""

from dataclasses import replace

from trimtab_controller.decide.replicas.measure.calm import why_not_calm
from trimtab_controller.decide.replicas.measure.gateway_traffic import missing_traffic
from trimtab_controller.decide.replicas.measure.load import Load, measure_load, without_bottleneck_backlog
from trimtab_controller.decide.replicas.measure.saturation import (
    Pressure,
    why_replicas_did_not_help,
    why_violation_adds_no_replicas,
)
from trimtab_controller.decide.replicas.measure.warmup import pending_replicas
from trimtab_controller.decide.replicas.methods.capacity.hit_rate import scale_in_floor
from trimtab_controller.decide.replicas.methods.capacity.overload import overload_floor, trial_floor
from trimtab_controller.decide.replicas.methods.capacity.silence import silence_floor
from trimtab_controller.decide.replicas.methods.capacity.sizing import estimate_demand
from trimtab_controller.decide.replicas.methods.capacity.slowdown import slowdown_ceiling
from trimtab_controller.decide.replicas.methods.capacity.surge import describe_surge, has_recent_surge, surge_floor
from trimtab_controller.decide.replicas.methods.capacity.unused_replicas import (
    limit_to_running,
    why_new_replicas_are_unused,
)
from trimtab_controller.decide.replicas.methods.slots.busy_replicas import open_work_floor
from trimtab_controller.decide.replicas.methods.slots.sizing import backlog_floor
from trimtab_controller.decide.replicas.plan.bounds import Assessment, ScalingSignals
from trimtab_controller.decide.replicas.size.crashes import crash_floor
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.decide.replicas.size.floor import (
    Floor,
    Floors,
    Tick,
    highest_floor,
    lowest_limit,
    with_lost_replicas,
)
from trimtab_controller.decide.replicas.size.schedule import schedule_floor
from trimtab_controller.decide.replicas.size.workers import are_workers_in_pods, running_workers_floor, workers_floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import FloorStates, ReplicasState


class ByCapacity:
    """The sizing method for LLMs, and for servers whose slots or traffic the gateways do not know."""

    def measure(self, view: ServiceView, states: FloorStates) -> Load:
        """Return the load without a backlog that more replicas would not drain."""
        load = measure_load(view, are_workers_in_pods=are_workers_in_pods(states.workers))
        return without_bottleneck_backlog(view, load)

    def size(self, tick: Tick, state: ReplicasState) -> tuple[DemandEstimate, ReplicasState]:
        """Return the replicas that the forecast load needs, and the state without the slot method's recent needs."""
        view, slots = tick.view, state.slots
        unused = why_new_replicas_are_unused(view, state.missed_requests)
        ceiling = slowdown_ceiling(tick, state.slowdown)
        demand = estimate_demand(view, tick.load, state, tick.warm_up_seconds, unused, ceiling=ceiling)
        demand = _note_low_priority(view, demand)
        demand = replace(demand, calculation=describe_surge(state.surge) or demand.calculation)
        if slots is None:
            return demand, state
        if slots.slots is not None and slots.reading.totals.arrivals:  # open work may be hidden
            demand = replace(demand, missing=demand.missing or missing_traffic(view))
        return demand, replace(state, slots=replace(slots, needs=()))

    def assess(self, tick: Tick, state: ReplicasState, demand: DemandEstimate, pressure: Pressure) -> Assessment:
        """Add the floors, and decide whether pressure takes steps of its own."""
        view, load, rules = tick.view, tick.load, tick.rules
        follows_demand = rules.demand is not None
        unused = why_new_replicas_are_unused(view, state.missed_requests)
        # These floors stand in for a demand that the servers' metrics cannot show, so pressure adds no steps to them.
        stand_in = highest_floor((overload_floor(view), silence_floor(tick, state.silence), surge_floor(state.surge)))
        is_urgent = has_recent_surge(state.surge)
        has_stand_in = stand_in is not None or is_urgent
        ceiling = slowdown_ceiling(tick, state.slowdown)
        floors = _compute_floors(tick, state, demand, pressure, stand_in=stand_in, unused=unused, ceiling=ceiling)
        # With data missing, the trial's floor may be too low, so a fleet that also looks saturated gets its steps.
        looks_saturated = pressure.now is not None and bool(pressure.now.more)
        trial_replaces_steps = floors.trial is not None and (demand.is_complete or not looks_saturated)
        is_at_ceiling = follows_demand and ceiling is not None and len(view.fleet) >= ceiling.replicas
        did_not_help = None if unused else why_replicas_did_not_help(load, state)
        unhelpful = why_violation_adds_no_replicas(view, load, rules, state, pressure=pressure.now, unused=unused)
        not_calm = why_not_calm(view, load, state, pressure.now) if state.calm_since is None else None
        signals = ScalingSignals(
            pressure=None if did_not_help or is_at_ceiling else pressure.sustained,
            unhelpful=None if did_not_help else unhelpful,
            pending=pending_replicas(view, tick.warm_up_seconds, state.pods_missing_since),
            floor=floors.highest,
            stabilized_replicas=demand.state.stabilized_replicas if follows_demand else 0,
            floor_covers_demand=(follows_demand and demand.is_complete) or trial_replaces_steps or has_stand_in,
            missing=demand.missing,
            stabilization_reason=_explain_stabilization(demand, not_calm) if follows_demand else None,
            calm_seconds=0.0 if state.calm_since is None else view.now - state.calm_since,
            min_replicas_for_load=None if demand.missing else demand.min_replicas_for_load + len(view.ejected),
            scale_in_floor=floors.scale_in,
            not_calm=not_calm,
        )
        under_pressure = signals.pressure is not None and signals.unhelpful is None and not has_stand_in
        return Assessment(demand, signals, floors, did_not_help or demand.held, under_pressure, is_urgent)


def _compute_floors(
    tick: Tick,
    state: ReplicasState,
    demand: DemandEstimate,
    pressure: Pressure,
    *,
    stand_in: Floor | None,
    unused: Reason | None,
    ceiling: Floor | None,
) -> Floors:
    """List the floors by role. The first among equals gives the reason.

    Args:
        ceiling: the bound on a slowdown. The demand is already within it.
    """
    view, rules = tick.view, tick.rules

    def bound_guess(*guesses: Floor | None) -> Floor | None:
        """Return the highest of the floors that guess the load, as far as more replicas may help."""
        floor = highest_floor(guesses)
        return floor and lowest_limit((floor, ceiling))

    scheduled = schedule_floor(rules, view.now, view.policy.spec.interval, tick.warm_up_seconds)
    for_demand = demand.due_jobs_floor if rules.demand is None else demand.floor
    guessed = bound_guess(stand_in, workers_floor(tick, state.workers), backlog_floor(tick))
    for_overload = (guessed, crash_floor(tick, state.crashes))
    for_scale_in = (
        scale_in_floor(tick, state.hit_rate),
        open_work_floor(view, state.slots, demand.staying_replicas(rules, scheduled, for_demand)),
        running_workers_floor(tick),
    )
    return Floors(
        scheduled=scheduled,
        overload=limit_to_running(view, highest_floor(for_overload), unused),
        trial=limit_to_running(view, bound_guess(trial_floor(view, rules, state, pressure.sustained)), unused),
        demand=with_lost_replicas(tick.load, for_demand),
        scale_in=highest_floor(for_scale_in),
    )


def _explain_stabilization(demand: DemandEstimate, not_calm: Reason | None) -> Reason | None:
    """Return why replicas are kept. While data is missing or a backlog stands, the recent peak does not expire."""
    reason = demand.stabilization_reason
    if reason is None or not_calm is None:
        return reason
    if not_calm.code is Code.MissingData:
        return not_calm
    return reason.and_(not_calm if not_calm.code is Code.ServerBacklog else None)


def _note_low_priority(view: ServiceView, demand: DemandEstimate) -> DemandEstimate:
    """Add to the demand's reason how much low-priority work was left out of it."""
    if view.low_priority is None or demand.floor is None:
        return demand
    reason = demand.floor.reason.and_(Code.LowPriorityExcluded(share=view.low_priority.work_share))
    return replace(demand, floor=replace(demand.floor, reason=reason))
