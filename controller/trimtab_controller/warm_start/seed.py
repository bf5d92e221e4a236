"""Derivation of a policy's initial scaling state by running the decision logic over its service's history."""

from dataclasses import replace
from math import isnan

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.measure.trial import BACKOFF_FACTOR, MIN_LOAD_SHARE
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import HISTORY_SECONDS
from trimtab_controller.decide.replicas.methods.capacity.replica_capacity import back_off
from trimtab_controller.model.capacity_state import ArrivalsState, CapacityState
from trimtab_controller.model.metric_history import GATEWAY_COLUMNS, MINUTE, Column, MetricHistory
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.replay.admission import overload_slo_ratios
from trimtab_controller.replay.measurements import prefill_token_rates
from trimtab_controller.replay.timeline import Timeline, adapt_assumed_slo_to_history, build_timeline

SUMMED_SIGNALS = {
    Signal.RATE: Column.RATE,
    Signal.IN_FLIGHT: Column.IN_FLIGHT,
    Signal.QUEUE: Column.WAITING,
    Signal.TOKENS: Column.ANSWER,
}
"""Signals whose history columns are sums over the instances."""
AVERAGED_SIGNALS = {
    Signal.TTFT: Column.TTFT,
    Signal.ITL: Column.ITL,
    Signal.ITL_MEAN: Column.ITL_MEAN,
    Signal.LATENCY: Column.MEAN,
    Signal.LATENCY_QUANTILE: Column.QUANTILE,
}
"""Signals whose history columns apply to each instance as they are."""
SEED_COLUMNS = frozenset(
    {
        Column.RUNNING,
        Column.SERVING,
        Column.FAILED,
        Column.PROMPT,
        Column.CACHE_QUERIES,
        Column.CACHE_HITS,
        *GATEWAY_COLUMNS,
        *SUMMED_SIGNALS.values(),
        *AVERAGED_SIGNALS.values(),
    }
)


def seed_state(policy: LoadPolicy, past: MetricHistory, *, window_minutes: int = 1) -> ReplicasState | None:
    """Learn a replica's capacity and the recent arrival rates from history; None if no capacity can be learned.

    Args:
        window_minutes: the window of the history's rates.
    """
    past = past.trimmed()
    policy = adapt_assumed_slo_to_history(policy, past)
    history = build_timeline(
        past, policy.spec.slo, window_minutes=window_minutes, may_hide_wait=policy.spec.reads_socket_wait
    )
    scaling_only = {"routing": None, "concurrency": None, "interval": float(MINUTE)}
    policy = policy.model_copy(update={"spec": policy.spec.model_copy(update=scaling_only)})
    sums = [(signal, past.column(column)) for signal, column in SUMMED_SIGNALS.items()]
    means = [(signal, past.column(column)) for signal, column in AVERAGED_SIGNALS.items()]
    means.append((Signal.ERRORS, history.failed))
    slo = policy.spec.slo
    targets = slo.tokens or {Signal.LATENCY_QUANTILE: slo.latency}
    at_gateways = overload_slo_ratios(past, slo)
    prefill = prefill_token_rates(past)
    reads_prefill = Signal.PREFILL_TOKENS in policy.spec.measured_signals  # the unit must be that of live traffic
    memory = PolicyState()
    request_costs = {}
    highest_served = 0.0
    for minute, ready in enumerate(history.ready):
        if not ready or not history.seen[minute]:
            continue
        values_by_signal = {signal: values[minute] / ready for signal, values in sums}
        values_by_signal |= {signal: values[minute] for signal, values in means}
        if at_gateways[minute]:  # the servers were full, although admission control kept their latency low
            values_by_signal |= {signal: at_gateways[minute] * seconds for signal, seconds in targets.items()}
        signals = {signal: Fresh(value, 0.0) for signal, value in values_by_signal.items() if not isnan(value)}
        has_prefill = reads_prefill and not isnan(prefill[minute])
        optional = {Signal.PREFILL_TOKENS: prefill[minute] / ready} if has_prefill else {}
        # The history has only fleet totals, so one average replica represents them all.
        instance = Instance("replica", "replica", signals, True, "replica", optional_signals=optional)
        at = float(past.begins + MINUTE * minute)
        _, memory = decide(policy, ServiceSnapshot(policy.key, at, (instance,)), memory)
        if (capacity := memory.replicas.capacity) is not None:
            highest_served = max(highest_served, capacity.highest_served)
            capacity = _without_trial(capacity, highest_served)
            memory = replace(memory, replicas=replace(memory.replicas, capacity=capacity))
        request_costs[minute] = memory.replicas.request_cost
    learned = memory.replicas
    if learned.capacity is None or memory.at is None:
        return None
    first = max(0, len(history) - round(HISTORY_SECONDS / MINUTE))
    rate_history = tuple(
        (float(history.begins + MINUTE * minute), load * request_costs.get(minute, learned.request_cost))
        for minute, load in enumerate(history.load[first:], first)
        if not isnan(load)
    )
    arrivals = ArrivalsState(memory.at, rate_history=rate_history)
    capacity = _within_full_workers(_without_probe(learned.capacity), history)
    return ReplicasState(arrivals=arrivals, load=learned.load, capacity=capacity)


def _within_full_workers(state: CapacityState, history: Timeline) -> CapacityState:
    """Back off from what a replica served while all its workers were busy, as its latency has shown no overload."""
    full_rps = history.full_rps()
    if full_rps is None:
        return state
    # Requests may have become cheaper since, which the latest throughput then shows.
    latest = 0.0 if history.full_workers[-1] else state.sustained
    return back_off(state, min(state.capacity, max(BACKOFF_FACTOR * full_rps, latest)), state.at)


def _without_trial(state: CapacityState, highest_served: float) -> CapacityState:
    """Take a violation at a high load for an overload, since no replicas can be tried on a recorded fleet.

    Args:
        highest_served: the highest throughput within the SLO so far. Far below it, load is not the likely cause.
    """
    if state.trial is None:
        return state
    _, peak = state.recent[0]
    if peak <= MIN_LOAD_SHARE * highest_served:
        return replace(state, trial=None)
    return back_off(state, min(state.capacity, BACKOFF_FACTOR * peak), state.at)


def _without_probe(state: CapacityState) -> CapacityState:
    """Undo a probe beyond the last overload. No fleet has followed it, so the history has not tested it."""
    if state.ceiling is None:
        return state
    capacity = min(state.capacity, max(state.ceiling, state.highest_served))
    return replace(state, capacity=capacity, violated_at=state.at)
