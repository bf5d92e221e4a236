"""Compute the replicas for deferred jobs, which have a due time. They use spare capacity for as long as that suffices.

    replicas = replicas for other requests + jobs left / (jobs per second and replica * time left)

The time left excludes a replica's warm-up and one job's duration. The result is rounded down while there is time, so
another replica is requested only when it will be busy until the deadline.
"""

from math import ceil, floor

from trimtab_controller.decide.replicas.size.demand import MAX_REPLICAS
from trimtab_controller.decide.replicas.size.floor import Floor, highest_floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import DueWork

SAFETY_FACTOR = 1.25
"""Durations are assumed to be this much longer than measured. That costs little, as work done early ends early."""
MIN_SECONDS_LEFT = 60.0
"""Overdue jobs are planned to finish within this time."""
REACTION_TICKS = 2.0
"""The ticks that pass until a decision is made and applied."""


def due_jobs_floor(view: ServiceView, busy_replicas: float, warm_up_seconds: float) -> Floor | None:
    """Return the total replicas needed to finish deferred jobs in time, or None while spare capacity suffices.

    Args:
        busy_replicas: the fractional number of replicas that other requests keep busy.
        warm_up_seconds: how long a new replica takes to become ready.
    """
    if view.queue is None or not view.queue.due:
        return None
    batches = view.queue.due
    job_seconds = view.queue.takes
    base_replicas = ceil(busy_replicas)
    if not job_seconds:  # one replica is enough to measure it
        return _floor_for(max(base_replicas, 1), batches[0].requests, batches[0], view)
    slots = _slots_per_replica(view, busy_replicas)
    jobs_per_second = (slots or 1.0) / job_seconds
    lead_seconds = SAFETY_FACTOR * (warm_up_seconds + job_seconds) + REACTION_TICKS * view.policy.spec.interval
    spare_replicas = base_replicas - busy_replicas
    floors = []
    jobs = 0
    for batch in batches:
        jobs += batch.requests
        seconds_left = batch.at - view.now - lead_seconds
        needed = SAFETY_FACTOR * jobs / (jobs_per_second * max(seconds_left, MIN_SECONDS_LEFT))
        shortfall = min(needed - spare_replicas, MAX_REPLICAS)
        extra_replicas = ceil(shortfall) if seconds_left <= MIN_SECONDS_LEFT else floor(shortfall)
        if slots is None:  # one more replica is enough to measure them
            extra_replicas = min(extra_replicas, 1)
        if extra_replicas > 0:
            floors.append(_floor_for(base_replicas + extra_replicas, jobs, batch, view))
    return highest_floor(floors)


def deadline_miss_reason(wanted: Floor | None, ceiling: int) -> Reason | None:
    """Return why deferred jobs will be late if they need more replicas than `ceiling`; otherwise None."""
    if wanted is None or wanted.replicas <= ceiling:
        return None
    return wanted.reason.and_(Code.AtMaxReplicas(ceiling=ceiling))


def _slots_per_replica(view: ServiceView, busy_replicas: float) -> float | None:
    """Return how many jobs one replica may have in flight; None if no limit says so, and none are running."""
    concurrency = view.policy.spec.concurrency
    if concurrency is None:  # gateways fill the spare replicas with HTTP jobs
        running = 0 if view.queue is None else view.queue.in_flight
        return max(running / max(len(view.serving) - busy_replicas, 1.0), 1.0) if running and view.serving else None
    limit = view.published.limit if view.published else None
    if concurrency.adaptive and limit and view.serving:
        return limit / len(view.serving)
    return concurrency.perInstance


def _floor_for(replicas: int, jobs: int, last_batch: DueWork, view: ServiceView) -> Floor:
    """Return a floor whose reason says how many jobs are due, and by when."""
    hours_left = max(last_batch.at - view.now, 0.0) / 3600.0
    return Floor(replicas, Code.WorkDue(requests=jobs, hours=hours_left, replicas=replicas))
