"""Limit the replicas that a rise in load adds while a batch job has kept the capacity estimate too low.

A job keeps the latency high, so the lower bound of the capacity does not follow a rise as it does without one. That
starts the first replicas in time, but the forecast and the reserve would then add their margins to a hidden one.
"""

from __future__ import annotations

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import CapacityState

MAX_MARGIN = 1.3
"""The most capacity that is requested, as a multiple of the peak load. Higher lets a job add replicas."""
MAX_MARGIN_WITH_VIOLATIONS = 1.45
"""The same while the gateways report refused or late requests. Lower delays the scale-up on a ramp."""


def min_rps_per_replica(view: ServiceView, state: CapacityState | None, target_rps: float | None) -> float:
    """Return the least share of the peak load that each replica must get; 0 unless a job has hidden some capacity."""
    if state is None or view.low_priority is None or target_rps is None:
        return 0.0
    shared_rps = state.shared_throughput / state.tokens_per_request
    if shared_rps <= target_rps:
        return 0.0
    has_violations = view.admission is not None and view.admission.warm.violations > 0
    return shared_rps / (MAX_MARGIN_WITH_VIOLATIONS if has_violations else MAX_MARGIN)
