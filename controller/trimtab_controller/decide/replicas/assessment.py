"""Collect what argues for more or fewer replicas, from a learned capacity or from slots. All later steps are shared."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas import admission_load, hit_rate, warmup
from trimtab_controller.decide.replicas.bounds import (
    ScalingSignals,
)
from trimtab_controller.decide.replicas.crashes import crash_floor
from trimtab_controller.decide.replicas.demand import DemandEstimate, estimate_demand
from trimtab_controller.decide.replicas.floor import Floor, highest_floor
from trimtab_controller.decide.replicas.saturation import (
    trial_floor,
    why_replicas_did_not_help,
    why_violation_adds_no_replicas,
)
from trimtab_controller.decide.replicas.schedule import schedule_floor
from trimtab_controller.decide.replicas.slots import scope
from trimtab_controller.decide.replicas.slots.demand import backlog_floor, estimate_slot_demand
from trimtab_controller.decide.replicas.slots.open_work import open_work_floor, why_sockets_add_no_replicas
from trimtab_controller.decide.replicas.unused_replicas import limit_to_running, why_new_replicas_are_unused
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.slots_state import SlotsState


class Assessment(NamedTuple):
    """One rule's verdict, and the state with its stabilization window.

    Args:
        required: the replicas that a schedule, crashes or an overload at the gateways ask for.
        held: why more replicas would not help, if they would not.
        under_pressure: whether the SLO is being missed in a way that a step up would fix.
    """

    state: ReplicasState
    demand: DemandEstimate
    signals: ScalingSignals
    scheduled: Floor | None
    required: Floor | None
    held: Reason | None
    for_trial: Floor | None = None
    under_pressure: bool = False


def assess_by_slots(
    view: ServiceView, rules: Scaling, state: ReplicasState, slots: SlotsState, sustained_pressure: Reason | None
) -> Assessment:
    """Assess a service from the gateways' counts."""
    warm_up_seconds = warmup.warm_up_seconds(rules.warmUp, state.warm_ups)
    demand, slots = estimate_slot_demand(view, state, slots, warm_up_seconds)
    scheduled = schedule_floor(rules, view.now, view.policy.spec.interval, warm_up_seconds)
    required = highest_floor((scheduled, crash_floor(view, state.crashes)))
    signals = ScalingSignals(
        pressure=None if demand.held else sustained_pressure,
        unhelpful=None,
        pending=warmup.pending_replicas(view, warm_up_seconds, state.pods_missing_since),
        floor=highest_floor((required, demand.floor)),
        stabilized_replicas=demand.state.stabilized_replicas,
        floor_covers_demand=True,
        missing=demand.missing,
        stabilization_reason=demand.stabilization_reason,
        calm_seconds=0.0 if slots.complete_since is None else view.now - slots.complete_since,
        min_replicas_for_load=None if demand.missing else demand.min_replicas_for_load + len(view.ejected),
        scale_in_floor=open_work_floor(view, slots),
    )
    capacity = state.capacity and replace(state.capacity, trial=None)  # nothing carries a trial out
    state = replace(state, slots=slots, recent_demand=demand.state, capacity=capacity)
    held = Code.MissingData(what=demand.missing) if slots.complete_since is None else demand.held
    held = held or why_sockets_add_no_replicas(view)
    return Assessment(state, demand, signals, scheduled, required, held)


def assess_by_capacity(
    view: ServiceView, rules: Scaling, state: ReplicasState, pressure: Reason | None, sustained_pressure: Reason | None
) -> Assessment:
    """Assess a service from its servers' metrics, and the capacity that was learned from them."""
    warm_up_seconds = warmup.warm_up_seconds(rules.warmUp, state.warm_ups)
    unused = why_new_replicas_are_unused(view, state.missed_requests)
    demand = _note_low_priority(view, estimate_demand(view, state, warm_up_seconds, unused))
    if state.slots is not None and state.slots.slots is not None and state.slots.reading.totals.arrivals:
        demand = replace(demand, missing=demand.missing or scope.missing_traffic(view))  # open work may be hidden
    state = replace(state, recent_demand=demand.state, slots=state.slots and replace(state.slots, needs=()))
    scheduled = schedule_floor(rules, view.now, view.policy.spec.interval, warm_up_seconds)
    follows_demand = rules.demand is not None
    for_backlog = backlog_floor(view, state.slots, warm_up_seconds) if follows_demand else None
    overload_floor = admission_load.overload_floor(view)
    for_overload = highest_floor((overload_floor, for_backlog, crash_floor(view, state.crashes)))
    required = highest_floor((scheduled, limit_to_running(view, for_overload, unused)))
    for_trial = limit_to_running(view, trial_floor(view, rules, state, sustained_pressure), unused)
    # With data missing, the trial's floor may be too low, so a fleet that also looks saturated still gets its steps.
    looks_saturated = pressure is not None and bool(pressure.more)
    trial_replaces_steps = for_trial is not None and (demand.is_complete or not looks_saturated)
    did_not_help = None if unused else why_replicas_did_not_help(view, state)
    signals = ScalingSignals(
        pressure=None if did_not_help else sustained_pressure,
        unhelpful=None if did_not_help else why_violation_adds_no_replicas(view, rules, state, pressure, unused),
        pending=warmup.pending_replicas(view, warm_up_seconds, state.pods_missing_since),
        floor=highest_floor((required, for_trial, demand.floor if follows_demand else demand.due_jobs_floor)),
        stabilized_replicas=demand.state.stabilized_replicas if follows_demand else 0,
        floor_covers_demand=(follows_demand and demand.is_complete)
        or trial_replaces_steps
        or overload_floor is not None,
        missing=demand.missing,
        stabilization_reason=demand.stabilization_reason if follows_demand else None,
        calm_seconds=0.0 if state.calm_since is None else view.now - state.calm_since,
        min_replicas_for_load=None if demand.missing else demand.min_replicas_for_load + len(view.ejected),
        scale_in_floor=highest_floor(
            (hit_rate.scale_in_floor(view, state.hit_rate), open_work_floor(view, state.slots))
        ),
    )
    under_pressure = signals.pressure is not None and signals.unhelpful is None and overload_floor is None
    return Assessment(state, demand, signals, scheduled, required, did_not_help, for_trial, under_pressure)


def _note_low_priority(view: ServiceView, demand: DemandEstimate) -> DemandEstimate:
    """Add to the demand's reason how much low-priority work was left out of it."""
    if view.low_priority is None or demand.floor is None:
        return demand
    reason = demand.floor.reason.and_(Code.LowPriorityExcluded(share=view.low_priority.work_share))
    return replace(demand, floor=replace(demand.floor, reason=reason))
