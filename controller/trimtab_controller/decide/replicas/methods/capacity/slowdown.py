"""Bound the growth of a fleet that is behind while each replica finishes less than it has before.

Either requests have become more expensive, or a shared dependency is saturated. Both lower the learned capacity. Behind
a dependency, each new replica lowers it further, and so asks for more. Only the fleet's total throughput tells them
apart, so the fleet grows in steps, each of which must raise that total or shorten the responses.

An LLM has no such bound. Full KV caches make it miss the SLO while it still finishes all that arrives, so its total
cannot rise although replicas help.
"""

from dataclasses import replace
from math import ceil
from statistics import fmean

from trimtab_controller.decide.replicas.measure.load import settling_seconds
from trimtab_controller.decide.replicas.measure.trial import CLEAR_CHANGE
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import arrival_rps
from trimtab_controller.decide.replicas.methods.capacity.fleet_load import has_full_window, mean_response_seconds
from trimtab_controller.decide.replicas.methods.capacity.replica_capacity import proven_work
from trimtab_controller.decide.replicas.size.floor import Floor, Tick, has_risen_with_replicas
from trimtab_controller.decide.socket_wait import is_silent
from trimtab_controller.model.reason import Code
from trimtab_controller.model.step_states import SlowdownState

FIRST_STEP_SHARE = 0.5
"""The share of the fleet that a step adds, unless the last one has helped. Lower is cheaper, but harder to judge."""
MEMORY_SECONDS = 900.0
"""A slowdown that returns within this time keeps its bound. Shorter lets an intermittent one add up replicas."""
RETRY_SECONDS = 900.0
"""The wait after a step that has not helped, which doubles each time. Longer keeps a wrong verdict for longer."""


def track_slowdown(tick: Tick, state: SlowdownState | None) -> SlowdownState | None:
    """Note a slowdown once the rates cover it, and judge the step that it has caused."""
    view, load, model = tick.view, tick.load, tick.model
    if not load.is_behind or model.capacity is None or view.policy.spec.is_llm:
        return None if state is None or view.now - state.seen_at > MEMORY_SECONDS else state
    state = state or SlowdownState(view.now, view.now, proven_work(model.capacity))
    is_new = view.now - state.seen_at > settling_seconds(view)
    state = replace(state, since=view.now if is_new else state.since, seen_at=view.now)
    settled = [member for member in view.serving if has_full_window(view, member) and not is_silent(member)]
    if view.now - state.since < settling_seconds(view) or not any(member.facts.served for member in settled):
        return state
    replicas = len(view.serving)
    replica_work = model.request_cost * fmean(member.facts.served for member in settled)
    if replica_work >= CLEAR_CHANGE * state.proven_work:
        return SlowdownState(state.since, view.now, max(state.proven_work, replica_work))
    response_seconds = mean_response_seconds(settled) / model.request_cost
    seen = replace(state, replicas=replicas, work=replicas * replica_work, response_seconds=response_seconds)
    if not state.replicas or replicas <= state.replicas:
        return seen
    return _judge_step(state, seen) if len(settled) == replicas else state


def _judge_step(before: SlowdownState, seen: SlowdownState) -> SlowdownState:
    """Begin the next step if the added replicas have helped, or if it is time to try again."""
    is_faster = seen.response_seconds < CLEAR_CHANGE * before.response_seconds
    if is_faster or has_risen_with_replicas(before.work, seen.work, seen.replicas / before.replicas):
        return replace(seen, has_helped=True, retry_at=None)
    if before.retry_at is None:
        retry_at = seen.seen_at + RETRY_SECONDS * 2**before.failures
        return replace(before, has_helped=False, retry_at=retry_at, failures=before.failures + 1)
    return replace(seen, retry_at=None) if seen.seen_at >= before.retry_at else before


def slowdown_ceiling(tick: Tick, state: SlowdownState | None) -> Floor | None:
    """Return the most replicas that the load may ask for, or None without a slowdown."""
    view, load, model = tick.view, tick.load, tick.model
    if state is None or not state.replicas or model.arrivals is None or (state.has_helped and not load.is_behind):
        return None
    step = state.replicas if state.has_helped else max(int(FIRST_STEP_SHARE * state.replicas), 1)
    for_arrivals = ceil(model.request_cost * arrival_rps(model.arrivals) / (CLEAR_CHANGE * state.proven_work))
    replicas = max(state.replicas + step, for_arrivals)
    if state.retry_at is None:
        return Floor(replicas, Code.TryingAfterSlowdown(replicas=replicas))
    return Floor(replicas, Code.ThroughputDoesNotRise(replicas=len(view.serving), before=state.replicas))
