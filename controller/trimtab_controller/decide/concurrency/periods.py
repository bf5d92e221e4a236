"""Measure a period from the queue's counters, and from the servers' metrics."""

from collections.abc import Sequence
from dataclasses import replace
from math import fsum, isfinite

from trimtab_common.signals import Signal
from trimtab_controller.decide.concurrency.context import Period
from trimtab_controller.decide.concurrency.evidence import ERROR_CHANGE_FACTOR, MIN_VARIATION, estimate_variation
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.concurrency_state import ConcurrencyState, Goal, Measurement
from trimtab_controller.model.snapshot import QueueCounters, known

NEGLIGIBLE = 1e-9
"""A smaller rate or time counts as none, since dividing by it could overflow."""


def count_attempts(before: QueueCounters, after: QueueCounters, limit: int) -> Measurement | None:
    """Return the workers' attempts and their use of the limit between two readings; None if these do not compare."""
    seconds = after.at - before.at
    successes = after.completions - before.completions
    failures = after.failures - before.failures
    if after.since != before.since or seconds <= 0.0 or min(successes, failures) < 0:
        return None
    # A worker that suspects an outage releases its failed jobs. A cancelled job counts as released too.
    released = max((after.released - before.released) - (after.cancelled - before.cancelled), 0)
    dead_letters = min(max(after.dead - before.dead, 0), failures)
    slots = max(after.slots_seconds - before.slots_seconds, 0.0) / seconds
    in_flight = (after.inflight_seconds - before.inflight_seconds) / seconds
    if not isfinite(slots + in_flight):
        return None
    if in_flight > 0.0:
        slots += slots / in_flight - 1.0  # the next request needs more than one slot if it costs more
    return Measurement(successes, failures + released, dead_letters, usage=min(slots / limit, 1.0))


def overlooks_errors(workers: Measurement, server_errors: float) -> bool:
    """Return whether the servers report far more errors than the workers, whose handler may take any response."""
    return server_errors > ERROR_CHANGE_FACTOR * workers.error_ratio


def measure_tick(view: ServiceView, state: ConcurrencyState, limit: int) -> Period | None:
    """Return the requests since the last tick; None while nothing is known of those under this limit.

    Response times come from the servers. The workers also see timeouts and 429s, and report them without delay.
    """
    workers = _measure_workers(view, state, limit)
    servers = _measure_servers(view, state, limit, _counted_rps(view, state))
    overlap = max(view.policy.spec.signals.window / view.policy.spec.interval, 1.0)
    if servers is None:
        # After a trial is undone, its last failures are still to come.
        return Period(workers) if workers is not None and state.trial is not None else None
    if state.counters is None and read_counters(view) is not None:
        overlap = 1.0  # the counters take over from the next tick
    if workers is None or overlooks_errors(workers, servers.error_ratio):
        return Period(servers, view.level.slow, overlap)
    shares_limit = view.admission is not None or known(view.service.jobs) is not None
    measured = replace(
        servers,
        successes=workers.successes,
        failures=workers.failures,
        dead_letters=workers.dead_letters,
        usage=servers.usage if shares_limit else workers.usage,
    )
    # If every attempt times out, only the servers' window tells that from an outage.
    return Period(measured, view.level.slow, 1.0 if workers.successes else overlap)


def read_counters(view: ServiceView) -> QueueCounters | None:
    """Return the counters of the workers' queue, if it has any. BullMQ's say only how the attempts have ended."""
    if (attempts := view.service.external_attempts) is not None:
        return QueueCounters(view.now, attempts.since, attempts.succeeded, attempts.failed)
    queue = known(view.service.queue)
    return None if queue is None else queue.counters


def sample_usage(view: ServiceView, limit: int) -> float:
    """Return the share of the limit that is in use now, which is assumed to be all of it if that is unknown."""
    in_flight = _in_flight(view)
    return 1.0 if in_flight is None else min(in_flight / limit, 1.0)


def is_settled(view: ServiceView, state: ConcurrencyState, response_seconds: float = 0.0) -> bool:
    """Return whether the servers' rate window is free of requests that began under an earlier limit."""
    spec = view.policy.spec
    whole_ticks_seconds = response_seconds - response_seconds % spec.interval
    return state.since is None or view.service.metrics_at - state.since >= spec.signals.window + whole_ticks_seconds


def _measure_workers(view: ServiceView, state: ConcurrencyState, limit: int) -> Measurement | None:
    """Return the workers' attempts since the last tick, without those that a gateway may have refused."""
    counters = read_counters(view)
    if counters is None or state.counters is None:
        return None
    measured = count_attempts(state.counters, counters, limit)
    if measured is None or not measured.attempts:
        return None
    if view.service.external_attempts is not None:
        measured = replace(measured, usage=sample_usage(view, limit))
    refused = 0 if view.admission is None else view.admission.recent.refused
    failures = max(measured.failures - refused, 0.0)
    return replace(measured, failures=failures, dead_letters=min(measured.dead_letters, failures))


def _counted_rps(view: ServiceView, state: ConcurrencyState) -> float:
    """Return the successes/s since the last tick, as the workers or the gateways have counted them; otherwise 0."""
    rates = [0.0]
    if view.admission is not None:
        latest = view.admission.latest
        rates.append(latest.per_second(latest.admitted) * (1.0 - (view.level.errors or 0.0)))
    before = state.counters
    after = read_counters(view)
    if before is not None and after is not None and before.since == after.since and after.at - before.at > NEGLIGIBLE:
        rates.append((after.completions - before.completions) / (after.at - before.at))
    return max(rates)


