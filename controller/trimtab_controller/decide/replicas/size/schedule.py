"""Compute the replica floor from the policy's schedules.

A window's replicas should be ready when it opens. Its floor therefore ramps up in the policy's steps, and reaches the
full count one warm-up time before the window. Of overlapping windows, the highest counts. After a window, minReplicas
falls as it does after any peak.
"""

from collections.abc import Iterator
from math import ceil

from trimtab_common.policy.scaling import Steps
from trimtab_common.policy.scaling_section import Scaling, Schedule
from trimtab_controller.decide.replicas.size.floor import Floor, highest_floor
from trimtab_controller.model.reason import Code

MAX_RAMP_SECONDS = 86400.0
"""No ramp begins earlier than this before its window, however many steps it needs."""


def schedule_floor(rules: Scaling, at: float, interval_seconds: float, warm_up_seconds: float) -> Floor | None:
    """Return the highest floor of all schedules at time `at`, or None if no window is open or ramping up."""
    return highest_floor(
        f
        for schedule in rules.schedules
        for f in _window_floors(rules, schedule, at, interval_seconds, warm_up_seconds)
    )


def _window_floors(
    rules: Scaling, schedule: Schedule, at: float, interval_seconds: float, warm_up_seconds: float
) -> Iterator[Floor]:
    """Yield a floor for each window of one schedule that is open, or whose ramp has begun."""
    # Steps land on ticks, and the first tick of the ramp may come one interval late.
    step_seconds = max(1, ceil(rules.steps.every / interval_seconds)) * interval_seconds
    lead_seconds = warm_up_seconds + interval_seconds
    lookahead_seconds = min(
        MAX_RAMP_SECONDS, lead_seconds + step_seconds * _count_ramp_steps(rules.steps, schedule.minReplicas)
    )
    for window in schedule.windows(at, at + lookahead_seconds):
        reason = Code.Schedule(
            name=schedule.name,
            opens=schedule.from_,
            closes=schedule.to,
            timezone=schedule.timezone,
            replicas=schedule.minReplicas,
        )
        opens_in_seconds = window.opens_at - at
        if opens_in_seconds <= 0.0:
            yield Floor(schedule.minReplicas, reason)
            continue
        replicas = _ramp_replicas(
            rules.steps, schedule.minReplicas, max(0, ceil((opens_in_seconds - lead_seconds) / step_seconds))
        )
        if replicas > 0:
            yield Floor(
                replicas, reason.and_(Code.OpensSoon(seconds=opens_in_seconds), Code.WarmUp(seconds=warm_up_seconds))
            )


def _ramp_replicas(steps: Steps, target_replicas: int, steps_before: int) -> int:
    """Return the replica count of a ramp `steps_before` steps before it reaches its target; 0 before it begins."""
    for steps_left in range(steps_before, 0, -1):
        below = steps.one_step_below(target_replicas)
        if target_replicas - below <= steps.replicas:  # from here down, every step has the fixed size
            return max(0, target_replicas - steps_left * steps.replicas)
        target_replicas = below
    return target_replicas


def _count_ramp_steps(steps: Steps, target_replicas: int) -> int:
    """Return how many steps a ramp takes from zero to `target_replicas`."""
    count = 0
    while target_replicas - (below := steps.one_step_below(target_replicas)) > steps.replicas:
        target_replicas, count = below, count + 1
    return count + ceil(target_replicas / steps.replicas)
