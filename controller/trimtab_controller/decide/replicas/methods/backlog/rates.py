"""Measure the arrivals of a backlog, and how many tasks one replica starts, from the flow through its list.

Both show only while tasks wait. A task that stayed in the list for a whole tick proves that every worker was busy, and
that no task passed unseen. Without one, the counts are lower bounds.
"""

from dataclasses import replace
from math import exp

from trimtab_controller.decide.replicas.measure.load import LASTING_GROWTH_FACTOR
from trimtab_controller.decide.replicas.methods.backlog.workers import Workers
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.model.backlog_state import BacklogRates, BacklogState, TaskCount

ENOUGH_TASKS = 20.0
"""A rate covers about this many tasks. Fewer take noise for load, and more follow a change later."""
RATE_SECONDS = 120.0
"""A rate also covers at least this time."""
FULL_PREFETCH = 2
"""With more old prefetched tasks than this for each replica, hardly any is idle."""


def update_slots(rates: BacklogRates, backlog: BacklogView, pods: int) -> BacklogRates:
    """Return the rates with the tasks that a pod can run. It runs that many while a task stays in the list."""
    if not backlog.running or not pods:
        return rates
    slots = max(backlog.running / pods, 1.0)
    if backlog.flow is not None and backlog.flow.still_listed:
        return replace(rates, slots=slots, running=rates.running or 0.0)
    return replace(rates, slots=max(slots, rates.slots))


def update_running(rates: BacklogRates, backlog: BacklogView, seconds: float) -> BacklogRates:
    """Return the rates after a tick without a backlog, in which the running tasks are the whole load."""
    kept = exp(-seconds / RATE_SECONDS)
    running = None if rates.running is None else kept * rates.running + (1.0 - kept) * (backlog.running or 0)
    return BacklogRates(rates.speed, slots=rates.slots, running=running)


def update_rates(before: BacklogRates, backlog: BacklogView, ready: int, workers: Workers) -> BacklogRates:
    """Return the rates after a tick in which `ready` replicas have worked on a backlog, and others may have joined."""
    flow = backlog.flow
    if flow is not None and not flow.seconds:  # the broker has repeated its last figures
        return before
    if flow is None or not flow.before or not ready:
        return replace(before, last_arrived=backlog.waiting if backlog.arrived is None else backlog.arrived)
    # A new replica joins in the middle of a tick, and fills its slots at once, which says nothing about its speed.
    added = max(workers.ready - ready, 0)
    replica_seconds = (ready + added / 2.0) * flow.seconds
    started = max(flow.departed - added * max(before.slots, 1.0), 0.0)
    expected = before.speed.per_second * replica_seconds
    was_busy = has_waited_a_tick(flow, ready)
    arrived: float = backlog.waiting - flow.stayed
    if not was_busy:  # unseen tasks have filled the rest of the workers' time
        arrived = max(backlog.waiting - flow.before + expected, backlog.waiting)
    rates = replace(before, arrivals=_add_arrivals(before, arrived, expected, flow.seconds), last_arrived=arrived)

    if not expected:
        shows_speed = was_busy and (started > 0.0 or _was_full(flow, ready))
    elif started > expected:  # with unknown slots, the first tasks of new replicas cannot be left out
        shows_speed = bool(before.slots) or (workers.are_consuming and not added)
    else:
        shows_speed = _was_full(flow, ready) and workers.are_consuming
    return replace(rates, speed=_add(before.speed, started, replica_seconds, flow.seconds)) if shows_speed else rates


def update_rates_by_length(before: BacklogState, waiting: int, workers: Workers) -> BacklogRates:
    """Return the rates of a list that shows only its length. How fast it falls is a lower bound of the speed."""
    rates = before.rates
    seconds = workers.now - before.sized_at
    if not before.waiting or not before.ready or seconds <= 0.0:
        return replace(rates, last_arrived=waiting)
    replica_seconds = before.ready * seconds
    expected = rates.speed.per_second * replica_seconds
    drained = before.waiting - waiting
    if before.ready == workers.ready and drained > max(expected, before.ready):
        rates = replace(rates, speed=_add(rates.speed, drained, replica_seconds, seconds))
    arrived = max(expected - drained, 0.0)
    return replace(rates, arrivals=_add_arrivals(rates, arrived, expected, seconds), last_arrived=arrived)


def has_waited_a_tick(flow: BacklogFlow, ready: int) -> bool:
    """Return whether tasks have waited for a whole tick: in the list, or more than one in each worker."""
    return flow.still_listed > 0 or flow.stayed > ready


def _was_full(flow: BacklogFlow, ready: int) -> bool:
    """Return whether no replica has been idle, so that the departures are all that the fleet can do."""
    return flow.still_listed > 0 or flow.stayed > FULL_PREFETCH * ready


def _add_arrivals(before: BacklogRates, arrived: float, expected: float, seconds: float) -> TaskCount:
    """Count the arrivals. A batch comes within one tick, and is a backlog instead of a rate."""
    lasting = min(arrived, LASTING_GROWTH_FACTOR * max(before.last_arrived, expected, ENOUGH_TASKS / 2.0))
    return _add(before.arrivals, lasting, seconds, seconds)


def _add(count: TaskCount, tasks: float, seconds: float, passed_seconds: float) -> TaskCount:
    """Add to a count whose earlier part fades, with both the tasks and the time that have passed."""
    kept = max(exp(-tasks / ENOUGH_TASKS), exp(-passed_seconds / RATE_SECONDS))
    return TaskCount(kept * count.tasks + tasks, kept * count.seconds + seconds)
