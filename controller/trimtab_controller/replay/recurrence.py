"""Detection of SLO violations that recur at the same time of day, and of the schedule that would cover them."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime
from math import ceil, isnan
from typing import Any

from trimtab_common.policy.calendar import WEEKDAYS
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.capacity_fit import LATENCY_LAG_MINUTES
from trimtab_controller.replay.simulator import VIOLATION_THRESHOLD, Run
from trimtab_controller.replay.timeline import MINUTES_PER_DAY, Timeline

SLOT_MINUTES = 30
"""The resolution of a schedule. Shorter slots cost less, but miss a peak whose time varies from day to day."""
SLOTS_PER_DAY = MINUTES_PER_DAY // SLOT_MINUTES
WORKDAYS = 5


def schedule_for_recurring_violations(
    history: Timeline, run: Run, capacity_rps: float, max_replicas: int
) -> dict[str, Any] | None:
    """Return a policy schedule, in UTC, for the time of day with the most recurring violations; None if none recur.

    Violations recur in a slot if it has them on at least two days, and on at least half of the days with data.
    """
    observed_days = defaultdict[int, set[date]](set)
    violated_days = defaultdict[int, set[date]](set)
    violation_minutes = Counter[int]()
    peak_load = defaultdict[int, float](float)
    for minute, (outcome, load) in enumerate(zip(run.over, history.load, strict=True)):
        if outcome is None or isnan(load):
            continue
        day, slot = _day_and_slot(history, minute)
        observed_days[slot].add(day)
        peak_load[slot] = max(peak_load[slot], load)
        if outcome > VIOLATION_THRESHOLD:
            violation_minutes[slot] += 1
            violated_days[slot].add(day)
            cause_day, cause_slot = _day_and_slot(history, minute - LATENCY_LAG_MINUTES)
            violated_days[cause_slot].add(cause_day)
    recurring = {slot for slot, days in violated_days.items() if len(days) >= max(2, len(observed_days[slot]) / 2)}
    windows = _consecutive_slots(recurring)
    if not windows:
        return None
    window = max(windows, key=lambda slots: sum(violation_minutes[slot] for slot in slots))
    schedule: dict[str, Any] = {"name": f"peak-{_clock_time(window[0]).replace(':', '')}"}
    if _has_weekend(observed_days[window[0]]) and not _has_weekend(violated_days[window[0]]):
        schedule["days"] = list(WEEKDAYS[:WORKDAYS])
    needed = {slot: max(1, ceil(load / capacity_rps)) for slot, load in peak_load.items()}
    replicas = min(max_replicas, max(needed.get(slot, 1) for slot in window))
    return schedule | {
        "from": _clock_time(window[0]),
        "to": _clock_time(_last_slot_of_peak(window, needed, replicas) + 1),
        "timezone": "UTC",
        "minReplicas": replicas,
    }


def _last_slot_of_peak(window: Sequence[int], needed: Mapping[int, int], replicas: int) -> int:
    """Extend a window for as long as the load needs its replicas, and return the last slot.

    Violations occur when a peak begins. A schedule that ended during the peak would let the controller remove replicas
    that are needed, and only postpone the violations.
    """
    last = window[-1]
    for _ in range(SLOTS_PER_DAY - len(window) - 1):
        following = (last + 1) % SLOTS_PER_DAY
        if needed.get(following, 0) < replicas:
            break
        last = following
    return last


def _day_and_slot(history: Timeline, minute: int) -> tuple[date, int]:
    """Return the UTC date and the slot of the day in which a minute of the history begins."""
    begins = datetime.fromtimestamp(history.begins + MINUTE * (minute - 1), UTC)
    return begins.date(), (60 * begins.hour + begins.minute) // SLOT_MINUTES


def _consecutive_slots(slots: set[int]) -> list[list[int]]:
    """Group slots into windows, which may cross midnight. A whole day is not a window."""
    windows = []
    for first in sorted(slots):
        if (first - 1) % SLOTS_PER_DAY not in slots:
            window = [first]
            while (following := (window[-1] + 1) % SLOTS_PER_DAY) in slots:
                window.append(following)
            windows.append(window)
    return windows


def _has_weekend(days: set[date]) -> bool:
    """Return whether any of the days is a Saturday or a Sunday."""
    return any(day.weekday() >= WORKDAYS for day in days)


def _clock_time(slot: int) -> str:
    """Format the beginning of a slot as `HH:MM`."""
    hours, minutes = divmod(slot * SLOT_MINUTES, 60)
    return f"{hours:02}:{minutes:02}"
