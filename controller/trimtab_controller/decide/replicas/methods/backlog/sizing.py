"""Compute the replicas of a queue's workers from what its broker shows.

    replicas = (arrivals per second + backlog / time left to drain it) / tasks that one replica starts per second

An empty queue shows neither rate, so the fleet then shrinks slowly, to its busy replicas or until tasks wait again.
"""

from dataclasses import replace
from math import ceil, exp, sqrt
from typing import NamedTuple

from trimtab_controller.decide.replicas.methods.backlog.growth import growth_limit, track_growth
from trimtab_controller.decide.replicas.methods.backlog.rates import (
    ENOUGH_TASKS,
    update_rates,
    update_rates_by_length,
    update_running,
    update_slots,
)
from trimtab_controller.decide.replicas.methods.backlog.reserve import charge_late_tasks, reserve_floor
from trimtab_controller.decide.replicas.methods.backlog.workers import Workers
from trimtab_controller.decide.replicas.size.demand import STABILIZATION_SECONDS
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.backlog_state import BacklogState, GrowthState
from trimtab_controller.model.plan import BacklogTerms, DemandCalculation
from trimtab_controller.model.reason import Code, Reason

FADE_SECONDS = 1200.0
"""The time constant with which a fleet shrinks while nothing waits. Longer follows a falling load later."""
SURGE_DRAIN_SHARE = 0.5
"""A surge's backlog gets at most this share of the replicas for its arrivals. Higher drains sooner, but overshoots."""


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
    return BacklogState(max(workers.replicas, 1), workers.now, GrowthState(workers.ready), workers.ready)


def size_workers(workers: Workers, backlog: BacklogView, before: BacklogState) -> BacklogSizing:
    """Return the replicas that the arrivals and the backlog need, or the reserve if that is larger."""
    if workers.ready >= workers.replicas:
        before = replace(before, all_ready_at=workers.now)
    before = replace(before, rates=update_slots(before.rates, backlog, workers.ready + workers.stopping))
    # Prefetched tasks cannot move, so they ask for a replica only while none is idle.
    has_idle_replica = backlog.running is not None and backlog.running <= (workers.ready - 1) * before.rates.slots
    if backlog.listed or (backlog.prefetched and not has_idle_replica):
        sizing = _size_with_backlog(workers, backlog, before)
    else:
        sizing = _size_without_backlog(workers, backlog, before)
    reserved = reserve_floor(workers, sizing.state.reserve)
    if reserved is not None and reserved.replicas > sizing.floor.replicas:
        return sizing._replace(floor=reserved)
    return sizing


def _size_without_backlog(workers: Workers, backlog: BacklogView, before: BacklogState) -> BacklogSizing:
    """Forget the last backlog, apart from a replica's speed and the reserve, and let the fleet shrink."""
    seconds = max(workers.now - before.sized_at, 0.0)
    rates = update_running(before.rates, backlog, seconds)
    busy_replicas = (rates.running or 0.0) / max(rates.slots, 1.0)
    needed = min(workers.with_margin(busy_replicas, rates.speed.per_second), workers.ready)
    state = replace(
        start_state(workers),
        lasting_size=max(_fade(workers, before.lasting_size, seconds), needed),
        rates=rates,
        needs=before.needs,
        all_ready_at=before.all_ready_at,
        reserve=before.reserve,
    )
    return BacklogSizing(Floor(state.lasting_replicas, Code.NoBacklog(replicas=state.lasting_replicas)), state)


def _fade(workers: Workers, size: float, seconds: float) -> float:
    """Return a size after a calm time. It waits for a fleet that is held larger, since that does not test it."""
    # A step too far makes more tasks late where a startup is long beside the target.
    fade_seconds = FADE_SECONDS * (1.0 + workers.warm_up_seconds / workers.target_seconds)
    smallest_tested = (workers.replicas - 1) * exp(-STABILIZATION_SECONDS / fade_seconds)
    return max(size * exp(-seconds / fade_seconds), min(size, smallest_tested))


def _size_with_backlog(workers: Workers, backlog: BacklogView, before: BacklogState) -> BacklogSizing:
    """Size the fleet by the best measure at hand, as far as more replicas can help."""
    state = _measure_backlog(workers, backlog, before)
    waiting_since = workers.now if state.waiting_since is None else state.waiting_since
    if backlog.flow is None:
        waited_seconds = _estimate_wait(workers, state, workers.now - waiting_since, before.waiting)
        backlog = replace(backlog, oldest_wait_seconds=waited_seconds)
    size_fleet = _size_by_rates if state.rates.speed.per_second else _size_without_speed
    sizing = size_fleet(workers, backlog, state)
    sizing = sizing._replace(state=replace(sizing.state, reserve=charge_late_tasks(workers, backlog, sizing.state)))

    moved_at = state.growth.moved_at or waiting_since
    is_stalled = workers.now - moved_at > workers.target_seconds + workers.warm_up_seconds
    granted_replicas = max(workers.replicas, before.asked_replicas)
    sizing = _within_limit(sizing, growth_limit(state.growth, granted_replicas, workers.now, is_stalled=is_stalled))
    return sizing._replace(state=replace(sizing.state, asked_replicas=sizing.floor.replicas))


