"""Bound the growth of workers whose backlog more replicas do not move: they hang, or share a saturated dependency."""

from dataclasses import replace
from math import ceil, sqrt

from trimtab_controller.decide.replicas.methods.backlog.rates import ENOUGH_TASKS, has_waited_a_tick
from trimtab_controller.decide.replicas.methods.backlog.workers import Workers
from trimtab_controller.decide.replicas.size.floor import MIN_UNPROVEN_REPLICAS, UNPROVEN_GROWTH, Floor, lowest_limit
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


def track_growth(state: GrowthState, flow: BacklogFlow, ready_before: int, workers: Workers) -> GrowthState:
    """Note whether a backlog moves, and whether it moves faster than with fewer replicas."""
    ready, now = workers.ready, workers.now
    if ready > ready_before:
        state = replace(state, grew_at=now)
    if not flow.before or not ready_before:
        return state
    if flow.departed:
        state = replace(state, moved_at=now)
    if _is_working(state, now):
        state = replace(state, working_replicas=ready)
    may_count = workers.are_consuming or not state.departures  # a first sample that is too low fakes no dependency
    if may_count and has_waited_a_tick(flow, ready_before) and ready <= ready_before:
        sample = TaskCount(state.sample.tasks + flow.departed, state.sample.seconds + flow.seconds)
        replica_seconds = state.sample_replica_seconds + ready_before * flow.seconds
        state = replace(state, sample=sample, sample_replica_seconds=replica_seconds)
    return _close_sample(state, ready, now)


def _is_working(state: GrowthState, now: float) -> bool:
    """Return whether tasks have just left. A new worker proves nothing, as it takes its first ones even if it hangs."""
    return state.moved_at == now and (state.grew_at is None or now - state.grew_at > WORKER_START_SECONDS)


def _close_sample(state: GrowthState, ready: int, now: float) -> GrowthState:
    """Store the sample once it has enough tasks, or the fleet has outgrown it."""
    sample = state.sample
    if not sample.tasks:
        return state
    replicas = round(state.sample_replica_seconds / sample.seconds)
    if sample.tasks < ENOUGH_TASKS and ready < COMPARED_GROWTH * replicas:
        return state
    earlier = state.departures.get(replicas, TaskCount())
    count = TaskCount(earlier.tasks + sample.tasks, earlier.seconds + sample.seconds)
    state = replace(
        state, sample=TaskCount(), sample_replica_seconds=0.0, departures=state.departures | {replicas: count}
    )
    return _compare_fleets(state, replicas, now) if count.tasks >= ENOUGH_TASKS else state


def _compare_fleets(state: GrowthState, replicas: int, now: float) -> GrowthState:
    """Bound a fleet that starts hardly more tasks than a clearly smaller one. A bound that fails only doubles."""
    smaller = max((size for size in state.departures if COMPARED_GROWTH * size <= replicas), default=None)
    if smaller is None:
        return state
    rps = state.departures[replicas].per_second
    baseline = state.departures[smaller]
    standard_error = 1.0 / sqrt(baseline.tasks)
    highest_speedup = rps / baseline.per_second * (1.0 + standard_error)
    expected_gain = replicas / smaller - 1.0
    if highest_speedup - 1.0 >= MIN_GAIN * expected_gain:
        return replace(state, useful_replicas=state.useful_replicas and UNPROVEN_GROWTH * replicas)
    # The smallest fleet has waited least for the dependency, so it shows best what a replica can do.
    smallest = min(state.departures)
    busy_replicas = smallest * max(rps / state.departures[smallest].per_second, 1.0)
    return replace(state, useful_replicas=min(ceil(busy_replicas) + 1, replicas), judged_at=now, departures={})


def growth_limit(state: GrowthState, replicas: int, now: float, *, is_stalled: bool) -> Floor | None:
    """Return the most replicas that a backlog may ask for, where `replicas` have already been granted.

    Args:
        is_stalled: whether no task has left for so long that the user should hear of it.
    """
    limits = []
    if not _is_working(state, now):
        most = max(UNPROVEN_GROWTH * state.working_replicas, MIN_UNPROVEN_REPLICAS, replicas)
        limits.append(Floor(most, (Code.NothingLeaves if is_stalled else Code.UntilTasksLeave)(replicas=most)))
    if state.useful_replicas is not None:
        retries = min((now - state.judged_at) // RETRY_SECONDS, MAX_RETRIES)
        most = ceil(state.useful_replicas * COMPARED_GROWTH**retries)
        limits.append(Floor(most, Code.WorkersDoNotHelp(replicas=most)))
    return lowest_limit(limits)
