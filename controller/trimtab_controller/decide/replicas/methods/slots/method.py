"""Size a fleet from the gateways' counts, and the slots of its servers."""

from dataclasses import dataclass, replace

from trimtab_controller.decide.replicas.hold.surges import update_surges
from trimtab_controller.decide.replicas.measure.gateway_traffic import needs_server_metrics
from trimtab_controller.decide.replicas.measure.load import Load, measure_load
from trimtab_controller.decide.replicas.measure.saturation import Pressure
from trimtab_controller.decide.replicas.measure.warmup import pending_replicas
from trimtab_controller.decide.replicas.methods.slots.busy_replicas import open_work_floor
from trimtab_controller.decide.replicas.methods.slots.open_work import why_sockets_add_no_replicas
from trimtab_controller.decide.replicas.methods.slots.sizing import estimate_slot_demand
from trimtab_controller.decide.replicas.plan.bounds import Assessment, ScalingSignals
from trimtab_controller.decide.replicas.size.crashes import crash_floor
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.decide.replicas.size.floor import Floors, Tick, with_lost_replicas
from trimtab_controller.decide.replicas.size.schedule import schedule_floor
from trimtab_controller.decide.replicas.size.workers import are_workers_in_pods
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import FloorStates, ReplicasState
from trimtab_controller.model.slots_state import SlotsState


@dataclass(frozen=True, slots=True)
class BySlots:
    """The sizing method for servers with slots behind the gateway.

    Args:
        traffic: what the gateways have counted, up to this tick.
    """

    traffic: SlotsState

    def measure(self, view: ServiceView, states: FloorStates) -> Load:
        """Return the whole load, because this method judges a backlog behind a bottleneck itself."""
        load = measure_load(view, are_workers_in_pods=are_workers_in_pods(states.workers))
        return load if needs_server_metrics(view) else replace(load, level=replace(load.level, missing=()))

    def size(self, tick: Tick, state: ReplicasState) -> tuple[DemandEstimate, ReplicasState]:
        """Return the replicas that the arrivals and the backlog need, and the state with any surge noted."""
        demand, slots = estimate_slot_demand(tick.view, tick.load, state, self.traffic, tick.warm_up_seconds)
        if demand.hold is not None:
            surges = update_surges(tick.view, slots, demand.hold.lasting_replicas, tick.warm_up_seconds)
            slots = replace(slots, surges=surges)
        capacity = state.capacity and replace(state.capacity, trial=None)  # nothing carries a trial out
        return demand, replace(state, slots=slots, capacity=capacity)

    def assess(self, tick: Tick, state: ReplicasState, demand: DemandEstimate, pressure: Pressure) -> Assessment:
        """Add the floors that do not correct a learned capacity. The fleet is calm while its counts are complete."""
        view = tick.view
        scheduled = schedule_floor(tick.rules, view.now, view.policy.spec.interval, tick.warm_up_seconds)
        staying = demand.staying_replicas(tick.rules, scheduled, demand.floor)
        floors = Floors(
            scheduled=scheduled,
            overload=crash_floor(tick, state.crashes),
            demand=with_lost_replicas(tick.load, demand.floor),
            scale_in=open_work_floor(view, self.traffic, staying),
        )
        complete_since = self.traffic.complete_since
        missing_data = Code.MissingData(what=demand.missing) if complete_since is None else None
        signals = ScalingSignals(
            pressure=None if demand.held else pressure.sustained,
            unhelpful=None,
            pending=pending_replicas(view, tick.warm_up_seconds, state.pods_missing_since),
            floor=floors.highest,
            stabilized_replicas=demand.state.stabilized_replicas,
            floor_covers_demand=True,
            missing=demand.missing,
            stabilization_reason=demand.stabilization_reason,
            calm_seconds=0.0 if complete_since is None else view.now - complete_since,
            min_replicas_for_load=None if demand.missing else demand.min_replicas_for_load + len(view.ejected),
            scale_in_floor=floors.scale_in,
            not_calm=missing_data,
        )
        return Assessment(demand, signals, floors, missing_data or demand.held or why_sockets_add_no_replicas(view))
