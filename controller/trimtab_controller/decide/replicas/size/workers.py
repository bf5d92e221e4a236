"""Try more replicas for a backlog that waits below the concurrency limit.

If the workers run inside the pods, the running requests rise with the replicas, and the backlog is demand from then on.
Workers that run elsewhere gain from replicas only while they overfill them, which makes the responses slow.
"""

from dataclasses import replace

from trimtab_controller.decide.replicas.measure.load import settling_seconds
from trimtab_controller.decide.replicas.measure.worker_queue import (
    REACHED_LIMIT_SHARE,
    count_running,
    is_below_limit,
    is_every_replica_busy,
    limited_queue,
)
from trimtab_controller.decide.replicas.size.floor import Floor, Tick, has_risen_with_replicas, seconds_with_more_than
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.step_states import WorkerPlace, WorkersState

STEP_SHARE = 0.5
"""The share of the fleet that a step adds. Lower spends less on central workers, but its effect is harder to see."""
WORKER_START_SECONDS = 60.0
"""A worker inside a pod takes requests this soon after the pod is ready. Shorter misses workers that start slowly."""
OVERFILLED_SLOWDOWN = 1.2
"""Responses that take this multiple of their usual time show overfilled replicas. Lower tries replicas for noise."""
MEMORY_SECONDS = 3600.0
"""Replicas that have not helped are tried again after this time. Shorter follows a move of the workers sooner."""


def track_workers(tick: Tick, before: WorkersState | None) -> WorkersState | None:
    """Compare what the workers do beside a backlog with what they did before replicas were added."""
    view, rules = tick.view, tick.view.policy.spec.concurrency
    if rules is None or not view.serving or not _has_backlog(view) or not count_running(view):
        return before  # a paused queue says nothing about its workers
    seen = WorkersState(view.now, len(view.serving), count_running(view), tick.load.served_rps)
    if before is None or (before.place is not WorkerPlace.IN_PODS and view.now - before.at > MEMORY_SECONDS):
        before = seen
    fills_replicas = seen.running >= REACHED_LIMIT_SHARE * rules.perInstance * seen.replicas
    if fills_replicas and before.place is not WorkerPlace.IN_PODS:  # workers in the pods would stay at the limit
        return replace(seen, place=WorkerPlace.ELSEWHERE)
    if seen.replicas <= before.replicas:  # `at` stays, so that a verdict expires
        return replace(before, replicas=seen.replicas, running=seen.running, served_rps=seen.served_rps)
    return _judge_step(view, before, seen)


def _judge_step(view: ServiceView, before: WorkersState, seen: WorkersState) -> WorkersState:
    """Return the verdict on added replicas, or the earlier state until they have served for long enough."""
    growth = seen.replicas / before.replicas
    served_seconds = seconds_with_more_than(view, before.replicas)
    if before.place is not WorkerPlace.ELSEWHERE:
        if has_risen_with_replicas(before.running, seen.running, growth):
            return replace(seen, place=WorkerPlace.IN_PODS)
        return replace(seen, place=WorkerPlace.ELSEWHERE) if served_seconds >= WORKER_START_SECONDS else before
    if served_seconds < settling_seconds(view):
        return before
    has_helped = has_risen_with_replicas(before.served_rps, seen.served_rps, growth) if before.served_rps else None
    return replace(seen, place=WorkerPlace.ELSEWHERE, has_helped=has_helped)


def workers_floor(tick: Tick, state: WorkersState | None) -> Floor | None:
    """Return the replicas that show whether the workers finish more with more of them, or that have shown it."""
    view, load = tick.view, tick.load
    if state is None or load.bottleneck is None or not (_has_backlog(view) and is_below_limit(view)):
        return None
    may_help = state.place is WorkerPlace.UNKNOWN or (state.has_helped is not False and _are_replicas_overfilled(tick))
    if may_help and is_every_replica_busy(view):
        replicas = state.replicas + max(int(STEP_SHARE * state.replicas), 1) + load.lost_replicas
        return Floor(replicas, Code.TryingWorkers(replicas=replicas, in_flight=state.running))
    return Floor(state.replicas, load.bottleneck.reason) if state.has_helped else None


def running_workers_floor(tick: Tick) -> Floor | None:
    """Return the replicas that the running requests need while a backlog waits for something else than replicas."""
    bottleneck = tick.load.bottleneck
    return None if bottleneck is None else Floor(bottleneck.replicas, bottleneck.reason)


def are_workers_in_pods(state: WorkersState | None) -> bool:
    """Return whether added replicas have shown that the workers run inside the pods."""
    return state is not None and state.place is WorkerPlace.IN_PODS


def _has_backlog(view: ServiceView) -> bool:
    """Return whether clearly more requests wait in the workers' queue than run."""
    queue = limited_queue(view)
    return queue is not None and queue.depth > 2 * queue.in_flight


def _are_replicas_overfilled(tick: Tick) -> bool:
    """Return whether the replicas get several requests at once, and take clearly longer for them than usual."""
    view, load, model = tick.view, tick.load, tick.model
    usual_seconds = 0.0 if model.capacity is None else model.request_cost * model.capacity.fastest_seconds
    usually_running = load.served_rps * usual_seconds  # Little's law, which also covers a wait in the sockets
    has_settled = seconds_with_more_than(view, len(view.serving) - 1) >= settling_seconds(view)
    return has_settled and count_running(view) > max(OVERFILLED_SLOWDOWN * usually_running, len(view.serving))
