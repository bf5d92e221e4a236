"""Limit how far a fleet grows for a load whose effect on the servers is not known yet.

A rise shows in the arrival rate about a minute before it shows in the servers' throughput and latency. Dividing the new
rate by a capacity that is only the load seen so far would multiply the fleet.
"""

from __future__ import annotations

from math import inf

from trimtab_controller.decide.low_priority import SpareCapacity
from trimtab_controller.decide.replicas.admission_load import (
    UTILISATION_TARGET,
    load_factor,
    overload_factor,
    overload_reason,
)
from trimtab_controller.decide.replicas.headroom import Headroom, credit_spare_capacity, measure_headroom
from trimtab_controller.decide.replicas.replica_capacity import (
    SATURATED_SHARE,
    is_capacity_measured,
    reports_utilisation,
)
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import CapacityState

CAUTIOUS_GROWTH = 1.5
"""The factor by which a fleet may grow meanwhile, if it may need to. Higher ends an overload sooner, but overshoots."""
MAX_DISPLACEMENT_GROWTH = 2.0
"""The most for a rise that needs more than a batch job's share. Lower adds replicas later than without the job."""


def growth_factor(view: ServiceView, capacity: CapacityState | None) -> float:
    """Return the multiple of the serving replicas that a new rise may ask for."""
    if reports_utilisation(view):
        return inf
    if overload_reason(view) is None:
        growth = _growth_for_headroom(view, capacity)
    else:  # the gateways show at once what full replicas take, which may be far above the learned capacity
        # Only a capacity from an earlier overload is good enough to scale up before a batch job has freed its slots.
        is_new_overload = view.admission is not None and view.admission.saturated_rps is None
        was_measured = is_new_overload and is_capacity_measured(capacity, view)
        factor = load_factor(view) if was_measured else overload_factor(view)
        growth = factor / SATURATED_SHARE
    if view.low_priority is None or view.low_priority.spare_capacity is not SpareCapacity.EXHAUSTED:
        return growth
    displacement_growth = view.low_priority.projected_utilisation / UTILISATION_TARGET
    return max(growth, min(displacement_growth, MAX_DISPLACEMENT_GROWTH))


def _growth_for_headroom(view: ServiceView, capacity: CapacityState | None) -> float:
    """Return the limit that the servers' own metrics justify."""
    headroom = measure_headroom(view, 0.0 if capacity is None else capacity.errors)
    if is_capacity_measured(capacity, view):
        return inf if headroom <= Headroom.NONE else CAUTIOUS_GROWTH
    if headroom is Headroom.OVERLOADED and _is_within_lower_bound(capacity) and view.low_priority is None:
        return inf  # this load alone fills the replicas at that bound, so it is not far too low
    if capacity is None and view.has_batch_load and headroom is Headroom.SOME:
        return 1.0  # the latency is the job's, and the spare capacity has not been credited yet
    return 1.0 if credit_spare_capacity(view, headroom) is Headroom.AMPLE else CAUTIOUS_GROWTH


def _is_within_lower_bound(capacity: CapacityState | None) -> bool:
    """Return whether the replicas' recent throughput has stayed within what they were known to sustain."""
    return capacity is not None and bool(capacity.recent) and capacity.recent[0][1] <= capacity.safe_throughput
