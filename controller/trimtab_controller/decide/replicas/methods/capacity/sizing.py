"""Compute how many replicas the load will need by the time a replica that is requested now is ready.

    replicas = arriving work x margin / work that one replica sustains within the SLO

The margin covers the trend and the backlog, or the recent peak and its reserve if that is more.
"""

from dataclasses import dataclass, replace
from math import ceil, fsum, inf

from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.replicas.measure.admission_load import cold_start_ceiling, surge_rps
from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.replicas.measure.trial import MIN_IN_FLIGHT
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import arrival_rps, peak_work
from trimtab_controller.decide.replicas.methods.capacity.fleet_load import tokens_per_request
from trimtab_controller.decide.replicas.methods.capacity.forecast import expected_rise
from trimtab_controller.decide.replicas.methods.capacity.overload import queue_floor
from trimtab_controller.decide.replicas.methods.capacity.replica_capacity import is_far_above_earlier_load, planned_work
from trimtab_controller.decide.replicas.methods.capacity.reserve import reserve_reason, update_reserve
from trimtab_controller.decide.replicas.methods.capacity.unused_replicas import limit_to_running
from trimtab_controller.decide.replicas.size import due_jobs
from trimtab_controller.decide.replicas.size.demand import (
    MAX_REPLICAS,
    STABILIZATION_SECONDS,
    DemandEstimate,
    HoldRequest,
    RecentPeak,
)
from trimtab_controller.decide.replicas.size.floor import Floor, highest_floor, lowest_limit
from trimtab_controller.decide.slo import list_instances
from trimtab_controller.decide.stats import sliding_window_max
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.capacity_state import ArrivalsState, Reserve
from trimtab_controller.model.plan import BacklogTerms, DemandCalculation, ReplicaCapacity
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import CapacityModel
from trimtab_controller.model.snapshot import Unknown

ROUNDING_MARGIN = 1.0 - 1e-9
"""Keeps 13.000000000000002 replicas from being rounded up to 14."""
SCALE_DOWN_MARGIN = 1.2
"""A replica is removed only if the others can serve this multiple of the peak. Lower saves replicas, but noise then
restarts them.
"""
DRAIN_STARTUPS = 2.0
"""A stored backlog gets at least this many startup times to drain. Fewer start replicas that find it gone."""
MAX_UNCONFIRMED_GROWTH = 2
"""How far a new load may multiply a fleet whose capacity is only a lower bound. Higher overshoots on the first day."""


@dataclass(frozen=True, slots=True)
class _Rates:
    """The load to plan for, in requests/s of the current cost.

    Args:
        expected: the current rate with its trend and the backlog.
        recent_peak: the highest rate within the shortest scale-down window.
        peak: the same within the reserve's window.
        confirmed: the load that the replicas are seen to sustain, with its trend and the request queue's backlog.
        without_queue: the expected rate without the backlog of the workers' queue.
        waiting: the backlog, in requests.
        draining: the rate that clears the backlog in time.
    """

    current: float
    expected: float
    recent_peak: float
    peak: float
    confirmed: float
    without_queue: float
    waiting: float
    draining: float


