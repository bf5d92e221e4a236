"""Bound the growth of workers whose backlog more replicas do not move: they hang, or share a saturated dependency."""

from dataclasses import replace
from math import ceil

from trimtab_controller.decide.replicas.measure.backlog_rates import ENOUGH_TASKS
from trimtab_controller.decide.replicas.size.floor import Floor, lowest_limit
from trimtab_controller.decide.replicas.size.slot_limits import MIN_UNPROVEN_REPLICAS, UNPROVEN_GROWTH
from trimtab_controller.decide.replicas.size.workers import WORKER_START_SECONDS
from trimtab_controller.model.backlog import BacklogFlow
from trimtab_controller.model.backlog_state import GrowthState, TaskCount
from trimtab_controller.model.reason import Code

COMPARED_GROWTH = 1.5
"""Two fleets are compared if one is this multiple of the other. Lower mistakes noise for a dependency."""
MIN_GAIN = 0.3
"""Added replicas help if they deliver this share of their expected throughput."""
RETRY_SECONDS = 900.0
"""After each such time, a fleet that has not gained may grow by `COMPARED_GROWTH` again."""
MAX_RETRIES = 50
"""Keeps the limit finite."""


def track_growth(
    state: GrowthState, flow: BacklogFlow | None, ready_before: int, ready: int, now: float
) -> GrowthState:
    """Note whether a backlog moves, and whether it moves faster than with fewer replicas."""
    if ready > ready_before:
        return replace(state, grew_at=now)
    if flow is None or not flow.before or not ready_before:
        return state
    # A new worker takes its first tasks even if it then hangs.
    if flow.departed and (state.grew_at is None or now - state.grew_at > WORKER_START_SECONDS):
        state = replace(state, working_replicas=ready, moved_at=now)
    if not flow.still_listed:
        return state
    sample = TaskCount(state.sample.tasks + flow.departed, state.sample.seconds + flow.seconds)
    replica_seconds = state.sample_replica_seconds + ready_before * flow.seconds
    if sample.tasks < ENOUGH_TASKS:
        return replace(state, sample=sample, sample_replica_seconds=replica_seconds)
    replicas = round(replica_seconds / sample.seconds)
    earlier = state.departures.get(replicas, TaskCount())
    departures = state.departures | {
        replicas: TaskCount(earlier.tasks + sample.tasks, earlier.seconds + sample.seconds)
    }
    state = replace(state, sample=TaskCount(), sample_replica_seconds=0.0, departures=departures)
    return _compare_fleets(state, replicas, now)


def _compare_fleets(state: GrowthState, replicas: int, now: float) -> GrowthState:
    """Set the useful size if this fleet starts hardly more tasks than a clearly smaller one, and otherwise clear it."""
    smaller = max((size for size in state.departures if COMPARED_GROWTH * size <= replicas), default=None)
    if smaller is None:
        return state
    speedup = state.departures[replicas].per_second / state.departures[smaller].per_second
    if speedup - 1.0 >= MIN_GAIN * (replicas / smaller - 1.0):
        return replace(state, useful_replicas=None)
    return replace(state, useful_replicas=ceil(smaller * max(speedup, 1.0)) + 1, judged_at=now, departures={})


def growth_limit(state: GrowthState, replicas: int, now: float, *, is_stalled: bool) -> Floor | None:
    """Return the most replicas that a backlog may ask for, where `replicas` have already been granted.

    Args:
        is_stalled: whether no task has left for so long that the user should hear of it.
    """
    limits = []
    if state.moved_at != now:
        most = max(UNPROVEN_GROWTH * state.working_replicas, MIN_UNPROVEN_REPLICAS, replicas)
        limits.append(Floor(most, (Code.NothingLeaves if is_stalled else Code.UntilTasksLeave)(replicas=most)))
    if state.useful_replicas is not None:
        retries = min((now - state.judged_at) // RETRY_SECONDS, MAX_RETRIES)
        most = ceil(state.useful_replicas * COMPARED_GROWTH**retries)
        limits.append(Floor(most, Code.WorkersDoNotHelp(replicas=most)))
    return lowest_limit(limits)
