"""Keep the replicas that open work needs, so that no scale-down cuts it.

A request cannot move to a free slot of another pod, so a busy pod may leave only if it serves on until its work has
ended. Deletion costs rank all busy pods alike, so either any of them may leave, or none.
"""

from math import ceil

from trimtab_common.kubernetes.containers import DEFAULT_GRACE_SECONDS
from trimtab_controller.decide.replicas.measure.traffic_history import span_of
from trimtab_controller.decide.replicas.methods.slots.combined_calls import recent_calls
from trimtab_controller.decide.replicas.methods.slots.open_work import count_open_work
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.slots_state import SlotsState
from trimtab_controller.model.snapshot import known
from trimtab_controller.model.traffic import Traffic

DRAIN_MARGIN = 1.25
"""The longest recent request is only a sample. More cuts fewer outliers, but each stopped pod then sleeps longer."""
MIN_COMPLETIONS = 20
"""The requests from which their longest is trusted. Fewer free a quiet service's pods too, and cut more outliers."""
SAMPLE_SECONDS = 1800.0
"""For how long the gateways remember their longest request, at least."""
FETCH_SECONDS = 30.0
"""The time for a client's next poll and its download after a task has ended. Less loses the results of slow pollers."""
ADVICE_STEP_SECONDS = 30
"""The advised sleep is rounded up to this, so that it rarely changes. The server gets as long to exit afterwards."""


def open_work_floor(view: ServiceView, state: SlotsState | None, needed_replicas: int) -> Floor | None:
    """Return how many of the current replicas the open work needs. It never asks for a new one.

    Args:
        needed_replicas: what stays anyway, and so is no cost of the pods' shutdown settings.
    """
    traffic = known(view.service.traffic)
    if state is None or traffic is None or view.scale is None:
        return None
    work = count_open_work(view, state)
    calls = recent_calls(view.policy.spec.slo, state)
    requests = work.running if work.is_blocked else work.running + work.waiting / calls.size
    requests += min(work.in_servers, work.running)  # a server with a queue needs another to take its new arrivals
    for_slots = 0 if state.slots is None else ceil(requests * calls.time_share / state.slots)
    drain_seconds = view.scale.drain_seconds
    busy = 0 if _may_stop_busy_pods(traffic, state, drain_seconds) else _count_busy(traffic)
    replicas = min(max(for_slots, busy), view.scale.spec_replicas)
    if not replicas:
        return None
    advice = _advise_sleep(traffic, state, drain_seconds, surplus=replicas - max(for_slots, needed_replicas))
    return Floor(replicas, Code.OpenWork(requests=requests, replicas=replicas).and_(advice))


def _count_busy(traffic: Traffic) -> int:
    return sum(server.running > 0 for server in traffic.endpoints.values())


def _may_stop_busy_pods(traffic: Traffic, state: SlotsState, drain_seconds: int | None) -> bool:
    """Return whether requests are short enough for any graceful shutdown, or end within the pods' preStop sleep."""
    if traffic.longest_seconds <= DEFAULT_GRACE_SECONDS:
        return True
    return _is_duration_known(traffic, state) and (drain_seconds or 0) >= _required_drain_seconds(traffic, state)


def _is_duration_known(traffic: Traffic, state: SlotsState) -> bool:
    """Return whether past requests bound the open ones. A WebSocket that holds no slot may stay open for ever."""
    recent = span_of(state.spans, seconds=SAMPLE_SECONDS)
    return not traffic.open_sockets and recent.finished - recent.failed >= MIN_COMPLETIONS


def _required_drain_seconds(traffic: Traffic, state: SlotsState) -> float:
    """Return how long a deleted pod must serve on. A server's queue may be deeper now than any request has found it."""
    most_running = max((server.running for server in traffic.endpoints.values()), default=0)
    rounds = 0 if state.slots is None else ceil(most_running / state.slots)
    seconds = max(traffic.longest_seconds, rounds * state.speed.request_seconds)
    return DRAIN_MARGIN * seconds + (FETCH_SECONDS if traffic.open_tasks else 0.0)


def _advise_sleep(traffic: Traffic, state: SlotsState, drain_seconds: int | None, *, surplus: int) -> Reason | None:
    """Return the settings that would free the surplus of busy pods; None if there is none, or no setting would."""
    if surplus <= 0 or drain_seconds is None or not _is_duration_known(traffic, state):
        return None
    sleep = ADVICE_STEP_SECONDS * ceil(_required_drain_seconds(traffic, state) / ADVICE_STEP_SECONDS)
    grace = sleep + ADVICE_STEP_SECONDS
    return Code.BusyPodsKept(replicas=surplus, seconds=traffic.longest_seconds, sleep=sleep, grace=grace)
