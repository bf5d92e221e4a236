"""Compute the replicas of a service with slots from the gateways' counts.

    replicas = arrivals per second x seconds that a request holds a slot x margin / slots of a replica

The margin keeps the wait for a slot within the SLO, and covers a rise during one startup, or the backlog.
If the slots are unknown, the divisor is the measured throughput of a replica, and only a queue adds replicas.
"""

from dataclasses import replace
from math import ceil, sqrt
from typing import NamedTuple

from trimtab_controller.decide.replicas.measure.gateway_traffic import missing_traffic
from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.replicas.measure.slot_speed import (
    SLOW_REQUEST_FACTOR,
    has_known_slots,
    is_contended,
    unit_seconds,
    units_per_replica,
)
from trimtab_controller.decide.replicas.measure.traffic_history import ENOUGH_ARRIVALS, span_of, steady_arrivals
from trimtab_controller.decide.replicas.methods.slots import limits as slot_limits
from trimtab_controller.decide.replicas.methods.slots import queueing
from trimtab_controller.decide.replicas.methods.slots.combined_calls import MEAN_SLO_SHARE, calls_of, recent_calls
from trimtab_controller.decide.replicas.methods.slots.open_work import OpenWork, count_open_work
from trimtab_controller.decide.replicas.size.demand import (
    MAX_REPLICAS,
    STABILIZATION_SECONDS,
    DemandEstimate,
    HoldRequest,
    RecentPeak,
)
from trimtab_controller.decide.replicas.size.due_jobs import due_jobs_floor
from trimtab_controller.decide.replicas.size.floor import Floor, Tick, highest_floor
from trimtab_controller.decide.stats import sliding_window_max
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import BacklogTerms, DemandCalculation, ReplicaCapacity, SlotCalculation
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import CapacityModel, RecentDemandState
from trimtab_controller.model.slots_state import SlotsState

BUDGET_SHARE = 0.8
"""The part of the SLO's error budget for waits under a steady load. Rounding up and the hold add more margin."""
GROWTH_PER_SECOND = 0.3 / 600.0
"""How fast the load may rise unannounced during a startup. Higher costs replicas where startups are slow."""
NOISE_DEVIATIONS = 3.0
"""A rise within this many standard errors starts no replica. More saves starts, and follows a real rise later."""
DRAIN_STARTUP_SHARE = 0.25
"""A backlog gets at least this share of a startup time to drain. Less starts replicas that find it gone."""
USUAL_WAIT_SHARE = 0.5
"""A queue within this part of the planned wait is no backlog, as the margin allows for it. More meets a surge later."""
MIN_SLACK = 0.2
"""The shortest wait to plan for, in request durations. Less adds replicas that hardly shorten any response."""
DEFAULT_SLACK = 1.0
"""The wait to plan for, in request durations, without a stated target that a mean request can meet."""
UNPROVEN_THROUGHPUT = 1.2
"""A scale-down gives a replica with several slots at most this multiple of what it has served, in case it has fewer."""


class Sizing(NamedTuple):
    """The replicas for the current load.

    Args:
        steady_replicas: the part of the floor that the arrival rate needs, without the backlog.
        busy_replicas: the replicas that the arrivals and the backlog fill, without a margin.
        held: why the floor is lower than the arithmetic asks for, if it is.
    """

    floor: Floor
    steady_replicas: int
    busy_replicas: float
    arrival_rps: float
    calculation: DemandCalculation | None
    held: Reason | None = None


class _Count(NamedTuple):
    """The replicas for one load, with and without its backlog, and the slots that both fill."""

    replicas: int
    steady_replicas: int
    busy_slots: float
    backlog_slots: float


def size_fleet(view: ServiceView, state: SlotsState, warm_up_seconds: float) -> Sizing:
    """Return the replicas that the arrivals and the backlog need, as far as more replicas can help."""
    work = count_open_work(view, state)
    if state.speed.request_seconds:
        sizing = _size_for_load(view, state, work, warm_up_seconds)
    else:
        requests = work.running + work.waiting + work.in_servers
        at_once = ceil(requests / units_per_replica(state))
        sizing = Sizing(Floor(at_once, Code.OpenWork(requests=requests, replicas=at_once)), 0, at_once, 0.0, None)
    limit = slot_limits.growth_limit(view, state, work, sizing.arrival_rps)
    if limit is None or limit.replicas >= sizing.floor.replicas:
        return sizing
    return sizing._replace(
        floor=Floor(limit.replicas, sizing.floor.reason.and_(limit.reason)),
        steady_replicas=min(sizing.steady_replicas, limit.replicas),
        busy_replicas=min(sizing.busy_replicas, limit.replicas),
        held=limit.reason,
    )


