"""The floor from the policy's schedules: what the open window asks for, and the way up to the next one.

A window's replicas should serve when it opens. So its floor begins the warm-up time before it, and is reached in the
steps that the policy allows, the last of them that long before. Where windows overlap the largest counts. After a
window nothing is asked for any more, and minReplicas goes down as it does after any demand: calm, and by steps.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil

from trimtab_controller.decide.replicas.floor import Floor, highest_floor
from trimtab_controller.model.reason import Code
from trimtab_controller.policy.scaling import Steps
from trimtab_controller.policy.schema import Scaling, Schedule

LONGEST_AHEAD_SECONDS = 86400.0
"""No ramp begins earlier than this before its window, however many steps it would take."""


def floor(rules: Scaling, at: float, interval_seconds: float, warm_up: float) -> Floor | None:
    """The largest floor of all schedules at that instant; None when none is open or near."""
    return highest_floor(
        f for schedule in rules.schedules for f in _floors(rules, schedule, at, interval_seconds, warm_up)
    )


def _floors(rules: Scaling, schedule: Schedule, at: float, interval_seconds: float, warm_up: float) -> Iterator[Floor]:
    # Steps land on ticks, and the first tick of the ramp may come one interval late.
    pace = max(1, ceil(rules.steps.every / interval_seconds)) * interval_seconds
    full_before = warm_up + interval_seconds
    ahead = min(LONGEST_AHEAD_SECONDS, full_before + pace * _steps_to(rules.steps, schedule.minReplicas))
    for window in schedule.windows(at, at + ahead):
        why = Code.Schedule(
            name=schedule.name,
            opens=schedule.from_,
            closes=schedule.to,
            timezone=schedule.timezone,
            replicas=schedule.minReplicas,
        )
        wait = window.opens_at - at
        if wait <= 0.0:
            yield Floor(schedule.minReplicas, why)
            continue
        due = _under(rules.steps, schedule.minReplicas, max(0, ceil((wait - full_before) / pace)))
        if due > 0:
            yield Floor(due, why.and_(Code.OpensSoon(seconds=wait), Code.WarmUp(seconds=warm_up)))


def _under(steps: Steps, top: int, count: int) -> int:
    """Where a ramp stands so many steps before its top; 0 where it has not begun."""
    for left in range(count, 0, -1):
        below = steps.under(top)
        if top - below <= steps.replicas:  # and so it is all the way down
            return max(0, top - left * steps.replicas)
        top = below
    return top


def _steps_to(steps: Steps, top: int) -> int:
    """How many steps there are from nothing to the top."""
    count = 0
    while top - (below := steps.under(top)) > steps.replicas:
        top, count = below, count + 1
    return count + ceil(top / steps.replicas)
