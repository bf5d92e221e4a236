"""Judge the latency of tasks by what their backlog shows, and notice a backlog that it does not show.

Without metrics, only the wait in the broker is known. With metrics, an empty backlog may still hide a wait: workers
can prefetch tasks, or read a queue that the policy does not name. They are then always busy although little waits.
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

ONLY_THE_WAIT = "covers only the wait in the broker, because the workers report no task durations"
NARROW_THE_RANGE = "a shorter `interval` narrows the range"
STRANDED = (
    "{tasks} tasks were taken by a worker that is gone, probably because it was killed, and wait until the broker's "
    "timeout returns them; raise the pods' grace period or memory limit, or shorten that timeout"
)
NEVER_SEEN = "the queue {names} has never been seen; if it should have had tasks, check its name, prefix and database"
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
    if backlog is None or spec.backlog is None:
        return None
    history = _track_full_workers(spec, backlog, serving, before or BacklogHistory())
    seen = [name for name in spec.backlog.names if name in history.seen_queues or name not in backlog.unseen_queues]
    return replace(
        history,
        wait_seconds=backlog.oldest_wait_seconds,
        max_wait_seconds=backlog.max_wait_seconds,
        seen_queues=tuple(seen),
        stranded=backlog.stranded,
    )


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
    # A process's first reading, as that of `plan`, cannot tell any task's age, so the leader's last stands in.
    is_first_reading = backlog.flow is None and not backlog.why_only_length
    if is_first_reading and backlog.waiting and before is not None:
        objective = _judge_wait(objective, backlog, before, f"{ONLY_THE_WAIT}, and is from the previous evaluation")
        history = replace(history, stranded=max(history.stranded, before.stranded))
    else:
        objective = _judge_wait(objective, backlog, history, ONLY_THE_WAIT)
    return _doubt_unseen_tasks(objective, spec, history), *errors


def _judge_wait(objective: Objective, backlog: BacklogView, history: BacklogHistory, note: str) -> Objective:
    """Judge the oldest wait, or say why it is unknown."""
    if backlog.was_touched is False and not (backlog.waiting or backlog.running):
        return objective
    least = history.wait_seconds
    if least is None or (not least and history.max_wait_seconds is None):
        why = backlog.why_only_length or "the oldest task was there before Trimtab began to follow the backlog"
        return replace(objective, note=f"{backlog.waiting:,} waiting, for an unknown time: {why}")
    return _judge_bounds(replace(objective, note=note), least, history)


def _judge_bounds(objective: Objective, least: float, history: BacklogHistory) -> Objective:
    """Judge a wait of at least `least` seconds. A violation needs that bound, and `met` the upper one."""
    most = history.max_wait_seconds
    objective = replace(objective, measured=least, is_lower_bound=most != least)
    if objective.is_lower_bound:
        objective = replace(objective, upper_bound=most)
    if least > objective.target:
        return replace(objective, violated=True)
    if most is None:
        return objective
    if most <= objective.target:
        return replace(objective, violated=False)
    return replace(objective, note=f"{objective.note}; {NARROW_THE_RANGE}")


def _doubt_unseen_tasks(objective: Objective, spec: Spec, history: BacklogHistory) -> Objective:
    """Withdraw the verdict `met` from a latency while tasks are stranded, or a queue has never been seen."""
    names = () if spec.backlog is None else spec.backlog.names
    unseen = [name for name in names if name not in history.seen_queues]
    if history.stranded:
        note = STRANDED.format(tasks=history.stranded)
    elif unseen and not objective.violated:
        note = NEVER_SEEN.format(names=", ".join(unseen))
    else:
        return objective
    if objective.violated:
        return replace(objective, note=note)
    if objective.statistic == OLDEST_WAIT:
        objective = replace(objective, measured=None, is_lower_bound=False, upper_bound=None)
    return replace(objective, violated=None, note=note)


def review_by_backlog(objective: Objective, spec: Spec, history: BacklogHistory | None) -> Objective:
    """Correct the verdict of the workers' metrics with what their backlog shows."""
    if history is None or objective.name != LATENCY:
        return objective
    waited_seconds = history.wait_seconds or 0.0
    if not (objective.violated or objective.is_default) and waited_seconds > objective.target:
        objective = _judge_bounds(Objective(LATENCY, objective.target, statistic=OLDEST_WAIT), waited_seconds, history)
    return _doubt_unseen_tasks(_doubt_full_workers(objective, history), spec, history)


def _doubt_full_workers(objective: Objective, history: BacklogHistory) -> Objective:
    """Withdraw the verdict `met` from a latency while the workers stay full beside an empty backlog."""
    if history.full_share > MAX_FULL_SHARE and objective.violated is False:
        return replace(objective, violated=None, note=HIDDEN_BACKLOG)
    return objective
