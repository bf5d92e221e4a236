"""Compute how many replicas the load will need by the time a replica that is requested now is ready.

    replicas = forecast arrival rate / requests per second that one replica sustains within the SLO

The peak of the last five minutes limits scaling down (`stabilization`). Where the load's history shows that this would
miss the SLO, `error_budget` keeps more.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, fsum, inf

from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.replicas import due_jobs
from trimtab_controller.decide.replicas.admission_load import cold_start_ceiling, surge_rps
from trimtab_controller.decide.replicas.arrival_rate import arrival_rps, earlier_peak_rps
from trimtab_controller.decide.replicas.error_budget import reserve_reason, reserved_peak_rps, update_reserve
from trimtab_controller.decide.replicas.floor import Floor
from trimtab_controller.decide.replicas.forecast import forecast_rps
from trimtab_controller.decide.replicas.stabilization import SCALE_DOWN_MARGIN, STABILIZATION_SECONDS, stabilize
from trimtab_controller.decide.slo import list_instances
from trimtab_controller.decide.stats import sliding_window_max
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import DemandCalculation
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ArrivalsState, RecentDemandState
from trimtab_controller.model.snapshot import Unknown

ROUNDING_MARGIN = 1.0 - 1e-9
"""Keeps 13.000000000000002 replicas from being rounded up to 14."""
SERIAL_REPLICAS_PER_REQUEST = 2.0
"""Servers that are admitted one request at a time may be planned down to half utilisation."""
MAX_REPLICAS = 1_000_000
"""Keeps the result finite. The policy's ceiling is far lower."""


@dataclass(frozen=True, slots=True)
class DemandEstimate:
    """The replicas that the load needs.

    Args:
        floor: the replicas for the forecast load; None if the capacity of a replica is unknown.
        missing: which data is missing, so that the floor may be too low; empty if none is.
        state: the recent peak, for the next tick.
        min_replicas_for_load: the fewest replicas that can serve the current arrival rate.
        stabilization_reason: why more replicas than the floor are kept, if they are.
        in_flight_target: how many requests one replica should have in flight, if that is known.
        due_jobs_floor: the replicas that deferred jobs need, including those for the other requests.
    """

    floor: Floor | None
    missing: str
    state: RecentDemandState
    min_replicas_for_load: int = 0
    stabilization_reason: Reason | None = None
    in_flight_target: float | None = None
    due_jobs_floor: Floor | None = None
    calculation: DemandCalculation | None = None

    @property
    def is_complete(self) -> bool:
        """Return whether the floor is known, and rests on data from every replica."""
        return self.floor is not None and not self.missing


