"""Judge the latency of tasks by what their backlog shows, and notice a backlog that it does not show.

Without metrics, only the wait in Redis is known. With metrics, an empty backlog may still hide a wait: workers can
prefetch tasks, or read a queue that the policy does not name. They are then always busy although little waits.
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
"""The share of ticks with full workers is averaged over this many rate windows. Fewer may find them full by chance."""
MAX_FULL_SHARE = 0.7
"""Above this share, the verdict is withdrawn. Lower notices hidden tasks sooner, but doubts more busy lone replicas."""
FEW_TASKS = 3
"""So many tasks may be listed between two fetches of a prefetching worker. More would also doubt a visible queue."""
HIDDEN_BACKLOG = (
    "every worker stays busy beside an almost empty backlog, so tasks probably wait unseen; "
    "name all of their queues in `backlog`, and turn prefetching off"
)
MAX_IDLE_RATIO = 0.03
"""How far a replica's running tasks may be from a whole number, since a mean includes the gaps between tasks."""


def track_backlog(
    spec: Spec, service: ServiceSnapshot, serving: Sequence[Member], before: BacklogHistory | None
) -> BacklogHistory | None:
    """Return the history with this tick added; None without a readable backlog."""
    backlog = known(service.backlog)
    if backlog is None:
        return None
    history = _track_full_workers(spec, backlog, serving, before or BacklogHistory(service.at))
    if backlog.flow is None:
        history = replace(history, followed_since=service.at)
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


def _track_full_workers(
    spec: Spec, backlog: BacklogView, serving: Sequence[Member], before: BacklogHistory
) -> BacklogHistory:
    """Update the moving average of how often the workers are full while hardly any task waits."""
    slots = _count_busy_slots(serving)
    if slots and not any(member.facts.rate for member in serving):  # one long task shows nothing
        return before
    is_full = slots > 0 and slots == before.slots and backlog.waiting <= FEW_TASKS
    weight = min(spec.interval / (FULL_WINDOWS * spec.signals.window), 1.0)
    return replace(
        before, slots=slots or before.slots, full_share=(1.0 - weight) * before.full_share + weight * is_full
    )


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


def doubt_full_workers(objective: Objective, history: BacklogHistory | None) -> Objective:
    """Withdraw the verdict `met` from a latency while the workers stay full beside an empty backlog."""
    is_doubtful = history is not None and history.full_share > MAX_FULL_SHARE
    if is_doubtful and objective.name == LATENCY and objective.violated is False:
        return replace(objective, violated=None, note=HIDDEN_BACKLOG)
    return objective
