"""Compute the replicas of a list's workers from Redis alone.

    replicas = (arrivals per second + backlog / time to drain it) / tasks that one replica starts per second

An empty list shows neither rate. The fleet then gives up a step at a time until tasks wait again, and waits longer
after each step that has caused a backlog.
"""

from dataclasses import replace
from math import ceil, sqrt
from typing import NamedTuple

from trimtab_controller.decide.replicas.measure.backlog_rates import ENOUGH_TASKS, update_rates
from trimtab_controller.decide.replicas.size.backlog_growth import growth_limit, track_growth
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.model.backlog_state import BacklogRates, BacklogState, GrowthState, LastingSize
from trimtab_controller.model.plan import BacklogTerms, DemandCalculation
from trimtab_controller.model.reason import Code, Reason

WAIT_SHARE = 0.2
"""The part of the latency target that a backlog may take. Higher saves replicas, but leaves less for the task."""
DRAIN_SHARE = 0.5
"""The part of the target for a startup and the rest of a backlog. Higher saves replicas, but leaves less for errors."""
DRAIN_STARTUP_SHARE = 0.5
"""A backlog gets at least this share of a startup time to drain. Less starts replicas that find it gone."""
MARGIN = 0.5
"""The spare replicas, as a multiple of the load's square root. It shrinks as the target allows longer waits."""
STEP_SHARE = 0.2
"""The share of the fleet that a step down removes. Higher saves sooner, but a step too far causes a larger backlog."""
MIN_PATIENCE_SECONDS = 180.0
"""The shortest time without a backlog before a step down."""
MAX_PATIENCE_SECONDS = 3600.0
"""The longest. Longer tests a steady load less often, but follows a falling one later."""
PATIENCE_FACTOR = 3.0
"""A step down that causes a backlog multiplies that time by this, and a harmless one divides it."""
LENGTH_GROWTH = 1.5
"""The step up for a list that shows only its length."""
MAX_CHECK_SECONDS = 60.0
"""Such a list is judged at least this often."""


class Workers(NamedTuple):
    """The fleet in one tick, and what is asked of it."""

    now: float
    replicas: int
    ready: int
    target_seconds: float
    warm_up_seconds: float

    @property
    def allowed_wait_seconds(self) -> float:
        """Return how long a task may wait before replicas are added."""
        return WAIT_SHARE * self.target_seconds

    @property
    def drain_seconds(self) -> float:
        """Return how long new replicas get for a backlog, once they are ready."""
        in_time = DRAIN_SHARE * self.target_seconds - self.warm_up_seconds
        return max(in_time, self.allowed_wait_seconds, DRAIN_STARTUP_SHARE * self.warm_up_seconds)


class BacklogSizing(NamedTuple):
    """The replicas for one tick, and the state for the next.

    Args:
        held: why they are fewer than the backlog asks for, if they are.
    """

    floor: Floor
    state: BacklogState
    calculation: DemandCalculation | None = None
    held: Reason | None = None


def start_state(workers: Workers) -> BacklogState:
    """Return the state for a fleet of which nothing is known, which keeps its size."""
    lasting = LastingSize(max(workers.replicas, 1), workers.now, MIN_PATIENCE_SECONDS)
    return BacklogState(lasting, GrowthState(workers.ready), workers.ready)