def estimate_demand(
    view: ServiceView,
    arrivals: ArrivalsState,
    before: RecentDemandState,
    rps_per_replica: float | None,
    warm_up_seconds: float,
    *,
    capacity_reason: Reason | None = None,
    max_growth: float = inf,
    min_rps_per_replica: float = 0.0,
) -> DemandEstimate:
    """Estimate the replicas that the forecast load needs, and update the stabilization window.

    Args:
        rps_per_replica: what one replica sustains within the SLO; None if that is not known yet.
        warm_up_seconds: how long a new replica takes to become ready.
        capacity_reason: why `rps_per_replica` is lower than what was learned, if it is.
        max_growth: the multiple of the serving replicas that a rise within the last minute may ask for.
        min_rps_per_replica: the least share of the peak load that each replica must get, whatever the margins.
    """
    missing = _missing_data(view, arrivals)
    current_rps = arrival_rps(arrivals)
    response_seconds = _response_seconds(view)
    queued = max(view.queue.depth if view.queue else 0, 0)
    waiting = queued + view.waiting_at_gateways
    drain_seconds = max(warm_up_seconds, STABILIZATION_SECONDS)
    queue_rps = queued / drain_seconds
    reserve = update_reserve(before.reserve, arrivals, warm_up_seconds, view.policy.spec.slo.quantile)
    earlier_rps = earlier_peak_rps(arrivals, reserve.window_seconds)
    predicted_rps = forecast_rps(arrivals, warm_up_seconds, earlier_rps)
    expected_rps = max(predicted_rps, current_rps + queue_rps, surge_rps(view, current_rps))
    recent_rates = sliding_window_max(before.recent, current_rps, view.now, STABILIZATION_SECONDS)
    peak_rps = recent_rates[0][1]
    reserved_rps = reserved_peak_rps(reserve, arrivals, view.now, peak_rps)

    if not rps_per_replica and view.level.latency and not view.level.slow:
        # The running replicas meet the SLO, so assume that their number is right until more is known.
        rps_per_replica = max(predicted_rps, peak_rps) / len(view.serving)
    if expected_rps > 0.0 and not rps_per_replica:
        return DemandEstimate(None, missing or "what one replica answers within the SLO", before)

    busy_replicas = expected_rps / rps_per_replica if rps_per_replica else 0.0
    due_floor = due_jobs.due_jobs_floor(view, busy_replicas, warm_up_seconds)
    due_replicas = 0 if due_floor is None else due_floor.replicas
    occupied_seconds = response_seconds * _occupancy_factor(view)
    for_forecast = _replicas_for(expected_rps, rps_per_replica, occupied_seconds)
    cold_ceiling = cold_start_ceiling(view)
    settled = reserve.headroom * earlier_rps + queue_rps
    ceiling = cold_ceiling or _growth_ceiling(view, max_growth, _replicas_for(settled, rps_per_replica, inf))
    limit_reason = Code.ColdStartRequests(replicas=ceiling) if cold_ceiling else Code.NewLoad(replicas=ceiling)
    peak_load_rps = max(reserved_rps + queue_rps, surge_rps(view, current_rps))
    if 0 < (batch_ceiling := _replicas_for(peak_load_rps, min_rps_per_replica, inf)) < ceiling:
        ceiling = batch_ceiling
        limit_reason = Code.ServedBesideBatch(replicas=ceiling)
    needed = max(min(for_forecast, ceiling), due_replicas)
    reserved = min(_replicas_for(reserve.headroom * reserved_rps, rps_per_replica, occupied_seconds), ceiling)
    with_margin = _replicas_for(SCALE_DOWN_MARGIN * reserved_rps, rps_per_replica, occupied_seconds)
    stabilized = stabilize(view, before, max(needed, reserved), None if missing else with_margin, warm_up_seconds)

    reason = Code.Demand(
        rate=current_rps, expected=expected_rps, waiting=waiting, serves=rps_per_replica or 0.0, needed=needed
    )
    if view.low_priority is not None:
        reason = reason.and_(Code.LowPriorityExcluded(share=view.low_priority.work_share))
    reason = reason.and_(capacity_reason, limit_reason if for_forecast > ceiling else None)
    reason = reason.and_(None if due_floor is None else due_floor.reason, Code.WarmUp(seconds=warm_up_seconds))
    stabilization_reason = stabilized.reason if needed < stabilized.replicas else None
    floor = Floor(needed, reason)
    if reserved > needed and (evidence := reserve_reason(reserve, reserved, reserved_rps, warm_up_seconds)):
        floor = Floor(reserved, evidence)
        stabilization_reason = Code.RecentDemand(replicas=reserved, minutes=reserve.window_seconds / 60).and_(evidence)
    calculation = None
    if rps_per_replica and current_rps:
        margin = max(expected_rps, reserve.headroom * reserved_rps) / current_rps
        calculation = DemandCalculation("requests/s", current_rps, margin, rps_per_replica, floor.replicas)
    return DemandEstimate(
        calculation=calculation,
        floor=floor,
        missing=missing,
        state=RecentDemandState(recent_rates, stabilized.replicas, reserve, stabilized.raised_at),
        min_replicas_for_load=_replicas_for(current_rps, rps_per_replica, occupied_seconds),
        stabilization_reason=stabilization_reason,
        in_flight_target=_in_flight_target(view, rps_per_replica, response_seconds),
        due_jobs_floor=due_floor,
    )


