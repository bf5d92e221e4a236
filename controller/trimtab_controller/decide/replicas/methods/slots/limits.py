"""Limit the growth of a fleet whose open work piles up for another reason than a lack of replicas."""

from collections.abc import Iterator
from math import ceil, inf

from trimtab_controller.decide.replicas.measure import slot_speed
from trimtab_controller.decide.replicas.measure.traffic_history import span_of, steady_arrivals
from trimtab_controller.decide.replicas.measure.worker_queue import find_bottleneck
from trimtab_controller.decide.replicas.methods.slots.open_work import OpenWork
from trimtab_controller.decide.replicas.size.floor import MIN_UNPROVEN_REPLICAS, UNPROVEN_GROWTH, Floor, lowest_limit
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.slots_state import SlotsState

QUEUE_SLO_SHARE = 0.5
"""With unknown slots, open work that takes at most this part of the target is no queue. Lower takes a batch for a
queue, and higher adds replicas too late.
"""
USUAL_SLO_SHARE = 1 / 3
"""A mean time within this part of the target is usual. It is lower, because finished requests lag behind a queue."""
BATCHING_SLOWDOWN = 3.0
"""The same without a target, as a multiple of the fastest time. Lower takes a larger batch for a queue."""


def growth_limit(view: ServiceView, state: SlotsState, work: OpenWork, arrival_rps: float) -> Floor | None:
    """Return the most replicas that the load may ask for, or None if nothing speaks against more."""
    return lowest_limit(_limits(view, state, work, arrival_rps))


def has_queue(view: ServiceView, state: SlotsState, work: OpenWork) -> bool:
    """Return whether requests wait for each other. With unknown slots, only their time can show that in a server."""
    if work.waiting > work.running or (state.spans and state.spans[0].refused):
        return True
    if slot_speed.has_known_slots(state):
        waiting = work.waiting + work.in_servers
        return waiting > work.running or (waiting > 0 and slot_speed.is_contended(state))
    tolerated = _tolerated_seconds(view, state, QUEUE_SLO_SHARE)
    arrivals, seconds = steady_arrivals(state.spans)
    # Just after a rise, few requests have finished although none waits. Little's law tells that from a queue.
    has_piled_up = work.in_servers > 0 and (work.running + work.in_servers) * seconds > arrivals * tolerated
    return has_piled_up and slot_speed.server_seconds(state) > _tolerated_seconds(view, state, USUAL_SLO_SHARE)


def queued_in_servers(view: ServiceView, state: SlotsState, work: OpenWork, arrival_rps: float) -> float:
    """Return the requests that wait inside the servers. With unknown slots, the usual open ones may be a batch."""
    if slot_speed.has_known_slots(state):
        return work.in_servers
    if not has_queue(view, state, work):
        return 0.0
    usual_seconds = _tolerated_seconds(view, state, USUAL_SLO_SHARE)
    usually_open = arrival_rps * usual_seconds if usual_seconds < inf else 0.0  # Little's law
    return min(work.in_servers, max(work.running + work.in_servers - usually_open, 0.0))


def _tolerated_seconds(view: ServiceView, state: SlotsState, slo_share: float) -> float:
    """Return a share of the latency target, but clearly more than the fastest mean time on a server."""
    slo = view.policy.spec.slo
    fastest_seconds = state.speed.fastest_seconds or inf
    if not slo.sets_latency_target:
        return BATCHING_SLOWDOWN * fastest_seconds
    return min(max(slo_share * slo.latency, slot_speed.CONTENTION_FACTOR * fastest_seconds), slo.latency)


def is_failing(state: SlotsState) -> bool:
    """Return whether most of the last minute's requests have failed, so that their duration says nothing."""
    recent = span_of(state.spans, seconds=60.0)
    return 2 * recent.failed > recent.finished


def _limits(view: ServiceView, state: SlotsState, work: OpenWork, arrival_rps: float) -> Iterator[Floor]:
    """Yield each limit that applies."""
    current = len(view.serving) if view.scale is None else view.scale.spec_replicas
    measured = state.speed
    if work.is_blocked:
        yield Floor(current, Code.BacklogBlocked(waiting=work.waiting, free=work.free_slots))
    is_only_stored = work.waiting == state.reading.queued and not work.in_servers
    if is_only_stored and work.waiting > work.free_slots and (bottleneck := find_bottleneck(view)) is not None:
        yield Floor(current, bottleneck.reason)
    if not slot_speed.has_known_slots(state) and not has_queue(view, state, work):
        yield Floor(current, Code.SlotsNotKnown())
    elif work.in_servers > work.running and not work.waiting:
        reason = Code.QueuedInServers(requests=work.in_servers)
        if 0 < work.busy_replicas < len(view.serving):
            yield Floor(work.busy_replicas + 1, reason)
        elif not _keeps_arriving(state, work):
            yield Floor(current, reason)
    if not measured.request_seconds or not view.serving or is_failing(state) or _has_stopped(state, work):
        replicas = max(UNPROVEN_GROWTH * state.working_replicas, MIN_UNPROVEN_REPLICAS)
        yield Floor(replicas, Code.NothingSucceeds(replicas=replicas))
    if slot_speed.is_slowed_down(view, state):
        replicas = max(ceil(slot_speed.SLOWDOWN_FACTOR * arrival_rps / measured.peak_rps), MIN_UNPROVEN_REPLICAS)
        yield Floor(replicas, Code.RequestsSlowedDown(seconds=measured.request_seconds, replicas=replicas))


def _keeps_arriving(state: SlotsState, work: OpenWork) -> bool:
    """Return whether more work has followed the queue in the servers, so that it was not a single burst."""
    latest = span_of(state.spans)
    return latest.arrived > 0 and work.in_servers > latest.opened


def _has_stopped(state: SlotsState, work: OpenWork) -> bool:
    """Return whether requests run, but none has finished in the time that one has taken."""
    seconds = state.speed.fastest_seconds * slot_speed.SLOWDOWN_FACTOR or state.speed.request_seconds
    silent = [span for span in state.spans if not span.finished]
    return bool(work.running and silent) and silent[-1].slot_seconds >= seconds * work.running / 2.0
