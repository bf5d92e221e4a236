"""Treat servers that crash under load as an overload.

Requests that die with their server show in no metric, so a crashing fleet looks healthy and lightly loaded.
"""

from collections import Counter
from dataclasses import replace

from trimtab_common.signals import Signal
from trimtab_controller.decide.replicas.measure.trial import MIN_LOAD_SHARE
from trimtab_controller.decide.replicas.size.floor import Floor, Tick
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import CrashEpisode, CrashState
from trimtab_controller.model.sample import last_value
from trimtab_controller.model.snapshot import Instance

CRASH_WINDOW_SECONDS = 900.0
"""Crashes within this time count together. Longer also takes unrelated failures for an overload."""
TOGETHER_SECONDS = 45.0
"""Pods that become unready within this time, without a restart, have failed together. Longer hides a quick collapse."""
CRASHED_SHARE = 0.25
"""This share of the fleet must have crashed. Lower reacts sooner, but also to the usual failures of a large fleet."""
EPISODE_SECONDS = 3 * 3600.0
"""Overloads within this time share one bound. Shorter lets crashes with another cause add up replicas."""
CRASH_GROWTH = 2
"""The multiple of the crashing fleet that is tried. Higher spends more on crashes with another cause."""


def track_crashes(tick: Tick, before: CrashState) -> CrashState:
    """Note the pods that have stopped serving since the last tick, and whether they amount to an overload."""
    view, capacity = tick.view, tick.model.capacity
    if not view.service.instances_complete:
        return before
    now = view.now
    pods = {member.seen.uid: member.seen for member in view.fleet if member.seen and member.seen.uid}
    crashed = [pod.name for uid, pod in pods.items() if _has_crashed(pod, before.restarts.get(uid))]
    recent = tuple(crash for crash in before.recent if now - crash[0] <= CRASH_WINDOW_SECONDS)
    restarted = {pod.name for uid, pod in pods.items() if pod.restarts > before.restarts.get(uid, pod.restarts)}
    together_at = recent[-1][0] if recent and now - recent[-1][0] <= TOGETHER_SECONDS else now
    recent += tuple((now if name in restarted else together_at, name) for name in crashed)
    episode = before.episode
    if episode is not None and now - episode.at > EPISODE_SECONDS:
        episode = None
    if crashed and capacity is not None and _is_overload(recent, len(pods)):
        # Crashes at a low load may have another cause, and must not multiply the replicas for the next peak.
        throughput = max(capacity.sustained, MIN_LOAD_SHARE * capacity.capacity)
        episode = replace(episode or CrashEpisode(now, len(pods), throughput), at=now, pod=crashed[0])
    is_idle = all(member.facts.rate == 0.0 and not member.facts.in_flight for member in view.serving)
    restarts = {} if is_idle else {uid: pod.restarts for uid, pod in pods.items() if pod.ready}
    return CrashState(restarts, recent, episode)


def _has_crashed(pod: Instance, earlier_restarts: int | None) -> bool:
    """Return whether a pod that was serving has restarted or lost its readiness, other than by going to sleep."""
    if earlier_restarts is None or pod.terminating or last_value(pod.signal(Signal.AWAKE)) == 0.0:
        return False
    return pod.ready is False or pod.restarts > earlier_restarts


def _is_overload(crashes: tuple[tuple[float, str], ...], replicas: int) -> bool:
    """Return whether crashes spread through the fleet, unlike those of one faulty pod, a lost node or an outage."""
    counts = Counter(at for at, _ in crashes)
    partial_times = [at for at, count in counts.most_common() if count < max(replicas, 2)]
    if len(partial_times) < 2:
        return False
    node_at, *other_times = partial_times  # the largest group counts as one pod
    first_pod = next(name for at, name in crashes if at == node_at)
    pods = {first_pod, *(name for at, name in crashes if at in other_times)}
    return len(pods) >= max(min(replicas, 2), CRASHED_SHARE * replicas)


def crash_floor(tick: Tick, state: CrashState) -> Floor | None:
    """Return the replicas to run while servers keep crashing; None once they have stopped."""
    view, episode = tick.view, state.episode
    if episode is None or view.now - episode.at > CRASH_WINDOW_SECONDS:
        return None
    replicas = CRASH_GROWTH * episode.replicas
    if len(view.serving) <= CRASHED_SHARE * episode.replicas:  # after a collapse, each restart gets all the load
        replicas *= CRASH_GROWTH
    reason = Code.ServersCrash(replicas=replicas, pod=episode.pod, namespace=view.policy.metadata.namespace)
    return Floor(replicas, reason)


def has_recent_crashes(state: CrashState) -> bool:
    """Return whether crashes have shown an overload within the last hours."""
    return state.episode is not None


def capacity_after_crash(tick: Tick, state: CrashState) -> float | None:
    """Return a lower capacity if crashes have just shown an overload, so that the replicas which they add stay."""
    episode = state.episode
    return MIN_LOAD_SHARE * episode.throughput if episode is not None and episode.at == tick.view.now else None


def why_crashes_add_no_more(tick: Tick, state: CrashState) -> Reason | None:
    """Return a reason if servers have crashed again since the last replica that crashes may add has started."""
    view = tick.view
    floor = crash_floor(tick, state)
    if floor is None or state.episode is None or len(view.fleet) < floor.replicas:
        return None
    pods = (member.seen for member in view.fleet if member.seen)
    added_at = max((pod.created_at or 0.0 for pod in pods), default=0.0)
    if state.episode.at <= added_at + tick.warm_up_seconds:
        return None
    namespace = view.policy.metadata.namespace
    return Code.CrashesContinue(replicas=len(view.fleet), pod=state.episode.pod, namespace=namespace)
