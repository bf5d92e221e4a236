"""Judge the latency of tasks by what their backlog shows, and notice a backlog that it does not show.

Without metrics, only the wait in Redis is known. With metrics, an empty backlog may still hide a wait: workers can
prefetch tasks, or read a queue that the policy does not name. They are then always busy although nothing waits.
"""

from collections.abc import Sequence
from dataclasses import replace

from trimtab_common.policy.schema import Spec
from trimtab_common.signals import ERRORS, LATENCY
from trimtab_controller.decide.instances import Member
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.client_history import BacklogHistory
from trimtab_controller.model.objective import OLDEST_WAIT, Objective
from trimtab_controller.model.snapshot import ServiceSnapshot, known

ONLY_THE_WAIT = "covers only the wait in Redis, because the workers report no task durations"
FULL_WINDOWS = 3.0
"""Workers count as full after this many rate windows, about 12 scrapes. Fewer may find them all busy by chance."""
MIN_TASKS_PER_SLOT = 3.0
"""Each slot must have finished this many tasks meanwhile. Fewer would take one long task for a hidden backlog."""
MAX_IDLE_RATIO = 0.03
"""How far a replica's running tasks may be from a whole number, since a mean includes the gaps between tasks."""


def track_backlog(
    spec: Spec, service: ServiceSnapshot, serving: Sequence[Member], before: BacklogHistory | None
) -> BacklogHistory | None:
    """Return the history with this tick added; None without a readable backlog."""
    backlog = known(service.backlog)
    if backlog is None:
        return None
    slots = _count_busy_slots(serving)
    history = before or BacklogHistory(service.at, slots, service.at)
    if backlog.flow is None:
        history = replace(history, followed_since=service.at)
    if slots != history.slots:
        history = replace(history, slots=slots, slots_since=service.at)
    return replace(history, wait_seconds=_measure_wait(spec, backlog, service.at - history.followed_since))


def _measure_wait(spec: Spec, backlog: BacklogView, followed_seconds: float) -> float | None:
    """Return the oldest task's wait; None if it is unknown, or only a lower bound within the target."""
    if not backlog.waiting:
        hides_prefetched = backlog.why_only_length and spec.backlog is not None and spec.backlog.kind == "celery"
        return None if hides_prefetched else 0.0
    seconds = backlog.oldest_wait_seconds
    if seconds is None:
        return None
    was_seen_arriving = seconds < followed_seconds - spec.interval / 2.0
    return seconds if was_seen_arriving or seconds > spec.slo.latency else None


def _count_busy_slots(serving: Sequence[Member]) -> int:
    """Return the whole number of tasks that every reporting replica runs; 0 if they differ."""
    running = [member.facts.in_flight for member in serving if member.facts.in_flight is not None]
    slots = round(max(running, default=0.0))
    return slots if all(abs(count - slots) <= MAX_IDLE_RATIO * slots for count in running) else 0


def judge_oldest_wait(
    spec: Spec, service: ServiceSnapshot, history: BacklogHistory | None, before: BacklogHistory | None
) -> tuple[Objective, ...]:
    """Return the objectives of workers without metrics. The latency target applies to the oldest task's wait."""
    slo = spec.slo
    objective = Objective(LATENCY, slo.latency, statistic=OLDEST_WAIT, is_default=not slo.sets(LATENCY))
    errors = (Objective(ERRORS, slo.errors),) if slo.sets(ERRORS) else ()
    backlog = known(service.backlog)
    if backlog is None or history is None:
        return objective, *errors
    return _judge_wait(objective, backlog, history, before), *errors


def _judge_wait(
    objective: Objective, backlog: BacklogView, history: BacklogHistory, before: BacklogHistory | None
) -> Objective:
    """Judge the oldest wait. A process's first reading, as that of `plan`, has none, so the leader's last stands in."""
    if backlog.was_touched is False and not (backlog.waiting or backlog.running):
        return objective
    seconds = history.wait_seconds
    note = ONLY_THE_WAIT
    is_first_reading = backlog.flow is None and not backlog.why_only_length
    if seconds is None and is_first_reading and before is not None:
        seconds = before.wait_seconds
        note = f"{ONLY_THE_WAIT}, and is from the previous evaluation"
    if seconds is not None:
        return replace(objective, measured=seconds, violated=seconds > objective.target, note=note)
    why = backlog.why_only_length or "the oldest task was there before Trimtab began to follow the backlog"
    return replace(objective, note=f"{backlog.waiting:,} waiting, for an unknown time: {why}")


def doubt_full_workers(
    objective: Objective,
    spec: Spec,
    service: ServiceSnapshot,
    serving: Sequence[Member],
    history: BacklogHistory | None,
) -> Objective:
    """Withdraw the verdict `met` from a latency while the workers stay full beside an empty backlog."""
    backlog = known(service.backlog)
    if objective.name != LATENCY or objective.violated is not False:
        return objective
    if backlog is None or backlog.waiting or history is None or not history.slots:
        return objective
    full_seconds = service.at - history.slots_since
    finished_tasks = full_seconds * sum(member.facts.rate or 0.0 for member in serving)
    min_tasks = MIN_TASKS_PER_SLOT * history.slots * len(serving)
    if full_seconds < FULL_WINDOWS * spec.signals.window or finished_tasks < min_tasks:
        return objective
    note = (
        f"every worker has been busy for {full_seconds:.0f} s beside an empty backlog, so tasks probably wait unseen; "
        "name all of their queues in `backlog`, and turn prefetching off"
    )
    return replace(objective, violated=None, note=note)
