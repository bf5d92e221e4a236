"""Size a fleet that a rise of the load has overrun, although its servers count only finished requests.

The slope of the latency gives the arrivals, and the late servers show what a full replica finishes. A latency that
jumps also reads as a rise, so a surge begins only if those servers finish at least as much as they have before.
"""

from dataclasses import replace
from math import ceil
from statistics import fmean

from trimtab_controller.decide.replicas.measure.fleet_load import has_full_window
from trimtab_controller.decide.replicas.measure.latency_slope import (
    SlopeReading,
    read_slope,
    record_fleet,
    record_scrapes,
)
from trimtab_controller.decide.replicas.measure.load import settling_seconds
from trimtab_controller.decide.replicas.measure.trial import CLEAR_CHANGE
from trimtab_controller.decide.replicas.size.demand import STABILIZATION_SECONDS
from trimtab_controller.decide.replicas.size.floor import Floor, Tick
from trimtab_controller.decide.replicas.size.overload import UTILISATION_TARGET
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import SurgeCalculation
from trimtab_controller.model.reason import Code
from trimtab_controller.model.surge_state import Surge, SurgeState

DRAINING_UTILISATION = 0.6
"""The share of a full replica's throughput that is planned with. Higher lowers the peak, but drains more slowly."""
CLEAR_RISE = 1.2
"""A surge exceeds the highest load within the SLO by this factor, beyond two standard errors. Lower reacts to noise."""


def track_surge(tick: Tick, before: SurgeState | None) -> SurgeState | None:
    """Read the new scrapes, and begin, continue or end a surge. Return None unless servers report their totals."""
    view = tick.view
    scrapes = record_scrapes(view, {} if before is None else before.scrapes)
    if before is None and not scrapes:
        return None
    before = before or SurgeState()
    state = replace(before, scrapes=scrapes, fleet=record_fleet(view, before.fleet))
    reading = read_slope(scrapes, state.fleet, view.policy.spec.slo.latency)
    if reading is None:  # the rates still cover the backlog
        return state if _was_seen_within(view, state, settling_seconds(view)) else replace(state, surge=None)
    surge = _begin(tick, reading) if before.surge is None else _continue(view, before.surge, reading)
    return replace(state, surge=surge, seen_at=before.seen_at if surge is None else view.now)


def _begin(tick: Tick, reading: SlopeReading) -> Surge | None:
    """Return a surge if half of the replicas are late because clearly more arrives than they have ever served."""
    capacity, request_cost = tick.model.capacity, tick.model.request_cost
    replicas = len(tick.view.serving)
    if capacity is None or 2 * reading.servers < replicas:
        return None
    proven_rps = capacity.highest_served / request_cost
    has_risen = reading.arriving_rps * (1.0 - 2.0 * reading.error) > CLEAR_RISE * replicas * proven_rps
    if not has_risen or reading.served_rps < proven_rps:
        return None
    full_rps = max(reading.served_rps, capacity.capacity / request_cost)
    return Surge(reading.arriving_rps * (1.0 - reading.error), full_rps, reading.slope)


def _continue(view: ServiceView, before: Surge, reading: SlopeReading) -> Surge | None:
    """Return the surge with the new reading, or None if all its replicas serve, and the late ones are not full."""
    full_rps = max(before.full_rps, reading.served_rps)
    settled = [member.facts for member in view.serving if has_full_window(view, member)]
    have_all_settled = len(settled) >= max(_replicas_for(before), len(view.fleet))
    if have_all_settled and reading.served_rps * (1.0 + reading.error) < CLEAR_CHANGE * full_rps:
        return None
    arriving_rps = reading.arriving_rps * (1.0 - reading.error)
    # A replica without a backlog finishes what arrives now, whereas the slope is as old as the latency.
    target_seconds = view.policy.spec.slo.latency
    if punctual_rps := [facts.served for facts in settled if 0.0 < (facts.latency or 0.0) <= target_seconds]:
        arriving_rps = min(arriving_rps, len(view.serving) * fmean(punctual_rps))
    return Surge(arriving_rps, full_rps, reading.slope)


def surge_floor(state: SurgeState | None) -> Floor | None:
    """Return the replicas that carry the arrivals, and let the older ones drain their backlogs."""
    if state is None or (surge := state.surge) is None:
        return None
    replicas = _replicas_for(surge)
    return Floor(replicas, Code.Surge(rate=surge.arriving_rps, serves=surge.full_rps, needed=replicas))


def describe_surge(state: SurgeState | None) -> SurgeCalculation | None:
    """Return how the slope becomes replicas, or None without a surge."""
    if state is None or (surge := state.surge) is None:
        return None
    margin = 1.0 / DRAINING_UTILISATION
    return SurgeCalculation("requests/s", surge.arriving_rps, margin, surge.full_rps, _replicas_for(surge), surge.slope)


def capacity_during_surge(tick: Tick, state: SurgeState | None) -> float | None:
    """Return the capacity that the full replicas show. The backlog explains the violation, so no trial has to."""
    if state is None or state.surge is None:
        return None
    return UTILISATION_TARGET * tick.model.request_cost * state.surge.full_rps


def has_recent_surge(view: ServiceView, state: SurgeState | None) -> bool:
    """Return whether a surge is under way, or so recent that its spare replicas may go as quickly as they came."""
    return state is not None and _was_seen_within(view, state, STABILIZATION_SECONDS)


def _was_seen_within(view: ServiceView, state: SurgeState, seconds: float) -> bool:
    return state.seen_at is not None and view.now - state.seen_at < seconds


def _replicas_for(surge: Surge) -> int:
    return max(ceil(surge.arriving_rps / (DRAINING_UTILISATION * surge.full_rps)), 1)
