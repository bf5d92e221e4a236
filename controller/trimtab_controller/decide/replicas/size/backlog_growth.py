"""Bound the growth of workers whose backlog more replicas do not move: they hang, or share a saturated dependency."""

from dataclasses import replace
from math import ceil

from trimtab_controller.decide.replicas.measure.backlog_rates import ENOUGH_TASKS
from trimtab_controller.decide.replicas.size.floor import Floor, lowest_limit
from trimtab_controller.decide.replicas.size.slot_limits import MIN_UNPROVEN_REPLICAS, UNPROVEN_GROWTH
from trimtab_controller.model.backlog import BacklogFlow
from trimtab_controller.model.backlog_state import GrowthState, TaskCount
from trimtab_controller.model.reason import Code

MAX_GROWTH = 4
"""The multiple of a working fleet that may be asked for. Higher meets a batch sooner, but wastes more on a hang."""
COMPARED_GROWTH = 1.5
"""Two fleets are compared if one is this multiple of the other. Lower mistakes noise for a dependency."""
MIN_GAIN = 0.3
"""Added replicas help if they deliver this share of their expected throughput."""
RETRY_SECONDS = 900.0
"""After each such time, a fleet that has not gained may grow by `COMPARED_GROWTH` again."""


def track_growth(
    state: GrowthState, flow: BacklogFlow | None, ready_before: int, ready: int, now: float
) -> GrowthState:
    """Note whether a backlog moves, and whether it moves faster than with fewer replicas."""
    if ready > ready_before:  # a new worker takes tasks even if it then hangs
        return replace(state, grew_at=now)
    if flow is None or not flow.before or not ready_before:
        return state
    if flow.departed:
        state = replace(state, working_replicas=ready, has_moved=True)
    if not flow.still_listed:
        return state
    earlier = state.departures.get(ready_before, TaskCount())
    count = TaskCount(earlier.tasks + flow.departed, earlier.seconds + flow.seconds)
    return _compare_fleets(replace(state, departures={**state.departures, ready_before: count}), ready_before, now)


def _compare_fleets(state: GrowthState, replicas: int, now: float) -> GrowthState:
    """Set the useful size if this fleet starts hardly more tasks than a clearly smaller one, and otherwise clear it."""
    judged = {size: count for size, count in state.departures.items() if count.tasks >= ENOUGH_TASKS}
    smaller = max((size for size in judged if COMPARED_GROWTH * size <= replicas), default=None)
    if smaller is None or replicas not in judged:
        return state
    speedup = judged[replicas].per_second / judged[smaller].per_second
    if speedup - 1.0 >= MIN_GAIN * (replicas / smaller - 1.0):
        return replace(state, useful_replicas=None)
    return replace(state, useful_replicas=ceil(smaller * max(speedup, 1.0)) + 1, judged_at=now, departures={})


def growth_limit(state: GrowthState, replicas: int, now: float) -> Floor:
    """Return the most replicas that a backlog may ask for, where the workload has `replicas` now."""
    if state.has_moved:
        most = max(MAX_GROWTH * state.working_replicas, replicas)
        limit = Floor(most, Code.UntilWorkersHelp(replicas=most))
    else:
        most = max(UNPROVEN_GROWTH * state.working_replicas, MIN_UNPROVEN_REPLICAS, replicas)
        limit = Floor(most, Code.NothingLeaves(replicas=most))
    if state.useful_replicas is None:
        return limit
    useful = ceil(state.useful_replicas * COMPARED_GROWTH ** min((now - state.judged_at) // RETRY_SECONDS, 50))
    return lowest_limit((limit, Floor(useful, Code.WorkersDoNotHelp(replicas=useful)))) or limit
