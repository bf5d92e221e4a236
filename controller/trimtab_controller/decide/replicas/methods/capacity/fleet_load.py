"""Measure the work that a replica serves, and how well it does so.

The work of a request is its output tokens plus its weighted uncached input tokens. It is tracked as a chain index: each
tick multiplies the cost of a request by the change in the token counts that were measured before. A signal that
appears, disappears or gets another query therefore changes nothing, and without tokens every request costs the same.
"""

from collections.abc import Collection, Mapping, Sequence
from math import fsum
from statistics import fmean

from trimtab_common.signals import Signal
from trimtab_controller.decide.instance_arrivals import signal_source
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.replicas.measure.admission_load import full_replica_rps
from trimtab_controller.decide.replicas.measure.load import Load, has_standing_queue, settling_seconds
from trimtab_controller.decide.replicas.measure.observation import Observation
from trimtab_controller.decide.replicas.measure.rollout import serving_cpu_cores, serving_revision
from trimtab_controller.decide.replicas.measure.saturation import only_slow_instance
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import (
    ENOUGH_REQUESTS,
    MAX_AVERAGING_SECONDS,
    RATE_WINDOW_SECONDS,
    arrival_rps,
)
from trimtab_controller.decide.socket_wait import untimed_wait
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.capacity_state import ArrivalsState, LoadState

TOKEN_WEIGHTS = {Signal.TOKENS: 1.0, Signal.PREFILL_TOKENS: 0.2}
"""The work of a token, in output tokens. The true ratio varies by server; the learned capacity absorbs the rest."""
TOKEN_QUERY_REVISIONS = {"sglang": 1}
"""Raise a preset's number when its token counts change, so that no upgrade or rollback looks like a change in load."""
QUANTILE_AVERAGING_FACTOR = 3.0
"""A quantile is averaged over this many times more requests than a mean, because it rests on the few slowest."""
MAX_SLO_RATIO = 2.0
"""Higher latencies count as this multiple of the target, so that one late request does not dominate the mean."""
QUEUE_AVERAGING_SECONDS = 300.0
"""The time constant of the share of servers with a queue, which comes from point samples of a gauge."""
USUAL_ERRORS_SECONDS = 8 * 3600.0
"""The time constant of the usual error ratio. Shorter gets used to refusals."""


def update_averages(
    view: ServiceView, load: Load, before: LoadState | None, arrivals: ArrivalsState, unused: Collection[str] = ()
) -> LoadState | None:
    """Add this tick to the averages. Return None if no replica has served requests for a whole rate window.

    Args:
        unused: the replicas that the load balancer leaves out, which say nothing about the capacity.
    """
    spec = view.policy.spec
    members = [member for member in view.serving if has_full_window(view, member) and member.name not in unused]
    served_rps = fmean(member.facts.served for member in members) if members else 0.0
    if not served_rps or load.level.latency is None or view.now < arrivals.rates_valid_at:
        return None
    before = before or LoadState(view.now)
    elapsed_seconds = min(view.now - before.at, max(spec.signals.window, spec.interval))

    def average(mean: float, value: float, seconds: float) -> float:
        """Move a mean towards a value with a time constant, or faster while it has few samples."""
        weight = max(min(elapsed_seconds / seconds, 1.0), 1.0 / (before.samples + 1))
        return (1.0 - weight) * mean + weight * value

    seconds = _averaging_seconds(arrival_rps(arrivals))
    mean_rps = average(before.served_rps, served_rps, seconds)
    source = signal_source(spec, *TOKEN_WEIGHTS) + TOKEN_QUERY_REVISIONS.get(spec.signals.preset or "", 0)
    earlier_tokens = before.tokens_per_request if source == before.source else {}
    tokens = dict(earlier_tokens)
    for signal, count in _count_tokens(members).items():
        earlier_rate = earlier_tokens.get(signal, count) * before.served_rps
        tokens[signal] = average(earlier_rate, count * served_rps, seconds) / mean_rps
    cost_change = _work({signal: tokens[signal] for signal in earlier_tokens}) / _work(earlier_tokens)
    slo_ratio = min(load.level.latency / spec.slo.latency, MAX_SLO_RATIO)
    response_seconds = mean_response_seconds(members) or load.level.latency
    cache_usage = _mean_cache_usage(members)
    excess_errors = (load.level.errors or 0.0) - before.usual_errors
    return LoadState(
        at=view.now,
        source=source,
        samples=before.samples + 1,
        served_rps=mean_rps,
        in_flight=average(before.in_flight, fmean(member.facts.in_flight or 0.0 for member in members), seconds),
        response_seconds=average(before.response_seconds or response_seconds, response_seconds, seconds),
        cache_usage=cache_usage
        and average(before.cache_usage or cache_usage, cache_usage, seconds + spec.signals.window),
        tokens_per_request=tokens,
        request_cost=before.request_cost * cost_change,
        slo_ratio=average(before.slo_ratio, slo_ratio, QUANTILE_AVERAGING_FACTOR * seconds),
        queued_share=average(before.queued_share, load.queued_share, QUEUE_AVERAGING_SECONDS),
        usual_errors=before.usual_errors + excess_errors * min(elapsed_seconds / USUAL_ERRORS_SECONDS, 1.0),
    )


