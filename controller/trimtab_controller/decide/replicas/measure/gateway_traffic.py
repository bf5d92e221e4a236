"""Follow a service's traffic at the gateways, and decide whether that traffic can size its fleet."""

from dataclasses import replace
from math import fsum, sqrt

from trimtab_common.policy.gateway_settings import slots_at_gateways
from trimtab_common.signals import Signal
from trimtab_controller.decide.replicas.measure import traffic_history
from trimtab_controller.decide.replicas.measure.slot_speed import has_known_slots, measure_speed, units_per_replica
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.slots_state import SlotsState
from trimtab_controller.model.snapshot import Unknown, known

BYPASS_WINDOWS = (1.0, 5.0, 20.0)
"""The spans, in rate windows, over which both counts are compared. Short ones show a surge, and long ones a trickle."""
BYPASS_DEVIATIONS = 2.0
"""A smaller excess of the servers' count, in standard deviations, may come from Prometheus' extrapolation."""


def track_traffic(view: ServiceView, before: SlotsState | None) -> SlotsState | None:
    """Add this tick's reports to the state. Return None for an LLM, and for a service that no gateway reports."""
    if view.policy.spec.is_llm or view.policy.spec.scaling is None:
        return None
    traffic = known(view.service.traffic)
    if traffic is None:
        is_remembered = before is not None and view.now - before.reading.at < traffic_history.HISTORY_SECONDS
        return replace(before, complete_since=None) if before is not None and is_remembered else None
    reading = traffic_history.take_reading(view, traffic, None if before is None else before.reading)
    before = before or SlotsState(reading, working_replicas=len(view.serving))
    complete_since = view.now if before.complete_since is None or not view.watched else before.complete_since
    # Gateways report their share of the concurrency limit, which lags behind the replicas.
    slots = slots_at_gateways(view.policy.spec) or traffic.slots
    state = replace(
        before,
        reading=reading,
        slots=max(float(slots), 1.0) if slots else before.slots,
        complete_since=complete_since if traffic.is_complete else None,
    )
    latest = traffic_history.counts_between(view, before.reading, reading, units_per_replica(state))
    if latest is None:
        return state
    state = replace(state, spans=traffic_history.extend_spans(state.spans, latest))
    if latest.finished > latest.failed or not (latest.arrived or reading.open_requests or reading.queued):
        state = replace(state, working_replicas=len(view.serving))
    return replace(state, speed=measure_speed(view, state))


def reports_own_rate(view: ServiceView) -> bool:
    """Return whether the policy reads a request rate from the servers."""
    spec = view.policy.spec
    return spec.has_signals and Signal.RATE in spec.measured_signals


def can_size_fleet(view: ServiceView, slots: SlotsState, *, has_crashed: bool) -> bool:
    """Return whether the gateways' counts can size the fleet. Where only the servers know enough, they cannot."""
    if not reports_own_rate(view):
        return True
    if slots.complete_since is None and _has_load_risen(view, slots):
        return False
    is_trusted = has_known_slots(slots) and not has_crashed
    return slots.reading.totals.arrivals > 0 and is_trusted and not _is_bypassed(view, slots)


def _has_load_risen(view: ServiceView, state: SlotsState) -> bool:
    """Return whether the servers' metrics show more load than the gateways last reported."""
    spec = view.policy.spec
    arrivals, seconds = traffic_history.steady_arrivals(state.spans)
    expected = spec.signals.window * arrivals / seconds if seconds else 0.0
    served = spec.signals.window * fsum(member.facts.served for member in view.serving)
    is_late = spec.slo.sets_latency_target and view.level.slow is not None
    return is_late or served > expected + traffic_history.CHANGE_DEVIATIONS * sqrt(expected + 1.0)


def needs_server_metrics(view: ServiceView) -> bool:
    """Return whether a fleet that is sized by its slots misses the servers' metrics, which could show a bypass."""
    return reports_own_rate(view) or not view.service.instances_complete


def _is_bypassed(view: ServiceView, state: SlotsState) -> bool:
    """Return whether the servers count clearly more requests than the gateways have sent them."""
    window_seconds = view.policy.spec.signals.window
    lag_seconds = 2.0 * window_seconds + view.service.store_lag_seconds  # of the servers' rates
    for windows in BYPASS_WINDOWS:
        span = traffic_history.span_of(state.spans, seconds=windows * window_seconds)
        sent = _calls_within(state, span.seconds + lag_seconds)
        sent += state.reading.open_requests  # some servers count a request when it arrives
        if span.served > sent + BYPASS_DEVIATIONS * sqrt(sent + 1.0):
            return True
    return False


def _calls_within(state: SlotsState, seconds: float) -> float:
    """Return the calls that have finished in this time, interpolated between two spans."""
    longer = traffic_history.span_of(state.spans, seconds=seconds)
    shorter = next((span for span in reversed(state.spans) if span.seconds < seconds), longer)
    if shorter is longer:
        return longer.calls
    share = (seconds - shorter.seconds) / (longer.seconds - shorter.seconds)
    return shorter.calls + share * (longer.calls - shorter.calls)


def missing_traffic(view: ServiceView) -> str:
    """Describe why some of the traffic may not be counted; empty if all of it is."""
    service = view.service
    for name, reading in (("gateways", service.traffic), ("queue", service.queue), ("jobs", service.jobs)):
        if isinstance(reading, Unknown):
            return f"{name}: {reading.reason}"
    traffic = known(service.traffic)
    return "no gateway reports this service's traffic" if traffic is None else traffic.missing
