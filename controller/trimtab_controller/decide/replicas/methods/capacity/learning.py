"""Learn the arrivals and the capacity, and let each floor update its state."""

from dataclasses import replace

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.measure.load import Load, settling_seconds
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import count_arrivals, record_work, with_rate
from trimtab_controller.decide.replicas.methods.capacity.fleet_load import observe_fleet, update_averages
from trimtab_controller.decide.replicas.methods.capacity.hit_rate import track_hit_rate
from trimtab_controller.decide.replicas.methods.capacity.latency_slope import record_totals
from trimtab_controller.decide.replicas.methods.capacity.replica_capacity import back_off, learn_capacity
from trimtab_controller.decide.replicas.methods.capacity.silence import capacity_during_silence, track_silence
from trimtab_controller.decide.replicas.methods.capacity.slowdown import track_slowdown
from trimtab_controller.decide.replicas.methods.capacity.surge import (
    arrivals_during_surge,
    capacity_during_surge,
    track_surge,
)
from trimtab_controller.decide.replicas.methods.capacity.unused_replicas import count_missed_requests, unused_replicas
from trimtab_controller.decide.replicas.plan.cpu_target import record_cpu_evidence
from trimtab_controller.decide.replicas.size.crashes import capacity_after_crash, track_crashes
from trimtab_controller.decide.replicas.size.floor import Tick
from trimtab_controller.decide.replicas.size.workers import track_workers
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import ReplicasState


def update_models(
    view: ServiceView, load: Load, rules: Scaling, state: ReplicasState, warm_up_seconds: float
) -> ReplicasState:
    """Update the arrival rate, the replica capacity, the floors and the CPU target's evidence."""
    spec = view.policy.spec
    arrivals = count_arrivals(view, load, state.arrivals)
    elapsed_seconds = 0.0 if state.arrivals is None else min(view.now - state.arrivals.at, spec.signals.window)
    missed_requests = count_missed_requests(view, state.missed_requests, elapsed_seconds)
    unused = unused_replicas(view, missed_requests)
    capacity = state.capacity
    if len(unused) > 1 and capacity is not None:  # replicas that get no requests have not been tried
        capacity = replace(capacity, trial=None)
    if (averages := update_averages(view, load, state.load, arrivals, unused)) is not None:
        observed = observe_fleet(view, load, averages, state.queue_since, rules.min.ceiling)
        capacity = learn_capacity(capacity, observed, warm_up_seconds)
    totals = record_totals(view, state.totals)
    state = replace(
        state, missed_requests=missed_requests, load=averages or state.load, capacity=capacity, totals=totals
    )
    tick = Tick(view, load, state, rules, warm_up_seconds)
    # The history leaves out a surge, because its climb and its drain would look like recurring peaks.
    surge_rps = arrivals_during_surge(tick, state.surge)
    arrivals = record_work(arrivals, state.request_cost) if surge_rps is None else with_rate(arrivals, surge_rps)
    state = _update_floors(tick, replace(state, arrivals=arrivals))
    # New replicas show in the fleet's metrics only after their warm-up, their slow start and one rate window.
    settle_seconds = 0.0 if spec.routing is None else spec.routing.slowStart
    settle_seconds += warm_up_seconds + settling_seconds(view) + 2.0 * spec.interval
    return replace(state, cpu_target=record_cpu_evidence(view, load.level, state.cpu_target, settle_seconds))


def _update_floors(tick: Tick, state: ReplicasState) -> ReplicasState:
    """Let each floor update its own state, and set the capacity to what they have just shown."""
    state = replace(
        state,
        silence=track_silence(tick, state.silence),
        workers=track_workers(tick, state.workers),
        crashes=track_crashes(tick, state.crashes),
        hit_rate=track_hit_rate(tick, state.hit_rate),
        slowdown=track_slowdown(tick, state.slowdown),
        surge=track_surge(tick, state.surge),
    )
    if state.capacity is None:
        return state
    shown = capacity_during_surge(tick, state.surge)
    limits = (shown, capacity_during_silence(tick, state.silence), capacity_after_crash(tick, state.crashes))
    lowest = min((limit for limit in limits if limit is not None), default=None)
    if lowest is None:
        return state
    # Only a surge measures full replicas, so only it can also raise the capacity.
    capacity = min(lowest, shown or state.capacity.capacity)
    return replace(state, capacity=back_off(state.capacity, capacity, tick.view.now))