def _measure_servers(view: ServiceView, state: ConcurrencyState, limit: int, counted_rps: float) -> Measurement | None:
    """Return the servers' new requests, without those of outliers, which routing deals with."""
    spec = view.policy.spec
    members = [member for member in view.serving if member.name not in view.suspects] or view.serving
    usage = sample_usage(view, limit)
    rates = [(member, _request_rate(member, usage * limit / len(members))) for member in members]
    successful_rps = fsum(rps * (1.0 - (member.facts.errors or 0.0)) for member, rps in rates)
    failed_rps = fsum(rps * (member.facts.errors or 0.0) for member, rps in rates)
    in_flight = fsum(rps * _mean_seconds(member) for member, rps in rates)
    has_backlog = _has_gateway_backlog(view)
    if has_backlog:
        # The gauge is one sample, and misses a limit that only some servers' shares have reached.
        busiest = max((rps * _mean_seconds(member) for member, rps in rates), default=0.0)
        usage = max(usage, min(busiest * len(view.serving) / limit, 1.0))
    outcomes = Measurement(spec.interval * successful_rps, spec.interval * failed_rps, usage=usage)
    response_seconds = in_flight / max(successful_rps + failed_rps, NEGLIGIBLE)
    if not is_settled(view, state, response_seconds):
        # Errors end an increase as soon as they show in a part of the window.
        is_increase = state.trial is not None and state.trial.goal is Goal.THROUGHPUT
        return outcomes if is_increase else None
    latency = view.level.latency or 0.0
    if min(successful_rps, in_flight, latency) < NEGLIGIBLE:
        return outcomes
    # Consecutive windows overlap, and a rate lacks about one interval of its window.
    uncounted_seconds = spec.signals.window - spec.interval - state.measured.responses / successful_rps
    seconds = max(uncounted_seconds, spec.interval)
    mean_seconds, variation = _time_work(view, members, in_flight / successful_rps)
    # The rate window understates a load that has only just begun, and a trial would get the credit for the rest.
    server_rps = max(successful_rps / len(members), counted_rps / len(view.serving))
    return Measurement(
        successes=seconds * successful_rps,
        failures=seconds * failed_rps,
        responses=seconds * successful_rps,
        mean_seconds=mean_seconds,
        variation=variation,
        slo_ratio=latency / spec.slo.latency,
        usage=usage,
        backlog=float(has_backlog),
        throughput=_tokens_per_second(members) / len(members) or server_rps,
    )


def _time_work(view: ServiceView, members: Sequence[Member], response_seconds: float) -> tuple[float, float]:
    """Return the mean time of a unit of work, and its variation. An LLM's unit is a token, as answers vary widely."""
    tokens_per_second = _tokens_per_second(members)
    if tokens_per_second:
        sampled = fsum(member.facts.in_flight or 0.0 for member in members)
        in_flight = sampled or response_seconds * fsum(member.facts.served for member in members)
        if in_flight > NEGLIGIBLE:
            return in_flight / tokens_per_second, MIN_VARIATION
    slo = view.policy.spec.slo
    has_quantile = not slo.tokens and all(Signal.LATENCY_QUANTILE in member.facts.fresh for member in members)
    quantile_seconds = view.level.latency if has_quantile else None
    return response_seconds, estimate_variation(response_seconds, slo.quantile, quantile_seconds)


def _tokens_per_second(members: Sequence[Member]) -> float:
    """Return the servers' output tokens/s, or 0 if they report none."""
    tokens_per_second = fsum(member.seen.fresh_value(Signal.TOKENS) or 0.0 for member in members if member.seen)
    return tokens_per_second if tokens_per_second > NEGLIGIBLE else 0.0


def _request_rate(member: Member, in_flight: float) -> float:
    """Return a server's requests/s, by Little's law if the policy has no query for them."""
    if member.facts.rate is not None:
        return member.facts.rate
    seconds = _mean_seconds(member)
    return in_flight / seconds if seconds > NEGLIGIBLE else 0.0


def _mean_seconds(member: Member) -> float:
    """Return a server's mean response time, or the best substitute that it reports."""
    facts = member.facts
    if facts.latency is None and facts.in_flight and facts.rate and facts.rate > NEGLIGIBLE:
        return facts.in_flight / facts.rate
    return facts.latency or facts.quantile or 0.0


def _has_gateway_backlog(view: ServiceView) -> bool:
    """Return whether gateways hold requests back, or have just done so. The limit need not be the cause."""
    return view.admission is not None and bool(view.admission.level.waiting or view.admission.warm.violations)


def _in_flight(view: ServiceView) -> float | None:
    """Return the requests in flight: the queues' and the gateways' count, or else the servers' sum if it is known."""
    if view.admission is not None and view.queue is not None:
        return float(max(view.queue.in_flight, 0) + view.admission.level.in_flight)
    if view.queue is not None:
        return float(max(view.queue.in_flight, 0))
    counts = [0.0 if m.facts.rate == 0.0 and m.facts.in_flight is None else m.facts.backlog for m in view.serving]
    return fsum(count or 0.0 for count in counts) if counts and None not in counts else None