def estimate_demand(
    view: ServiceView,
    load: Load,
    model: CapacityModel,
    warm_up_seconds: float,
    unused: Reason | None = None,
    *,
    ceiling: Floor | None = None,
) -> DemandEstimate:
    """Estimate the replicas that the forecast load needs, and update its recent peak.

    Args:
        unused: set while new replicas get no requests, so that the load must not add more.
        ceiling: the most replicas that the load may ask for.
    """
    arrivals = model.arrivals or ArrivalsState(view.now)
    before = model.recent_demand
    missing = _missing_data(view, load, arrivals)
    reserve = update_reserve(before.reserve, arrivals, warm_up_seconds, view.policy.spec.slo.quantile)
    arriving_work = model.request_cost * arrival_rps(arrivals)
    recent = sliding_window_max(before.recent, arriving_work, view.now, Reserve().window_seconds)
    demand_state = replace(before, recent=recent, reserve=reserve)
    rates = _plan_rates(view, load, arrivals, replace(model, recent_demand=demand_state), warm_up_seconds)
    for_queue = limit_to_running(view, queue_floor(view, load, model.queue_since), unused)
    for_queue = for_queue and lowest_limit((for_queue, ceiling))

    capacity = _replica_capacity(model)
    rps_per_replica = _assume_capacity(view, load, rates) if capacity is None else capacity.rps
    if rates.expected > 0.0 and not rps_per_replica:
        return DemandEstimate(for_queue, missing or "what one replica answers within the SLO", before)
    response_seconds = _response_seconds(view, load)
    rps_per_replica = max(rps_per_replica, MIN_IN_FLIGHT / response_seconds)

    limit = _growth_limit(view, load, model, capacity, _replicas_for(rates.confirmed, rps_per_replica))
    limit = _within_maximum_concurrency(load, limit, _replicas_for(rates.without_queue, rps_per_replica))
    limit = lowest_limit((limit, ceiling))
    if unused is not None:
        limit = limit_to_running(view, limit or Floor(MAX_REPLICAS, unused), unused)
    for_load, reserved = _load_floors(rates, reserve, rps_per_replica, limit, warm_up_seconds)
    for_load = replace(for_load, reason=for_load.reason.and_(_trial_reason(model)))
    busy_replicas = rates.expected / rps_per_replica if rps_per_replica else 0.0
    for_due_jobs = due_jobs.due_jobs_floor(view, busy_replicas, warm_up_seconds)
    floor = highest_floor((for_load, for_due_jobs, for_queue)) or for_load
    is_set_by_load = floor is for_load
    load_replicas = min(busy_replicas * ROUNDING_MARGIN, floor.replicas) if is_set_by_load else floor.replicas
    may_fall = not missing and not load.has_server_backlog
    with_margin = _replicas_for(SCALE_DOWN_MARGIN * rates.recent_peak, rps_per_replica) if may_fall else None
    if model.slots is not None and model.slots.slots is not None and view.scale is not None:
        reserved = min(reserved, view.scale.spec_replicas)  # a past peak must not undo the slot rule's scale-down
    peak = RecentPeak(with_margin, reserve.window_seconds)
    hold = HoldRequest(max(floor.replicas, reserved), peak, floor.replicas)
    if reserved > floor.replicas and (evidence := reserve_reason(reserve, reserved, rates.peak, warm_up_seconds)):
        floor = Floor(reserved, evidence)
        hold = hold._replace(evidence=evidence)
    return DemandEstimate(
        floor=floor,
        missing=missing,
        state=demand_state,
        min_replicas_for_load=_replicas_for(rates.current, rps_per_replica),
        hold=hold,
        in_flight_target=_in_flight_target(view, load, rps_per_replica, response_seconds),
        due_jobs_floor=for_due_jobs,
        calculation=None if capacity is None else _describe(model, rates, reserve, rps_per_replica),
        capacity=capacity,
        load_replicas=load_replicas,
        held=ceiling.reason if ceiling is not None and load.is_behind and busy_replicas > ceiling.replicas else None,
        peak_replicas=rates.recent_peak / rps_per_replica if rps_per_replica else 0.0,
    )


