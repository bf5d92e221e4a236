"""Apply an HPA's `behavior` to the scale-down that Trimtab writes in its place."""

from itertools import pairwise

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_model.behavior import Event, History, normalize_recommendation, parse_behavior
from trimtab_controller.model.hpa_state import FleetSize
from trimtab_controller.model.snapshot import HpaView

LONGEST_WINDOW_SECONDS = 3600.0
"""Kubernetes accepts no longer stabilization window or policy period."""


def track_fleet_sizes(view: ServiceView, sizes: tuple[FleetSize, ...]) -> tuple[FleetSize, ...]:
    """Record the observed replicas and minimum. A write that failed thus uses up no rate limit."""
    hpa = view.hpa
    if hpa is None or view.scale is None:
        return sizes
    if not (hpa.created and hpa.behavior):
        return ()
    replicas = view.scale.spec_replicas
    # Replicas that are seen for the first time get a whole window, as they do when the HPA controller starts.
    has_new_replicas = not sizes or replicas > sizes[-1].replicas
    wanted = replicas if has_new_replicas else hpa.spec.min_replicas
    if not sizes or (sizes[-1].replicas, sizes[-1].wanted) != (replicas, wanted):
        sizes = (*sizes, FleetSize(view.now, replicas, wanted))
    recent = (size for size, following in pairwise(sizes) if view.now - following.since < LONGEST_WINDOW_SECONDS)
    return (*recent, sizes[-1])


def fewest_replicas_allowed(hpa: HpaView, sizes: tuple[FleetSize, ...], now: float) -> int:
    """Return how far the HPA's `behavior` lets the replicas fall now. What it does not state limits nothing."""
    behavior = parse_behavior(hpa.behavior)
    if behavior is None or not sizes:
        return 0
    current = sizes[-1]
    earlier = (Event(following.since, size.wanted) for size, following in pairwise(sizes))
    history = History(recommendations=(*earlier, Event(now, current.wanted)))
    for size, following in pairwise(sizes):
        history = history.rescaled(behavior, size.replicas, following.replicas, following.since)
    bounds = (0, current.replicas)
    allowed = normalize_recommendation(behavior, history, 0, current.replicas, bounds, at=now, down_window_seconds=0.0)
    return allowed.replicas