def _measure_backlog(workers: Workers, backlog: BacklogView, before: BacklogState) -> BacklogState:
    """Return the state with this tick's rates and growth."""
    if backlog.flow is None:
        rates = update_rates_by_length(before, backlog.waiting, workers)
        # A length cannot show that nothing leaves.
        growth = replace(before.growth, working_replicas=workers.ready, moved_at=workers.now, grew_at=None)
    else:
        rates = update_rates(before.rates, backlog, before.ready, workers)
        growth = track_growth(before.growth, backlog.flow, before.ready, workers)
    return replace(
        before,
        sized_at=workers.now,
        ready=workers.ready,
        waiting=backlog.waiting,
        waiting_since=workers.now if before.waiting_since is None else before.waiting_since,
        rates=rates,
        growth=growth,
    )


def _estimate_wait(workers: Workers, state: BacklogState, backlog_seconds: float, waiting_before: int) -> float:
    """Estimate the oldest wait in a list that shows only its length, and has not been empty for `backlog_seconds`."""
    if fleet_speed := state.rates.speed.per_second * workers.ready:
        return min(backlog_seconds, state.waiting / fleet_speed)
    return 0.0 if state.waiting < waiting_before else backlog_seconds


def _size_by_rates(workers: Workers, backlog: BacklogView, state: BacklogState) -> BacklogSizing:
    """Size the fleet for the arrivals, and add replicas for the part of the backlog that would wait too long."""
    speed = state.rates.speed.per_second
    arrivals = state.rates.arrivals
    busy_replicas = min(workers.ready, state.lasting_size)
    if arrivals.seconds:  # less a standard error, because tasks wait when chance has brought many
        busy_replicas = max(arrivals.tasks - sqrt(arrivals.tasks), 0.0) / arrivals.seconds / speed
    for_arrivals = workers.with_margin(busy_replicas, speed)
    draining_replicas = _count_draining_replicas(workers, backlog, state, busy_replicas)

    # Arrivals add replicas only if tasks wait too long, but they keep those that already run.
    lasting_size = max(state.lasting_size, for_arrivals if draining_replicas else min(for_arrivals, workers.ready))
    if arrivals.tasks > ENOUGH_TASKS / 2.0:
        lasting_size = min(lasting_size, for_arrivals)
    state = replace(state, lasting_size=lasting_size)
    replicas = state.lasting_replicas
    if draining_replicas:  # a new replica needs a listed task that no other new replica will take
        most = workers.ready - workers.unproven + backlog.listed
        replicas = max(replicas, min(ceil(busy_replicas + draining_replicas), most))

    arriving_rps, planned_rps = busy_replicas * speed, replicas * speed
    terms = BacklogTerms(backlog.waiting, arriving_rps, draining_replicas * speed, planned_rps)
    margin = planned_rps / arriving_rps if arriving_rps else 1.0
    reason = Code.BacklogDemand(rate=arriving_rps, waiting=backlog.waiting, serves=speed, needed=replicas)
    calculation = DemandCalculation("tasks/s", arriving_rps, margin, speed, replicas, backlog=terms)
    return BacklogSizing(Floor(replicas, reason), state, calculation)


def _count_draining_replicas(
    workers: Workers, backlog: BacklogView, state: BacklogState, busy_replicas: float
) -> float:
    """Return the replicas for the backlog that there will be when the next one is ready, beyond what may wait."""
    starting_seconds = max(state.all_ready_at + workers.warm_up_seconds - workers.now, 0.0)
    # All three are in seconds of one replica.
    present = backlog.waiting / state.rates.speed.per_second
    growth = max(busy_replicas - workers.ready, 0.0) * starting_seconds
    allowed = workers.allowed_wait_seconds * workers.ready
    replicas = max(present + growth - allowed, 0.0) / workers.drain_seconds(backlog.oldest_wait_seconds or 0.0)
    is_surge = busy_replicas > workers.ready
    return min(replicas, SURGE_DRAIN_SHARE * busy_replicas) if is_surge else replicas


def _size_without_speed(workers: Workers, backlog: BacklogView, state: BacklogState) -> BacklogSizing:
    """Double a fleet whose tasks have stayed for too long, and keep one of those replicas."""
    unserved = backlog.waiting - workers.unproven
    replicas = 0
    if unserved > 0 and (backlog.oldest_wait_seconds or 0.0) > workers.allowed_wait_seconds:
        state = replace(state, lasting_size=max(state.lasting_size, workers.ready + 1))
        replicas = workers.ready + min(workers.ready, unserved, backlog.listed)
    replicas = max(replicas, state.lasting_replicas)
    backlog_seconds = workers.now - (state.waiting_since or workers.now)
    reason = Code.TasksWait(waiting=backlog.waiting, seconds=backlog_seconds, needed=replicas)
    return BacklogSizing(Floor(replicas, reason), state)


def _within_limit(sizing: BacklogSizing, limit: Floor | None) -> BacklogSizing:
    """Lower the floor and the lasting size to a limit."""
    if limit is None or sizing.floor.replicas <= limit.replicas:
        return sizing
    state = replace(sizing.state, lasting_size=min(sizing.state.lasting_size, limit.replicas))
    floor = Floor(limit.replicas, sizing.floor.reason.and_(limit.reason))
    return sizing._replace(floor=floor, state=state, held=limit.reason)