def _replicas_for(rps: float, rps_per_replica: float | None, response_seconds: float) -> int:
    """Return the replicas that an arrival rate needs: at most one per concurrent request, as more would be idle."""
    if not rps_per_replica or not rps > 0.0:
        return 0
    concurrent_requests = rps * response_seconds
    return ceil(min(rps / rps_per_replica * ROUNDING_MARGIN, concurrent_requests, MAX_REPLICAS))


def _occupancy_factor(view: ServiceView) -> float:
    """Return how many replicas one concurrent request justifies.

    Where gateways admit one request per server, requests queue outside the servers. One replica for each request in
    flight would then mean full utilisation.
    """
    spec = view.policy.spec
    is_serial = spec.admission is not None and spec.concurrency is not None and spec.concurrency.perInstance == 1
    return SERIAL_REPLICAS_PER_REQUEST if is_serial else 1.0


def _growth_ceiling(view: ServiceView, max_growth: float, for_settled_load: int) -> int:
    """Return the most replicas that the load may ask for in this tick."""
    if not view.serving or max_growth == inf:
        return MAX_REPLICAS
    # Beside a batch job, ample headroom is only inferred, which is no reason to withhold the first replica.
    at_least = len(view.serving) + 1 if view.is_rising_beside_batch_load else 0
    return max(ceil(max_growth * len(view.serving)), for_settled_load, at_least)


def _response_seconds(view: ServiceView) -> float:
    """Return the fleet's mean response time in seconds; infinite if that is unknown."""
    reporting = [member.facts for member in view.serving if member.facts.rate is not None]
    in_flight = fsum(metrics.in_flight or 0.0 for metrics in reporting)
    served_rps = fsum(metrics.served for metrics in reporting)
    if served_rps and all(metrics.in_flight is not None for metrics in reporting):
        return in_flight / served_rps  # Little's law
    return view.level.latency or inf  # the SLO's quantile is a safe upper bound for the mean


def _in_flight_target(view: ServiceView, rps_per_replica: float | None, response_seconds: float) -> float | None:
    """Return the requests in flight on one replica at its capacity, reduced while the SLO is violated."""
    latency = view.level.latency
    if not (rps_per_replica and latency and response_seconds < inf):
        return None
    return rps_per_replica * response_seconds * min(1.0, view.policy.spec.slo.latency / latency)


def _missing_data(view: ServiceView, arrivals: ArrivalsState) -> str:
    """Describe the missing data that makes the demand uncertain; empty if there is none."""
    if not view.trusted or not view.service.instances_complete or not view.serving:
        return view.level.missing[0]
    if arrivals.rate_history and view.now < arrivals.rates_valid_at:  # after a gap
        return "rates cover their whole window again soon"
    unreported = [member.name for member in view.serving if member.facts.rate is None and not _is_new(member, view)]
    if unreported:
        return f"no fresh request rate from {list_instances(unreported)}"
    has_completions = any(member.facts.rate for member in view.serving)
    if not has_completions and any(member.facts.in_flight for member in view.serving):
        return "how long requests take: none has finished lately"  # the answers are very long, or the servers hang
    for name, reading in (("queue", view.service.queue), ("admission counters", view.service.admission)):
        if isinstance(reading, Unknown):
            return f"{name}: {reading.reason}"
    return ""


def _is_new(member: Member, view: ServiceView) -> bool:
    """Return whether a replica became ready too recently to have a request rate."""
    ready_at = member.seen.ready_at if member.seen else None
    return bool(ready_at and view.now - ready_at < 2.0 * view.policy.spec.signals.window)