def size_workers(workers: Workers, backlog: BacklogView, before: BacklogState) -> BacklogSizing:
    """Return the replicas that the arrivals and the backlog need, as far as more replicas can help."""
    if not backlog.listed and backlog.prefetched <= workers.ready:  # each may just be about to start
        return _size_without_backlog(workers, before)
    waiting_since = workers.now if before.waiting_since is None else before.waiting_since
    state = replace(
        before,
        ready=workers.ready,
        had_flow=backlog.flow is not None,
        waiting_since=waiting_since,
        rates=update_rates(before.rates, backlog, before.ready),
        growth=track_growth(before.growth, backlog.flow, before.ready, workers.ready, workers.now),
    )
    # The first reading of a process has no flow, but the stored rates still hold.
    if state.rates.speed.per_second and (state.had_flow or before.had_flow):
        sizing = _size_by_rates(workers, backlog, state)
    elif backlog.flow is None:
        sizing = _size_by_length(workers, backlog, state)
    else:
        sizing = _size_without_speed(workers, backlog, backlog.flow, state)
    growth = sizing.state.growth
    is_stalled = workers.now - (growth.moved_at or waiting_since) > workers.target_seconds + workers.warm_up_seconds
    granted_replicas = max(workers.replicas, before.asked_replicas)
    sizing = _within_limit(sizing, growth_limit(growth, granted_replicas, workers.now, is_stalled=is_stalled))
    return sizing._replace(state=replace(sizing.state, asked_replicas=sizing.floor.replicas))


def _size_without_backlog(workers: Workers, before: BacklogState) -> BacklogSizing:
    """Forget the last backlog, apart from a replica's speed, and take a step down if one is due."""
    lasting = before.lasting
    if workers.now - lasting.changed_at >= lasting.patience_seconds:
        replicas = max(lasting.replicas - ceil(STEP_SHARE * lasting.replicas), 1)
        patience_seconds = lasting.patience_seconds / (PATIENCE_FACTOR if lasting.is_untested else 1.0)
        lasting = LastingSize(replicas, workers.now, max(patience_seconds, MIN_PATIENCE_SECONDS), is_untested=True)
    rates = BacklogRates(speed=before.rates.speed)
    state = BacklogState(lasting, GrowthState(workers.ready), workers.ready, rates=rates, needs=before.needs)
    seconds = lasting.changed_at + lasting.patience_seconds - workers.now
    return BacklogSizing(Floor(lasting.replicas, Code.NoBacklog(replicas=lasting.replicas, seconds=seconds)), state)


def _size_by_rates(workers: Workers, backlog: BacklogView, state: BacklogState) -> BacklogSizing:
    """Size the fleet for the arrivals, and add replicas for the part of the backlog that would wait too long."""
    speed, arrivals = state.rates.speed.per_second, state.rates.arrivals
    lasting = state.lasting
    busy_replicas: float = min(workers.ready, lasting.replicas)
    if arrivals.seconds:  # less a standard error, because tasks wait when chance has brought many
        busy_replicas = max(arrivals.tasks - sqrt(arrivals.tasks), 0.0) / arrivals.seconds / speed
    wait_ratio = workers.allowed_wait_seconds / max(workers.warm_up_seconds, 1.0 / speed)
    for_arrivals = ceil(busy_replicas + MARGIN * sqrt(busy_replicas / (1.0 + wait_ratio)))
    are_arrivals_known = arrivals.tasks > ENOUGH_TASKS / 2.0

    # The backlog by the time that a new replica is ready, beyond what may wait, in seconds of one replica.
    growth_seconds = max(busy_replicas - workers.ready, 0.0) * workers.warm_up_seconds
    excess_seconds = backlog.waiting / speed + growth_seconds - workers.allowed_wait_seconds * workers.ready
    draining_replicas = max(excess_seconds, 0.0) / workers.drain_seconds
    if draining_replicas:
        lasting = _note_shortage(lasting, workers.now)
        kept = for_arrivals if are_arrivals_known else max(lasting.replicas, for_arrivals)
        # Prefetched tasks cannot move to a new replica.
        replicas = max(kept, min(ceil(busy_replicas + draining_replicas), workers.ready + backlog.listed))
    else:
        replicas = kept = min(lasting.replicas, for_arrivals) if are_arrivals_known else lasting.replicas

    arriving_rps, planned_rps = busy_replicas * speed, replicas * speed
    terms = BacklogTerms(backlog.waiting, arriving_rps, draining_replicas * speed, planned_rps)
    margin = planned_rps / arriving_rps if arriving_rps else 1.0
    reason = Code.BacklogDemand(rate=arriving_rps, waiting=backlog.waiting, serves=speed, needed=replicas)
    return BacklogSizing(
        Floor(replicas, reason),
        replace(state, lasting=replace(lasting, replicas=kept)),
        DemandCalculation("tasks/s", arriving_rps, margin, speed, replicas, backlog=terms),
    )


