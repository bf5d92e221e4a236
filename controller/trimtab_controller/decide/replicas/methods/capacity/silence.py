"""Add replicas while the servers' scrapes time out, so that their load is unknown.

An overload and a network fault look alike until a new replica answers: only in an overload do the older ones stay
silent. A new replica may also be flooded before its first scrape, so two steps follow without an answer.

An answer confirms nothing if the new replicas finish little. Either they have room, so that the older ones drain, or a
shared dependency slows them all.
"""

from dataclasses import replace
from math import inf

from trimtab_common.policy.scrape_defaults import SCRAPES_PER_WINDOW
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.replicas.measure.trial import BACKOFF_FACTOR, CLEAR_CHANGE
from trimtab_controller.decide.replicas.methods.capacity.latency_slope import recent_throughput
from trimtab_controller.decide.replicas.methods.capacity.replica_capacity import proven_work
from trimtab_controller.decide.replicas.size.floor import Floor, Tick
from trimtab_controller.decide.socket_wait import has_answered, is_known_to_block, is_silent
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.step_states import SilenceState

FIRST_STEP_SHARE = 0.7
"""The replicas to add for each silent one at first. Higher spends more on a network fault."""
UNANSWERED_WAITS_SECONDS = (330.0, 990.0)
"""The wait before each step that no answer confirms. Shorter or more of them multiply a fleet that is cut off."""


def track_silence(tick: Tick, state: SilenceState | None) -> SilenceState | None:
    """Take a step when half of the fleet falls silent, and another once that is confirmed or has lasted."""
    view, queue = tick.view, tick.load.queue
    silent = _silent_servers(view)
    is_counted_calm = queue is not None and queue.has_counters and queue.depth <= queue.in_flight
    if not silent or 2 * len(silent) < len(view.serving) or is_counted_calm:
        return None
    pods = tuple(map(_pod_id, (*view.serving, *silent)))
    if state is None:
        fleet_size = sum(not member.ending for member in view.fleet)
        state = SilenceState(view.now, fleet_size, replicas_before=fleet_size)
    if not state.earlier_pods:
        state = replace(state, earlier_pods=pods)
    if state.is_first:
        # Servers are scraped at different times, so they fall silent in different ticks.
        step = max(int(FIRST_STEP_SHARE * min(len(silent), state.replicas_before)), 1)
        state = replace(state, replicas=max(state.replicas, state.replicas_before + step))
    added = [member for member in view.serving if _pod_id(member) not in state.earlier_pods]
    if state.answered_at is None and any(map(has_answered, added)):
        state = replace(state, answered_at=view.now)
    state = _judge_added_replicas(tick, state, added)
    # After a network fault, the older servers answer within one scrape interval too.
    scrape_seconds = view.policy.spec.signals.window / SCRAPES_PER_WINDOW
    has_waited = state.answered_at is not None and view.now - state.answered_at > scrape_seconds
    is_confirmed = (
        has_waited
        and not state.are_added_underused
        and not any(has_answered(member) for member in silent if member not in added)
    )
    wait_seconds = min(UNANSWERED_WAITS_SECONDS[state.unanswered_steps :], default=inf)
    is_overdue = (bool(added) or len(view.serving) >= state.replicas) and view.now - state.at > wait_seconds
    if not (is_confirmed or is_overdue):
        return state
    replicas = max(len(view.serving) + len(silent), state.replicas)
    return SilenceState(
        view.now,
        replicas,
        is_first=False,
        unanswered_steps=0 if is_confirmed else state.unanswered_steps + 1,
        earlier_pods=pods,
    )


def _judge_added_replicas(tick: Tick, state: SilenceState, added: list[Member]) -> SilenceState:
    """Note whether the added replicas finish clearly less than a replica can. The verdict outlasts their answers."""
    model = tick.model
    rps = recent_throughput(model.totals, added)
    if rps is None or model.capacity is None:
        return state
    return replace(state, are_added_underused=model.request_cost * rps < CLEAR_CHANGE * proven_work(model.capacity))


def silence_floor(tick: Tick, state: SilenceState | None) -> Floor | None:
    """Return the replicas of the current step."""
    if state is None:
        return None
    return Floor(state.replicas, Code.ScrapesTimeOut(silent=len(_silent_servers(tick.view)), replicas=state.replicas))


def capacity_during_silence(tick: Tick, state: SilenceState | None) -> float | None:
    """Return a lower capacity for servers that are known to block, so that the load does not silence them again."""
    view, capacity = tick.view, tick.model.capacity
    if state is None or not state.is_first or state.replicas <= len(view.serving):
        return None
    if capacity is None or not capacity.recent or not is_known_to_block(tick.model.scrapes, view.now):
        return None
    return BACKOFF_FACTOR * capacity.recent[0][1]


def _silent_servers(view: ServiceView) -> list[Member]:
    """Return the silent servers. Probes wait in the same socket, so one that has ever reported may be unready."""
    return [m for m in view.fleet if is_silent(m) and not m.ending and (m.routable or bool(m.memory.known))]


def _pod_id(member: Member) -> str:
    """Return what tells a pod from its predecessor, which in a StatefulSet has the same name."""
    return member.memory.uid or member.name
