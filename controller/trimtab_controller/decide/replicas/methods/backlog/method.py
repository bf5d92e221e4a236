"""Size the workers of a queue from what its broker shows."""

from dataclasses import replace
from math import ceil

from trimtab_controller.decide.replicas.measure.load import Load, measure_load
from trimtab_controller.decide.replicas.measure.saturation import Pressure
from trimtab_controller.decide.replicas.measure.warmup import pending_replicas
from trimtab_controller.decide.replicas.methods.backlog.sizing import size_workers, start_state
from trimtab_controller.decide.replicas.methods.backlog.workers import Workers, count_unproven
from trimtab_controller.decide.replicas.plan.bounds import Assessment, ScalingSignals
from trimtab_controller.decide.replicas.size.demand import (
    STABILIZATION_SECONDS,
    DemandEstimate,
    HoldRequest,
    RecentPeak,
)
from trimtab_controller.decide.replicas.size.floor import Floors, Tick, with_lost_replicas
from trimtab_controller.decide.replicas.size.schedule import schedule_floor
from trimtab_controller.decide.stats import sliding_window_max
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.backlog_state import BacklogState
from trimtab_controller.model.plan import ReplicaCapacity
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import FloorStates, RecentDemandState, ReplicasState
from trimtab_controller.model.snapshot import Unknown, known


class ByBacklog:
    """The sizing method for a policy with a `backlog`, unless only the workers' metrics show its flow."""

    def measure(self, view: ServiceView, states: FloorStates) -> Load:  # noqa: ARG002 - it has no such floor
        """Return the whole load, which lacks no data while the backlog and the pods are known."""
        load = measure_load(view)
        backlog = known(view.service.backlog)
        if backlog is None or not view.service.instances_complete:
            return load
        running = len(view.serving) if backlog.running is None else backlog.running  # at least one each, if any waits
        queue = load.queue and replace(load.queue, in_flight=running)
        return replace(load, level=replace(load.level, missing=()), queue=queue)

    def size(self, tick: Tick, state: ReplicasState) -> tuple[DemandEstimate, ReplicasState]:
        """Return the replicas that the arrivals and the backlog need, and the state with this tick's flow."""
        view = tick.view
        backlog = known(view.service.backlog)
        if backlog is None or view.scale is None or view.ready is None:
            interrupted = state.backlog and replace(state.backlog, readable_since=None)
            return DemandEstimate(None, _missing_data(view), state.recent_demand), replace(state, backlog=interrupted)
        slo = view.policy.spec.slo
        workers = Workers(
            view.now,
            view.scale.spec_replicas,
            view.ready,
            slo.latency,
            tick.warm_up_seconds,
            tick.rules.max.ceiling,
            allowed_late_share=1.0 - slo.quantile,
            unproven=count_unproven(view),
            stopping=sum(instance.terminating for instance in view.service.instances),
        )
        before = _resume(tick, workers, state.backlog)
        if not workers.replicas:
            state = replace(state, recent_demand=RecentDemandState())
        sizing = size_workers(workers, backlog, before)
        replicas = sizing.floor.replicas
        earlier_needs = before.needs
        if sizing.held is not None and sizing.held.code is Code.WorkersDoNotHelp:  # so there is no reason to keep them
            earlier_needs = ()
            state = replace(state, recent_demand=RecentDemandState())
        needs = sliding_window_max(earlier_needs, replicas, view.now, STABILIZATION_SECONDS)
        lasting_replicas = sizing.state.lasting_replicas
        speed = sizing.state.rates.speed.per_second
        demand = DemandEstimate(
            floor=sizing.floor,
            missing="",
            state=state.recent_demand,
            min_replicas_for_load=lasting_replicas,
            hold=HoldRequest(lasting_replicas, RecentPeak(ceil(needs[0][1]), STABILIZATION_SECONDS), replicas),
            calculation=sizing.calculation,
            capacity=ReplicaCapacity(speed, is_measured=True, unit="tasks/s") if speed else None,
            load_replicas=replicas,
            peak_replicas=lasting_replicas,
            held=sizing.held,
        )
        return demand, replace(state, backlog=replace(sizing.state, needs=needs, readable_since=before.readable_since))

    def assess(self, tick: Tick, state: ReplicasState, demand: DemandEstimate, pressure: Pressure) -> Assessment:
        """Add the schedules. The demand falls slowly by itself, so the fleet is calm while the backlog is readable."""
        view = tick.view
        floors = Floors(
            scheduled=schedule_floor(tick.rules, view.now, view.policy.spec.interval, tick.warm_up_seconds),
            overload=None,
            demand=with_lost_replicas(tick.load, demand.floor),
            scale_in=None,
        )
        missing_data = Code.MissingData(what=demand.missing) if demand.missing else None
        readable_since = None if state.backlog is None else state.backlog.readable_since
        signals = ScalingSignals(
            pressure=None if demand.held else pressure.sustained,
            unhelpful=None,
            pending=pending_replicas(view, tick.warm_up_seconds, state.pods_missing_since),
            floor=floors.highest,
            stabilized_replicas=demand.state.stabilized_replicas,
            floor_covers_demand=True,
            missing=demand.missing,
            stabilization_reason=demand.stabilization_reason,
            calm_seconds=0.0 if readable_since is None else view.now - readable_since,
            min_replicas_for_load=None if demand.missing else demand.min_replicas_for_load,
            not_calm=missing_data,
        )
        return Assessment(demand, signals, floors, demand.held)


def _resume(tick: Tick, workers: Workers, stored: BacklogState | None) -> BacklogState:
    """Return the state to go on from. Shrinking needs a calm that was seen, and starts within the policy's range."""
    state = stored or start_state(workers)
    if not workers.replicas:  # what the load needed before a sleep must not size the wake
        state = replace(start_state(workers), rates=state.rates)
    state = replace(state, lasting_size=min(state.lasting_size, workers.max_replicas))
    if state.readable_since is not None and tick.view.watched:
        return state
    return replace(state, sized_at=workers.now, readable_since=workers.now)


def _missing_data(view: ServiceView) -> str:
    """Describe why the backlog cannot size the fleet in this tick."""
    backlog = view.service.backlog
    if isinstance(backlog, Unknown):
        return backlog.reason
    return "; ".join(view.level.missing) or "the workload's replicas"