def _size_without_speed(
    workers: Workers, backlog: BacklogView, flow: BacklogFlow, state: BacklogState
) -> BacklogSizing:
    """Double a fleet whose tasks stay for too long. Add one replica if a tick is too long to show the allowed wait."""
    lasting = state.lasting
    waited_seconds = workers.now - (state.waiting_since or workers.now)
    replicas = lasting.replicas
    if waited_seconds > workers.allowed_wait_seconds:
        if flow.stayed or flow.seconds > workers.allowed_wait_seconds:
            replicas = max(replicas, workers.ready + 1)
            lasting = replace(lasting, replicas=replicas, changed_at=workers.now)
        if flow.stayed:
            replicas = max(replicas, workers.ready + min(workers.ready, backlog.waiting))
    reason = Code.TasksWait(waiting=backlog.waiting, seconds=waited_seconds, needed=replicas)
    return BacklogSizing(Floor(replicas, reason), replace(state, lasting=lasting))


def _size_by_length(workers: Workers, backlog: BacklogView, state: BacklogState) -> BacklogSizing:
    """Take a step up if the list, at its recent pace, would not be empty within the target."""
    lasting, growth = state.lasting, state.growth
    checked_at, waiting_before = state.checkpoint or (workers.now, backlog.waiting)
    seconds = workers.now - checked_at
    is_due = seconds >= min(2.0 * workers.allowed_wait_seconds, MAX_CHECK_SECONDS)
    is_starting = workers.ready < lasting.replicas
    if is_due and not is_starting:
        drained_in_time = (waiting_before - backlog.waiting) / seconds * workers.target_seconds
        if backlog.waiting > max(drained_in_time, workers.ready):
            lasting = _note_shortage(lasting, workers.now)
            lasting = replace(lasting, replicas=max(lasting.replicas, ceil(LENGTH_GROWTH * workers.ready)))
    # A length cannot show that nothing leaves.
    growth = replace(growth, working_replicas=workers.ready, moved_at=workers.now, grew_at=None)
    checkpoint = (workers.now, backlog.waiting) if is_due or is_starting else (checked_at, waiting_before)
    waited_seconds = workers.now - (state.waiting_since or workers.now)
    reason = Code.TasksWait(waiting=backlog.waiting, seconds=waited_seconds, needed=lasting.replicas)
    return BacklogSizing(
        Floor(lasting.replicas, reason), replace(state, lasting=lasting, growth=growth, checkpoint=checkpoint)
    )


def _note_shortage(lasting: LastingSize, now: float) -> LastingSize:
    """Postpone the next step down. If the last one has caused the shortage, take a replica back, and wait longer."""
    if not lasting.is_untested:
        return replace(lasting, changed_at=now)
    return LastingSize(lasting.replicas + 1, now, min(PATIENCE_FACTOR * lasting.patience_seconds, MAX_PATIENCE_SECONDS))


def _within_limit(sizing: BacklogSizing, limit: Floor | None) -> BacklogSizing:
    """Lower the floor and the lasting size to a limit."""
    if limit is None or sizing.floor.replicas <= limit.replicas:
        return sizing
    lasting = sizing.state.lasting
    state = replace(sizing.state, lasting=replace(lasting, replicas=min(lasting.replicas, limit.replicas)))
    floor = Floor(limit.replicas, sizing.floor.reason.and_(limit.reason))
    return sizing._replace(floor=floor, state=state, held=limit.reason)