def observe_fleet(
    view: ServiceView, load: Load, averages: LoadState, queue_since: float | None, max_replicas: int
) -> Observation:
    """Summarize a tick for the capacity model.

    Args:
        queue_since: since when work has been waiting.
    """
    averaging_seconds = _averaging_seconds(averages.served_rps * len(view.serving))
    # The mean outlasts a violation, and one slow replica says nothing about the capacity of the others.
    is_slow = load.level.slow is not None and only_slow_instance(view) is None
    is_held_at_gateways = load.gateway_overload is not None  # they count the excess, so no trial has to find it
    is_standing = has_standing_queue(view, queue_since)
    admitted_rps = full_replica_rps(view)
    draining_rps = 0.0
    if is_standing and load.has_stored_backlog:  # that fills idle replicas long before their average load shows it
        draining_rps = fmean(member.facts.served for member in view.serving if has_full_window(view, member))
    return Observation(
        at=view.now,
        lag_seconds=settling_seconds(view) + max(averaging_seconds, RATE_WINDOW_SECONDS),
        replicas=len(view.serving),
        is_at_maximum=len(view.serving) >= max_replicas,
        throughput=averages.request_cost * max(averages.served_rps, admitted_rps, draining_rps),
        counts_tokens=bool(averages.tokens_per_request),
        in_flight=averages.in_flight,
        response_seconds=averages.response_seconds / averages.request_cost,
        slo_ratio=averages.slo_ratio if is_slow and not is_held_at_gateways else min(averages.slo_ratio, 1.0),
        error_ratio=((load.level.errors or 0.0) - averages.usual_errors) / view.policy.spec.slo.max_error_ratio,
        queued_share=averages.queued_share,
        has_backlog=load.has_server_backlog or is_held_at_gateways,
        has_standing_queue=is_standing or admitted_rps > 0.0,
        revision=serving_revision(view),
        cache_usage=averages.cache_usage,
        cpu_cores=serving_cpu_cores(view),
    )


def tokens_per_request(load: LoadState | None) -> float:
    """Return the work of a request in tokens; 1 without token metrics."""
    return 1.0 if load is None else _work(load.tokens_per_request)


def _averaging_seconds(fleet_rps: float) -> float:
    """Return the time constant with the same lag and noise as a plain mean over enough requests."""
    span_seconds = ENOUGH_REQUESTS / max(fleet_rps, ENOUGH_REQUESTS / MAX_AVERAGING_SECONDS)
    return span_seconds / 2.0


def mean_response_seconds(members: Sequence[Member]) -> float:
    """Return the mean response time of the requests that these replicas have served; 0 if that is unknown."""
    timed = [member for member in members if member.facts.latency is not None and member.facts.served]
    seconds = [(member.facts.latency or 0.0) + untimed_wait(member) for member in timed]
    return fmean(seconds, [member.facts.served for member in timed]) if timed else 0.0


def _mean_cache_usage(members: Sequence[Member]) -> float:
    """Return the mean usage of the replicas' KV caches; 0 if that is unknown. It is read only for decode servers."""
    values = [member.seen.fresh_value(Signal.CACHE_USAGE) for member in members if member.seen]
    return fmean([min(value, 1.0) for value in values if value is not None] or [0.0])


def _work(tokens: Mapping[Signal, float]) -> float:
    """Return the work of a request. Its first token is added, because `tokens` counts the gaps between tokens."""
    return 1.0 + fsum(tokens.values())


def _count_tokens(members: Sequence[Member]) -> dict[Signal, float]:
    """Return the weighted tokens per served request, for each signal that busy replicas report."""
    counts = {}
    for signal, weight in TOKEN_WEIGHTS.items():
        rates = [(m.seen.fresh_value(signal), m.facts.served) for m in members if m.seen is not None]
        if served_rps := fsum(rps for tokens, rps in rates if tokens is not None):
            counts[signal] = weight * fsum(tokens or 0.0 for tokens, _ in rates) / served_rps
    return counts


def has_full_window(view: ServiceView, member: Member) -> bool:
    """Return whether a replica takes requests, and its rates cover a whole window. A rate of 0 counts."""
    ready_at = None if member.seen is None else member.seen.ready_at
    is_new = ready_at is not None and view.now - ready_at < settling_seconds(view)
    return member.facts.rate is not None and not is_new and member.name not in view.ejected
