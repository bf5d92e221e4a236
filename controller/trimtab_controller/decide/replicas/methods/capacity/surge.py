"""Size a fleet that a rise of the load has overrun, although its servers count only finished requests.

The slope of the latency gives the arrivals, and the late servers show what a full replica finishes. A latency that
jumps also reads as a rise, so a surge begins only if those servers finish at least as much as they have before.
"""

from dataclasses import replace
from math import ceil, inf
from statistics import fmean

from trimtab_controller.decide.replicas.measure.load import settling_seconds
from trimtab_controller.decide.replicas.measure.trial import BACKOFF_FACTOR, CLEAR_CHANGE
from trimtab_controller.decide.replicas.methods.capacity.fleet_load import has_full_window
from trimtab_controller.decide.replicas.methods.capacity.latency_slope import SlopeReading, read_slope
from trimtab_controller.decide.replicas.size.demand import STABILIZATION_SECONDS
from trimtab_controller.decide.replicas.size.floor import Floor, Tick
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import SurgeCalculation
from trimtab_controller.model.reason import Code
from trimtab_controller.model.surge_state import SurgeState

DRAINING_UTILISATION = 0.6
"""The share of a full replica's throughput that is planned with. Higher lowers the peak, but drains more slowly."""
CLEAR_RISE = 1.2
"""A surge exceeds the highest load within the SLO by this factor, beyond two standard errors. Lower reacts to noise."""


def track_surge(tick: Tick, before: SurgeState | None) -> SurgeState | None:
    """Begin, continue or end a surge. One that is over is remembered while its spare replicas leave."""
    view, history = tick.view, tick.model.totals
    reading = None if history is None else read_slope(view, history)
    if before is None:
        return reading and _begin(tick, reading)
    seconds = view.now - before.seen_at
    if before.is_over:
        return (reading and _begin(tick, reading)) or (before if seconds < STABILIZATION_SECONDS else None)
    if reading is None:  # for a while, the rates still cover the backlog
        return replace(before, is_over=seconds >= settling_seconds(view))
    return replace(before, is_over=True) if _has_other_cause(view, before, reading) else _update(view, before, reading)


def _begin(tick: Tick, reading: SlopeReading) -> SurgeState | None:
    """Return a surge if half of a fleet has become late because clearly more arrived than it had ever served."""
    capacity, request_cost = tick.model.capacity, tick.model.request_cost
    if capacity is None or 2 * reading.servers < reading.replicas:
        return None
    proven_rps = capacity.highest_served / request_cost
    has_risen = reading.arriving_rps * (1.0 - 2.0 * reading.error) > CLEAR_RISE * reading.replicas * proven_rps
    if not has_risen or reading.served_rps < proven_rps:
        return None
    full_rps = max(reading.served_rps, capacity.capacity / request_cost)
    return SurgeState(tick.view.now, _read_arrivals(tick.view, reading), full_rps, reading.slope)


def _has_other_cause(view: ServiceView, surge: SurgeState, reading: SlopeReading) -> bool:
    """Return whether all the surge's replicas serve, and half of them are still late although they are not full."""
    settled = sum(has_full_window(view, member) for member in view.serving)
    if settled < max(_replicas_for(surge), len(view.fleet)) or 2 * reading.servers < settled:
        return False
    return reading.served_rps * (1.0 + reading.error) < CLEAR_CHANGE * surge.full_rps


def _update(view: ServiceView, before: SurgeState, reading: SlopeReading) -> SurgeState:
    """Return the surge with a new reading."""
    # At the end of a backlog, the requests that share a device finish together, faster than it can go on.
    full_rps = max(before.full_rps, reading.served_rps) if reading.slope > 0.0 else before.full_rps
    return SurgeState(view.now, _read_arrivals(view, reading), full_rps, reading.slope)


def _read_arrivals(view: ServiceView, reading: SlopeReading) -> float:
    """Return the fleet's arrivals. A reading is as old as the latency, so punctual replicas overrule it."""
    return min(reading.arriving_rps * (1.0 - reading.error), _punctual_arrivals(view))


def _punctual_arrivals(view: ServiceView) -> float:
    """Return the fleet's arrivals if each replica gets what those without a backlog finish; infinite without any."""
    settled = (member.facts for member in view.serving if has_full_window(view, member))
    rates = [facts.served for facts in settled if 0.0 < (facts.latency or 0.0) <= view.policy.spec.slo.latency]
    return len(view.serving) * fmean(rates) if rates else inf


def surge_floor(state: SurgeState | None) -> Floor | None:
    """Return the replicas that carry the arrivals, and let the older ones drain their backlogs."""
    if state is None or state.is_over:
        return None
    replicas = _replicas_for(state)
    return Floor(replicas, Code.Surge(rate=state.arriving_rps, serves=state.full_rps, needed=replicas))


def describe_surge(state: SurgeState | None) -> SurgeCalculation | None:
    """Return how the slope becomes replicas, or None without a surge."""
    if state is None or state.is_over:
        return None
    margin = 1.0 / DRAINING_UTILISATION
    return SurgeCalculation("requests/s", state.arriving_rps, margin, state.full_rps, _replicas_for(state), state.slope)


def capacity_during_surge(tick: Tick, state: SurgeState | None) -> float | None:
    """Return the capacity that the full replicas show. The backlog explains the violation, so no trial has to."""
    return None if state is None or state.is_over else BACKOFF_FACTOR * tick.model.request_cost * state.full_rps


def arrivals_during_surge(tick: Tick, state: SurgeState | None) -> float | None:
    """Return the arrival rate to remember. The servers also finish their backlog, which does not arrive again."""
    return None if state is None or state.is_over else min(tick.load.served_rps, _punctual_arrivals(tick.view))


def has_recent_surge(state: SurgeState | None) -> bool:
    """Return whether a surge is under way, or so recent that its spare replicas may go as quickly as they came."""
    return state is not None


def _replicas_for(surge: SurgeState) -> int:
    return max(ceil(surge.arriving_rps / (DRAINING_UTILISATION * surge.full_rps)), 1)