def _slack(view: ServiceView, seconds: float, call_size: float) -> float:
    """Return the wait to plan for, in request durations. A member of a combined call takes as long as all of it."""
    slo = view.policy.spec.slo
    is_binding = slo.sets_latency_target and seconds < slo.latency
    # A backlog forms longer calls than the target allows, but they end with it.
    call_durations = min(SLOW_REQUEST_FACTOR * call_size, MEAN_SLO_SHARE * slo.latency / seconds)
    return max(
        slo.latency / seconds - max(call_durations, SLOW_REQUEST_FACTOR), MIN_SLACK if is_binding else DEFAULT_SLACK
    )


def _size_for_load(view: ServiceView, state: SlotsState, work: OpenWork, warm_up_seconds: float) -> Sizing:
    """Size a fleet whose request duration is known. It grows only if it would without the noise in its load."""
    slo = view.policy.spec.slo
    slots = units_per_replica(state)
    calls = recent_calls(slo, state)
    seconds = unit_seconds(state) * calls.time_share
    slack = _slack(view, seconds, calls.size)
    waiting = 0.0 if work.is_blocked else work.waiting
    at_once = ceil((work.running + work.waiting + work.in_servers) / slots)
    arrivals, span_seconds = steady_arrivals(state.spans)
    # Requests that arrive together are a backlog, not a rate, so they are spread over the time that they may wait.
    rps = max(
        arrivals / max(span_seconds, slack * seconds), _sustained_rps(state, slack * seconds, arrivals, span_seconds)
    )
    rps *= _own_share(view)
    drain_seconds = max(slack * seconds - warm_up_seconds, slack * seconds / 2.0, DRAIN_STARTUP_SHARE * warm_up_seconds)
    in_servers = slot_limits.queued_in_servers(view, state, work, rps)

    def count_replicas(load_slots: float) -> _Count:
        busy_slots = min(load_slots * (1.0 + GROWTH_PER_SECOND * warm_up_seconds), MAX_REPLICAS)
        steady = queueing.replicas_for(busy_slots, slots, slack, BUDGET_SHARE * (1.0 - slo.quantile))
        if span_seconds < seconds:  # too short to tell a new rate from a single burst
            steady = min(steady, max(at_once, ceil(load_slots / slots)))
        usual_queue = USUAL_WAIT_SHARE * slack * min(busy_slots, work.running) if has_known_slots(state) else 0.0
        backlog_slots = max(waiting - usual_queue, 0.0) * seconds / drain_seconds
        # New replicas cannot take a queue inside a server. They can only relieve it of the new arrivals.
        backlog_slots += min(max(in_servers - usual_queue, 0.0) * seconds / drain_seconds, busy_slots)
        with_backlog = min(ceil((busy_slots + backlog_slots) / slots), at_once)
        return _Count(max(steady, with_backlog), steady, busy_slots, backlog_slots)

    replicas, steady, busy_slots, backlog_slots = count_replicas(rps * seconds)
    current = 0 if view.scale is None else view.scale.spec_replicas
    if replicas > current >= count_replicas(_without_noise(view, state, rps * seconds, arrivals)).replicas:
        replicas = current
        steady = min(steady, current)
    waiting += in_servers
    margin = replicas * slots / (rps * seconds) if rps else 1.0
    figures = ("requests/s", rps, margin, slots / seconds, replicas)
    backlog = BacklogTerms(round(waiting), rps, backlog_slots / seconds, replicas * slots / seconds)
    if has_known_slots(state):
        calculation: DemandCalculation = SlotCalculation(*figures, seconds, slots, round(waiting), backlog=backlog)
        reason = Code.SlotDemand(rate=rps, seconds=seconds, waiting=waiting, slots=slots, needed=replicas)
    else:
        calculation = DemandCalculation(*figures, backlog=backlog)
        expected_rps = (busy_slots + backlog_slots) / seconds
        reason = Code.Demand(rate=rps, expected=expected_rps, waiting=waiting, serves=1.0 / seconds, needed=replicas)
    busy_replicas = min((rps * seconds + backlog_slots) / slots, replicas)
    return Sizing(Floor(replicas, reason), steady, busy_replicas, rps, calculation)


