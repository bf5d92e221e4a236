"""Replicas for work that can wait: none before its last safe moment, as until then it fills what runs anyway.

    replicas = what other requests need + work left x seconds of each / (places of a replica x time left), rounded down while there is time

The time left is without a new replica's warm-up and one request's own time. Rounded down, the next replica is asked for just when it has
enough to do until the end.
"""

from __future__ import annotations

from dataclasses import replace
from math import ceil
from math import floor as whole

from trimtab_controller.decide.replicas.floor import Floor, highest_floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ArrivalsState
from trimtab_controller.model.snapshot import DueWork

MARGIN = 1.25
"""All takes so much longer than is known of it. It costs little: what is done sooner ends sooner."""
LEAST_SECONDS = 60.0
"""What is late is wanted within this time."""
TICKS = 2.0
"""Until a decision is made, and acted upon."""
MOST = 1_000_000


def apart(view: ServiceView, before: ArrivalsState) -> ArrivalsState:
    """Without what was started of such work since the last tick: servers count it as any other request."""
    if view.queue is None:
        return before
    started = view.queue.due_starts
    new = 0 if before.due_starts is None else max(started - before.due_starts, 0)
    return replace(before, total=before.total - new, due_starts=started)


def floor(view: ServiceView, used: float, warm_up: float) -> Floor | None:
    """The replicas that are wanted now, with those that other requests need; None while it needs none of its own.

    Args:
        used: replicas that other requests keep busy, as a fraction.
        warm_up: how long a new replica takes to serve, seconds.
    """
    work = () if view.queue is None else view.queue.due
    if view.queue is None or not work:
        return None
    if not view.queue.takes:  # one replica shows it
        return _floor(max(ceil(used), 1), work[0].requests, work[0], view)
    answers = _places(view) / view.queue.takes
    gone = MARGIN * (warm_up + view.queue.takes) + TICKS * view.policy.spec.interval
    floors, requests = [], 0
    for step in work:
        requests += step.requests
        left = step.at - view.now - gone
        more = MARGIN * requests / (answers * max(left, LEAST_SECONDS)) - (ceil(used) - used)
        wanted = (ceil if left <= LEAST_SECONDS else whole)(min(more, MOST))
        floors.append(_floor(ceil(used) + wanted, requests, step, view) if wanted > 0 else None)
    return highest_floor(floors)


def _places(view: ServiceView) -> float:
    """Requests that one replica has inside at a time."""
    rules, limit = view.policy.spec.concurrency, view.published.limit if view.published else None
    if rules is None or not (rules.adaptive and limit and view.serving):
        return 1.0 if rules is None else rules.perInstance
    return limit / len(view.serving)


def late(wanted: Floor | None, ceiling: int) -> Reason | None:
    """Why some of it will be late; None when it will not."""
    if wanted is None or wanted.replicas <= ceiling:
        return None
    return wanted.reason.and_(Code.AtMaxReplicas(ceiling=ceiling))


def _floor(replicas: int, requests: int, last: DueWork, view: ServiceView) -> Floor:
    why = Code.WorkDue(requests=requests, hours=max(last.at - view.now, 0.0) / 3600.0, replicas=replicas)
    return Floor(replicas, why)
