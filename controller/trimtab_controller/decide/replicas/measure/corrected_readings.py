"""Convert what release 0.11 has learned from a preset whose readings have since been corrected.

Without the conversion, a rate that halves would look like half the load, and errors that were always there like an
overload.
"""

from __future__ import annotations

from dataclasses import replace

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import ArrivalsState, CapacityState, LoadState, ReplicasState

CORRECTED_PRESETS = frozenset({"bentoml", "kserve", "opentelemetry", "opentelemetry-legacy", "ray-serve", "torchserve"})
"""The presets whose rate or error ratio differs from that of release 0.11. Envoy's rate differs only during failures,
which say nothing about the unit of a stored capacity.
"""


def convert_former_readings(view: ServiceView, state: ReplicasState) -> ReplicasState:
    """Return the state in the units of today's readings. That happens once, in the first tick that has requests."""
    if state.has_corrected_readings:
        return state
    if state.arrivals is None or view.policy.spec.signals.preset not in CORRECTED_PRESETS:
        return replace(state, has_corrected_readings=True)
    ratio = view.service.former_rate_ratio
    if ratio is None or not view.trusted:
        return state
    factor = 1.0 / ratio
    peaks = tuple((at, factor * work) for at, work in state.recent_demand.recent)
    return replace(
        state,
        has_corrected_readings=True,
        arrivals=_convert_arrivals(state.arrivals, factor),
        load=state.load and _convert_load(state.load, factor, view.level.errors or 0.0),
        capacity=state.capacity and _convert_capacity(state.capacity, factor),
        recent_demand=replace(state.recent_demand, recent=peaks),
    )


def _convert_arrivals(arrivals: ArrivalsState, factor: float) -> ArrivalsState:
    """Multiply the counts of requests by a factor."""
    return replace(
        arrivals,
        total=factor * arrivals.total,
        totals=tuple((at, factor * total) for at, total in arrivals.totals),
        rate_history=tuple((at, factor * work) for at, work in arrivals.rate_history),
    )


def _convert_load(load: LoadState, factor: float, errors: float) -> LoadState:
    """Multiply a replica's requests by a factor, and take the current errors for the usual ones."""
    return replace(
        load,
        served_rps=factor * load.served_rps,
        in_flight=factor * load.in_flight,
        usual_errors=max(load.usual_errors, errors),
    )


def _convert_capacity(capacity: CapacityState, factor: float) -> CapacityState:
    """Multiply the throughputs and the requests in flight by a factor. A request takes as long as before."""
    if factor == 1.0:
        return capacity
    return replace(
        capacity.scaled(factor),
        usual_in_flight=factor * capacity.usual_in_flight,
        fastest_seconds=capacity.fastest_seconds,
    )
