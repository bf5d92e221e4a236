"""Collect what argues for more or fewer replicas, from a learned capacity or from slots. All later steps are shared."""

from dataclasses import replace
from typing import NamedTuple

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.hold.stabilization import hold_demand
from trimtab_controller.decide.replicas.hold.surges import update_surges
from trimtab_controller.decide.replicas.measure import gateway_traffic, warmup
from trimtab_controller.decide.replicas.measure.calm import why_not_calm
from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.replicas.measure.open_work import why_sockets_add_no_replicas
from trimtab_controller.decide.replicas.measure.saturation import (
    why_replicas_did_not_help,
    why_violation_adds_no_replicas,
)
from trimtab_controller.decide.replicas.pipeline import Floors, Sizing, compute_ceiling, compute_floors
from trimtab_controller.decide.replicas.plan.bounds import ScalingSignals
from trimtab_controller.decide.replicas.size.by_capacity import estimate_demand
from trimtab_controller.decide.replicas.size.by_slots import estimate_slot_demand
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.decide.replicas.size.floor import Tick
from trimtab_controller.decide.replicas.size.overload import overload_floor
from trimtab_controller.decide.replicas.size.unused_replicas import why_new_replicas_are_unused
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.slots_state import SlotsState


class Pressure(NamedTuple):
    """Why more replicas are wanted in this tick, and the same once it has lasted for two ticks."""

    now: Reason | None
    sustained: Reason | None


class Assessment(NamedTuple):
    """One rule's verdict, and the state with its stabilization window.

    Args:
        held: why more replicas would not help, if they would not.
        under_pressure: whether the SLO is being missed in a way that a step up would fix.
    """

    state: ReplicasState
    demand: DemandEstimate
    signals: ScalingSignals
    floors: Floors
    held: Reason | None
    under_pressure: bool = False


def assess_by_slots(
    view: ServiceView, load: Load, rules: Scaling, state: ReplicasState, slots: SlotsState, *, pressure: Pressure
) -> Assessment:
    """Assess a service from the gateways' counts."""
    warm_up_seconds = warmup.warm_up_seconds(rules.warmUp, state.warm_ups)
    demand, slots = estimate_slot_demand(view, load, state, slots, warm_up_seconds)
    if demand.hold is not None:
        slots = replace(slots, surges=update_surges(view, slots, demand.hold.lasting_replicas, warm_up_seconds))
    state = replace(state, slots=slots)
    demand = hold_demand(view, state, demand, warm_up_seconds)
    floors = compute_floors(
        Tick(view, load, state), Sizing(rules, demand, warm_up_seconds, is_sized_by_slots=True), state
    )
    missing_data = Code.MissingData(what=demand.missing) if slots.complete_since is None else None
    signals = ScalingSignals(
        pressure=None if demand.held else pressure.sustained,
        unhelpful=None,
        pending=warmup.pending_replicas(view, warm_up_seconds, state.pods_missing_since),
        floor=floors.highest,
        stabilized_replicas=demand.state.stabilized_replicas,
        floor_covers_demand=True,
        missing=demand.missing,
        stabilization_reason=demand.stabilization_reason,
        calm_seconds=0.0 if slots.complete_since is None else view.now - slots.complete_since,
        min_replicas_for_load=None if demand.missing else demand.min_replicas_for_load + len(view.ejected),
        scale_in_floor=floors.scale_in,
        not_calm=missing_data,
    )
    capacity = state.capacity and replace(state.capacity, trial=None)  # nothing carries a trial out
    state = replace(state, recent_demand=demand.state, capacity=capacity)
    held = missing_data or demand.held or why_sockets_add_no_replicas(view)
    return Assessment(state, demand, signals, floors, held)


def assess_by_capacity(
    view: ServiceView, load: Load, rules: Scaling, state: ReplicasState, pressure: Pressure
) -> Assessment:
    """Assess a service from its servers' metrics, and the capacity that was learned from them."""
    warm_up_seconds = warmup.warm_up_seconds(rules.warmUp, state.warm_ups)
    unused = why_new_replicas_are_unused(view, state.missed_requests)
    ceiling = compute_ceiling(Tick(view, load, state), state)
    demand = _note_low_priority(view, estimate_demand(view, load, state, warm_up_seconds, unused, ceiling=ceiling))
    demand = hold_demand(view, state, demand, warm_up_seconds)
    if state.slots is not None and state.slots.slots is not None and state.slots.reading.totals.arrivals:
        demand = replace(
            demand, missing=demand.missing or gateway_traffic.missing_traffic(view)
        )  # open work may be hidden
    state = replace(state, recent_demand=demand.state, slots=state.slots and replace(state.slots, needs=()))
    sizing = Sizing(rules, demand, warm_up_seconds, pressure=pressure.sustained, unused=unused)
    floors = compute_floors(Tick(view, load, state), sizing, state)
    follows_demand = rules.demand is not None
    # These floors stand in for a demand that the servers' metrics cannot show, so pressure adds no steps to them.
    has_overload_floor = overload_floor(view) is not None or state.silence is not None
    # With data missing, the trial's floor may be too low, so a fleet that also looks saturated still gets its steps.
    looks_saturated = pressure.now is not None and bool(pressure.now.more)
    trial_replaces_steps = floors.for_trial is not None and (demand.is_complete or not looks_saturated)
    is_at_ceiling = follows_demand and ceiling is not None and len(view.fleet) >= ceiling.replicas
    did_not_help = None if unused else why_replicas_did_not_help(load, state)
    not_calm = why_not_calm(view, load, state, pressure.now) if state.calm_since is None else None
    signals = ScalingSignals(
        pressure=None if did_not_help or is_at_ceiling else pressure.sustained,
        unhelpful=None
        if did_not_help
        else why_violation_adds_no_replicas(view, load, rules, state, pressure=pressure.now, unused=unused),
        pending=warmup.pending_replicas(view, warm_up_seconds, state.pods_missing_since),
        floor=floors.highest,
        stabilized_replicas=demand.state.stabilized_replicas if follows_demand else 0,
        floor_covers_demand=(follows_demand and demand.is_complete) or trial_replaces_steps or has_overload_floor,
        missing=demand.missing,
        stabilization_reason=_explain_stabilization(demand, not_calm) if follows_demand else None,
        calm_seconds=0.0 if state.calm_since is None else view.now - state.calm_since,
        min_replicas_for_load=None if demand.missing else demand.min_replicas_for_load + len(view.ejected),
        scale_in_floor=floors.scale_in,
        not_calm=not_calm,
    )
    under_pressure = signals.pressure is not None and signals.unhelpful is None and not has_overload_floor
    return Assessment(state, demand, signals, floors, did_not_help or demand.held, under_pressure)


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