def _plan_rates(
    view: ServiceView, load: Load, arrivals: ArrivalsState, model: CapacityModel, warm_up_seconds: float
) -> _Rates:
    """Forecast the work, and convert it to requests/s."""
    request_cost = model.request_cost
    reserve = model.recent_demand.reserve
    current = arrival_rps(arrivals)
    # A trial gives a replica less of the current load, but not of earlier peaks, which may be a backlog that drained.
    peak_share = planned_work(model.capacity) / model.capacity.capacity if model.capacity else 1.0
    recent_peak = max(current, peak_share * model.recent_demand.recent[0][1] / request_cost)
    waiting = load.queued + load.at_gateways + load.in_servers
    drain_seconds = max(warm_up_seconds, STABILIZATION_SECONDS)
    if load.has_stored_backlog:  # any new replica can take this work, so the target decides
        drain_seconds = min(drain_seconds, max(view.policy.spec.slo.latency, DRAIN_STARTUPS * warm_up_seconds))
    rise = expected_rise(arrivals, warm_up_seconds) / request_cost
    served_rps = 0.0
    if model.load is not None and model.capacity is not None:
        served_rps = len(view.serving) * min(model.load.served_rps, planned_work(model.capacity) / request_cost)
    waiting_elsewhere = waiting - (load.in_workers_queue or 0)
    return _Rates(
        current=current,
        expected=max(current + rise + waiting / drain_seconds, surge_rps(view, current)),
        recent_peak=recent_peak,
        peak=max(recent_peak, peak_share * peak_work(arrivals, view.now - reserve.window_seconds) / request_cost),
        confirmed=reserve.headroom * served_rps + rise + load.queued / drain_seconds,
        without_queue=max(current + rise + waiting_elsewhere / drain_seconds, surge_rps(view, current)),
        waiting=waiting,
        draining=waiting / drain_seconds,
    )


def _replica_capacity(model: CapacityModel) -> ReplicaCapacity | None:
    """Return the requests/s that one replica sustains, or None if nothing is known yet."""
    if model.capacity is None:
        return None
    has_saturated = model.capacity.ceiling is not None or model.capacity.cache_full_at is not None
    return ReplicaCapacity(planned_work(model.capacity) / model.request_cost, is_measured=has_saturated)


def _trial_reason(model: CapacityModel) -> Reason | None:
    """Return a reason if the replicas are planned with less work than their capacity, to see whether that helps."""
    trial = None if model.capacity is None else model.capacity.trial
    return None if trial is None or trial.has_failed else Code.TryingReplicas(share=trial.target / trial.baseline)


def _assume_capacity(view: ServiceView, load: Load, rates: _Rates) -> float:
    """Assume that a fleet within the SLO has the right size until more is known. Return 0 for any other."""
    return rates.peak / len(view.serving) if load.level.latency and not load.level.slow else 0.0


def _growth_limit(
    view: ServiceView, load: Load, model: CapacityModel, capacity: ReplicaCapacity | None, confirmed_replicas: int
) -> Floor | None:
    """Return the most replicas that a new load may ask for while the capacity may be far too low; otherwise None.

    A rise shows in the arrivals a rate window before it shows what the replicas can serve. Until then, the fleet grows
    only if it is not known to be healthy.
    """
    if replicas := cold_start_ceiling(view, load.queued):
        return Floor(replicas, Code.ColdStartRequests(replicas=replicas))
    if not view.serving or (capacity is not None and capacity.is_measured):
        return None
    has_queue = model.queue_since not in {None, view.now}
    is_overloaded = has_queue or load.level.slow or load.level.failing or load.level.latency is None
    if is_overloaded and model.capacity is not None and not is_far_above_earlier_load(model.capacity):
        return None  # the replicas were nearly full already, so the estimate cannot be far too low
    replicas = max(len(view.serving) * (MAX_UNCONFIRMED_GROWTH if is_overloaded else 1), confirmed_replicas)
    return Floor(replicas, Code.NewLoad(replicas=replicas))


def _within_maximum_concurrency(load: Load, limit: Floor | None, for_other_load: int) -> Floor | None:
    """Lower a growth limit to the replicas that the workers' backlog can fill, or that the other load needs."""
    usable = load.usable
    if usable is None:
        return limit
    replicas = max(usable.replicas, for_other_load)
    return Floor(replicas, usable.reason) if limit is None or replicas < limit.replicas else limit


