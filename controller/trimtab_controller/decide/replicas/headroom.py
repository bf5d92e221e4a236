"""Judge how far the serving replicas are from saturation, by their latency, errors and waiting requests."""

from __future__ import annotations

from enum import IntEnum
from math import fsum

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.objective import ERRORS
from trimtab_controller.model.sample import Signal

AMPLE_SLO_SHARE = 0.5
"""A latency below this share of the SLO says little about how far away saturation is."""
SOME_SLO_SHARE = 0.9
"""Above this share of the SLO, a fleet has no room for more load."""


class Headroom(IntEnum):
    """How much more load a fleet shows that it could take."""

    OVERLOADED = 0
    """It has a backlog, or misses the SLO."""
    NONE = 1
    """It is near the SLO, fails requests, or its latency is unknown."""
    SOME = 2
    AMPLE = 3


def measure_headroom(view: ServiceView, usual_error_ratio: float = 0.0) -> Headroom:
    """Return the fleet's headroom. A backlog counts at once, whereas the latency lags by a part of the rate window."""
    slo = view.policy.spec.slo
    level = view.level
    if level.slow is not None or _has_backlog(view):
        return Headroom.OVERLOADED
    has_excess_errors = (level.errors or 0.0) - usual_error_ratio > slo.errors
    if level.latency is None or level.latency > SOME_SLO_SHARE * slo.latency or has_excess_errors:
        return Headroom.NONE
    is_ample = level.latency < AMPLE_SLO_SHARE * slo.latency or _is_only_waiting_for_batch_load(view)
    return Headroom.AMPLE if is_ample else Headroom.SOME


def credit_spare_capacity(view: ServiceView, headroom: Headroom) -> Headroom:
    """Count some headroom as ample while a batch job is served, which keeps the latency high in any fleet."""
    serves_batch_job = view.low_priority is not None and view.low_priority.has_spare_capacity
    return Headroom.AMPLE if serves_batch_job and headroom is Headroom.SOME else headroom


def waiting_in_servers(view: ServiceView) -> float | None:
    """Return how many requests wait in the servers' own queues; None unless every server reports that."""
    counts = [member.seen and member.seen.fresh_value(Signal.QUEUE) for member in view.serving]
    return None if None in counts else fsum(count or 0.0 for count in counts)


def _is_only_waiting_for_batch_load(view: ServiceView) -> bool:
    """Return whether only first tokens are slow beside a batch job, whose running requests they have to wait for."""
    slo_shares = [
        objective.measured / objective.target
        for objective in view.level.objectives
        if objective.measured is not None and objective.name not in {Signal.TTFT, ERRORS}
    ]
    return view.has_batch_load and max(slo_shares, default=1.0) < AMPLE_SLO_SHARE


def _has_backlog(view: ServiceView) -> bool:
    """Return whether more requests wait than there are replicas. Fewer may only be waiting for the next batch."""
    in_servers = fsum(member.seen.fresh_value(Signal.QUEUE) or 0.0 for member in view.serving if member.seen)
    return in_servers > len(view.serving)
