"""Measure the arrivals of a backlog, and how many tasks one replica starts, from the flow through its list.

Both show only while tasks wait. A task that stayed in the list for a whole tick proves that every worker was busy, and
that no task passed unseen. Without one, the counts are lower bounds.
"""

from dataclasses import replace
from math import exp

from trimtab_controller.decide.replicas.measure.arrival_rate import LASTING_GROWTH_FACTOR
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.model.backlog_state import BacklogRates, TaskCount

ENOUGH_TASKS = 20.0
"""A rate covers about this many tasks. Fewer take noise for load, and more follow a change later."""
RATE_SECONDS = 120.0
"""A rate also covers at least this time."""


def update_rates(before: BacklogRates, backlog: BacklogView, ready: int) -> BacklogRates:
    """Return the rates after a tick in which `ready` replicas have worked on a backlog."""
    flow = backlog.flow
    if flow is None or not flow.before or not ready:
        return replace(before, last_arrived=backlog.waiting if backlog.arrived is None else backlog.arrived)
    expected = before.speed.per_second * ready * flow.seconds
    was_busy = has_waited_a_tick(flow, ready)
    arrived: float = backlog.waiting - flow.stayed
    if not was_busy:  # unseen tasks have filled the rest of the workers' time
        arrived = max(backlog.waiting - flow.before + expected, backlog.waiting)
    # A batch comes within one tick, and is a backlog instead of a rate.
    lasting = min(arrived, LASTING_GROWTH_FACTOR * max(before.last_arrived, expected, ENOUGH_TASKS / 2.0))
    arrivals = _add(before.arrivals, lasting, flow.seconds, flow)
    raises_speed = flow.departed > expected and (expected > 0.0 or was_busy)
    if not flow.still_listed and not raises_speed:
        return BacklogRates(before.speed, arrivals, arrived)
    return BacklogRates(_add(before.speed, flow.departed, ready * flow.seconds, flow), arrivals, arrived)


def has_waited_a_tick(flow: BacklogFlow, ready: int) -> bool:
    """Return whether tasks have waited for a whole tick: in the list, or more than one in each worker."""
    return flow.still_listed > 0 or flow.stayed > ready


def _add(count: TaskCount, tasks: float, seconds: float, flow: BacklogFlow) -> TaskCount:
    """Add to a count whose earlier part fades, with both the tasks and the time that have passed."""
    kept = max(exp(-tasks / ENOUGH_TASKS), exp(-flow.seconds / RATE_SECONDS))
    return TaskCount(kept * count.tasks + tasks, kept * count.seconds + seconds)