def _load_floors(
    rates: _Rates, reserve: Reserve, rps_per_replica: float, limit: Floor | None, warm_up_seconds: float
) -> tuple[Floor, int]:
    """Return the replicas for the expected load and those for the reserve, both within the growth limit."""
    needed = _replicas_for(rates.expected, rps_per_replica)
    reserved = _replicas_for(reserve.headroom * rates.peak, rps_per_replica)
    why_limited = None
    if limit is not None:
        why_limited = limit.reason if needed > limit.replicas else None
        needed = min(needed, limit.replicas)
        reserved = min(reserved, limit.replicas)
    reason = Code.Demand(
        rate=rates.current, expected=rates.expected, waiting=rates.waiting, serves=rps_per_replica, needed=needed
    )
    return Floor(needed, reason.and_(why_limited, Code.WarmUp(seconds=warm_up_seconds))), reserved


def _describe(model: CapacityModel, rates: _Rates, reserve: Reserve, rps_per_replica: float) -> DemandCalculation:
    """Return the calculation in tokens, or in requests for servers without them."""
    tokens = tokens_per_request(model.load)
    planned_rps = max(rates.expected, reserve.headroom * rates.peak)
    arriving_rps = rates.current or planned_rps
    return DemandCalculation(
        unit="tokens/s" if tokens > 1.0 else "requests/s",
        arriving=tokens * arriving_rps,
        margin=planned_rps / arriving_rps if arriving_rps else 1.0,
        capacity=tokens * rps_per_replica,
        replicas=_replicas_for(planned_rps, rps_per_replica),
        backlog=BacklogTerms(
            round(rates.waiting), tokens * rates.current, tokens * rates.draining, tokens * planned_rps
        ),
    )


def _replicas_for(rps: float, rps_per_replica: float) -> int:
    """Return the replicas that an arrival rate needs."""
    return ceil(min(rps / rps_per_replica * ROUNDING_MARGIN, MAX_REPLICAS)) if rps_per_replica else 0


def _response_seconds(view: ServiceView, load: Load) -> float:
    """Return the fleet's mean response time in seconds; infinite if that is unknown."""
    reporting = [member.facts for member in view.serving if member.facts.rate is not None]
    in_flight = fsum(metrics.in_flight or 0.0 for metrics in reporting)
    served_rps = fsum(metrics.served for metrics in reporting)
    if served_rps and in_flight and all(metrics.in_flight is not None for metrics in reporting):
        return in_flight / served_rps or inf  # Little's law
    return load.level.latency or inf  # the SLO's quantile is a safe upper bound for the mean


def _in_flight_target(view: ServiceView, load: Load, rps_per_replica: float, response_seconds: float) -> float | None:
    """Return the requests in flight on one replica at its capacity, reduced while the SLO is violated."""
    latency = load.level.latency
    if not (rps_per_replica and latency and response_seconds < inf):
        return None
    return rps_per_replica * response_seconds * min(1.0, view.policy.spec.slo.latency / latency)


def _missing_data(view: ServiceView, load: Load, arrivals: ArrivalsState) -> str:
    """Describe the missing data that makes the demand uncertain; empty if there is none."""
    if not view.trusted or not view.service.instances_complete or not view.serving:
        return load.level.missing[0]
    if arrivals.rate_history and view.now < arrivals.rates_valid_at:  # after a gap
        return "rates cover their whole window again soon"
    unreported = [member.name for member in view.serving if member.facts.rate is None and not _is_new(member, view)]
    if unreported:
        return f"no fresh request rate from {list_instances(unreported)}"
    has_completions = any(member.facts.rate for member in view.serving)
    if not has_completions and any(member.facts.in_flight for member in view.serving):
        return "how long requests take: none has finished lately"  # the answers are very long, or the servers hang
    service = view.service
    for name, reading in (("queue", service.queue), ("jobs", service.jobs), ("admission counters", service.admission)):
        if isinstance(reading, Unknown):
            return f"{name}: {reading.reason}"
    return ""


def _is_new(member: Member, view: ServiceView) -> bool:
    """Return whether a replica became ready too recently to have a request rate."""
    ready_at = member.seen.ready_at if member.seen else None
    return bool(ready_at and view.service.metrics_at - ready_at < 2.0 * view.policy.spec.signals.window)