def _without_noise(view: ServiceView, state: SlotsState, load_slots: float, arrivals: float) -> float:
    """Return the last half hour's mean load if chance explains the rise above it, and otherwise the load."""
    history = state.spans[-1]
    mean_slots = _own_share(view) * history.slot_seconds / history.seconds
    mean_slots *= calls_of(view.policy.spec.slo, history).time_share
    # Fewer arrivals mean a sudden change or rare requests, and neither can wait for more evidence.
    standard_error = load_slots / sqrt(max(arrivals, ENOUGH_ARRIVALS))
    is_noise = 0.0 < load_slots - mean_slots < NOISE_DEVIATIONS * standard_error
    return mean_slots if is_noise else load_slots


def _sustained_rps(state: SlotsState, wait_seconds: float, arrivals: float, span_seconds: float) -> float:
    """Return as much of the latest rate as a whole waiting time confirms. Many arrivals make that rate's span short."""
    span = span_of(state.spans, seconds=wait_seconds)
    confirmed_rps = max(span.arrived / max(span.seconds, wait_seconds), span.finished / span.seconds)
    return min(arrivals / span_seconds, confirmed_rps)


def _own_share(view: ServiceView) -> float:
    """Return the scaled workload's share of the servers, beside canaries."""
    others = sum(instance.serving and instance.name in view.service.others for instance in view.service.instances)
    return len(view.serving) / (len(view.serving) + others) if view.serving else 1.0


def backlog_floor(tick: Tick) -> Floor | None:
    """Return the replicas for requests that pile up, which the capacity model sees only once they have finished."""
    view, state = tick.view, tick.model.slots
    if tick.rules.demand is None or state is None or not state.spans:
        return None
    if not slot_limits.has_queue(view, state, count_open_work(view, state)):
        return None
    return size_fleet(view, state, tick.warm_up_seconds).floor


def estimate_slot_demand(
    view: ServiceView, load: Load, model: CapacityModel, slots: SlotsState, warm_up_seconds: float
) -> tuple[DemandEstimate, SlotsState]:
    """Estimate the replicas that the load needs, and update their recent peak."""
    sizing = size_fleet(view, slots, warm_up_seconds)
    hold_seconds = max(STABILIZATION_SECONDS, warm_up_seconds)
    current = 0 if view.scale is None else view.scale.spec_replicas
    earlier_needs = slots.needs or ((view.now, current),)  # a fleet keeps its size while the rule first watches it
    if view.scale is not None and not current:
        earlier_needs = ()
        model = replace(model, recent_demand=RecentDemandState())
    needs = sliding_window_max(earlier_needs, sizing.steady_replicas, view.now, hold_seconds)
    slots = replace(slots, needs=needs)
    peak = RecentPeak(max(int(needs[0][1]), _proven_replicas(view, slots, sizing.arrival_rps)), hold_seconds)
    for_due_jobs = due_jobs_floor(view, sizing.busy_replicas, warm_up_seconds)
    calculation = sizing.calculation
    estimate = DemandEstimate(
        floor=highest_floor((sizing.floor, for_due_jobs)),
        missing=_missing_data(view, load, slots),
        state=model.recent_demand,
        min_replicas_for_load=ceil(sizing.busy_replicas),
        hold=HoldRequest(sizing.steady_replicas, peak, sizing.floor.replicas),
        in_flight_target=slots.slots,
        due_jobs_floor=for_due_jobs,
        calculation=calculation,
        capacity=None if calculation is None else ReplicaCapacity(calculation.capacity, has_known_slots(slots)),
        load_replicas=max(sizing.busy_replicas, 0 if for_due_jobs is None else for_due_jobs.replicas),
        peak_replicas=sizing.busy_replicas,
        held=sizing.held,
    )
    return estimate, slots


def _proven_replicas(view: ServiceView, state: SlotsState, arrival_rps: float) -> int:
    """Return the replicas that can serve a rate even if most of their slots add no throughput."""
    if not arrival_rps:
        return 0
    factor = 1.0 if is_contended(state) else UNPROVEN_THROUGHPUT
    seconds = state.speed.request_seconds * recent_calls(view.policy.spec.slo, state).time_share
    return ceil(arrival_rps / max(factor * state.speed.peak_rps, 1.0 / seconds))


def _missing_data(view: ServiceView, load: Load, state: SlotsState) -> str:
    """Describe the missing data that forbids a scale-down; empty if there is none."""
    if missing := missing_traffic(view) or "; ".join(load.level.missing):
        return missing
    if not view.serving:
        return str(Code.NoneReady())
    if slot_limits.is_failing(state):
        return "how long requests take: most of them fail"
    if not state.speed.request_seconds and state.reading.open_requests:
        return "how long requests take: none has finished yet"
    return ""
