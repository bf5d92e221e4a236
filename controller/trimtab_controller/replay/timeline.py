"""Conversion of raw metric history into a per-minute timeline of replicas, load and SLO compliance."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from itertools import pairwise
from math import isnan, nan
from statistics import median

from trimtab_common.policy.assumed_slo import narrow_assumed_targets
from trimtab_common.policy.base import Slo
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE
from trimtab_controller.decide.slo import may_be_clipped
from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory
from trimtab_controller.replay.admission import overload_slo_ratios, unseen_rps
from trimtab_controller.replay.hidden_overload import HIDDEN_OVERLOAD_SLO_RATIO, FullMinute, find_full_minutes

OUTPUT_TOKEN_WEIGHT = 3.3
"""The cost of an output token in input tokens. It gives short and long prompts nearly the same capacity."""
LARGE_QUEUE_CHANGE_RATIO = 0.1
"""A change in queue length above this share of a minute's requests triggers smoothing of the arrival rate."""
DRAIN_MINUTES = 2
"""How long requests from a drained queue keep finishing."""
MAX_GAP_MINUTES = 10
"""The longest gap over which replicas and load are carried forward. Longer covers more, but invents more data."""
MINUTES_PER_DAY = 1440
SCALAR_FIELDS = frozenset({"begins", "tokens", "per_request"})


@dataclass(frozen=True, slots=True)
class Timeline:
    """A service's history with one value per minute, NaN where unknown.

    Args:
        begins: the Unix time at which the first minute ends.
        actual_replicas: the replicas that existed, including those still starting.
        ready: the replicas that were serving.
        load: the arrival rate in requests/s, weighted by request size if tokens are counted.
        over: the worst ratio of a measurement to its SLO target; above 1 is a violation.
        live_slo_ratio: that ratio as the controller measures it, with ITL per token rather than per request.
        inside: the in-flight requests.
        waiting: how many of those were queued.
        cpu: a replica's CPU usage as a ratio.
        used: its CPU usage as a ratio of the pod's request, as an HPA measures it.
        mean_itl_seconds: the mean inter-token latency in seconds.
        seen: whether Prometheus has data for the minute.
        tokens: whether the load is weighted by tokens.
        per_request: the mean input and output tokens of a request.
        failed: the error ratio. Exceeding the SLO's also counts in `over`.
        full_workers: a replica's workers in a minute in which all were busy and the wait is unknown; otherwise 0.
    """

    begins: int
    actual_replicas: tuple[float, ...]
    ready: tuple[float, ...]
    load: tuple[float, ...]
    over: tuple[float, ...]
    live_slo_ratio: tuple[float, ...]
    inside: tuple[float, ...]
    waiting: tuple[float, ...]
    cpu: tuple[float, ...]
    used: tuple[float, ...]
    mean_itl_seconds: tuple[float, ...]
    seen: tuple[bool, ...]
    tokens: bool = False
    per_request: tuple[float, float] = (0.0, 0.0)
    failed: tuple[float, ...] = ()
    full_workers: tuple[int, ...] = ()

    def __len__(self) -> int:
        """Return the number of minutes."""
        return len(self.load)

    def full_rps(self) -> float | None:
        """Return the requests/s that a replica served while all its workers were busy; None if they never were."""
        rates = [self.load[minute] / self.ready[minute] for minute, workers in enumerate(self.full_workers) if workers]
        return median(rates) if rates else None

    def part(self, first: int, last: int) -> Timeline:
        """Return the timeline for the minutes from index `first` up to, but excluding, `last`."""
        columns = {f.name: getattr(self, f.name)[first:last] for f in fields(self) if f.name not in SCALAR_FIELDS}
        return replace(self, begins=self.begins + MINUTE * first, **columns)


def build_timeline(past: MetricHistory, slo: Slo, *, window_minutes: int = 1, may_hide_wait: bool = True) -> Timeline:
    """Derive per-minute replicas, load and SLO compliance from a service's raw metric history.

    Args:
        window_minutes: the window of the history's rates.
        may_hide_wait: whether minutes in which all workers were busy count as violations at any latency.
    """
    history = _measured_timeline(past, slo)
    full_minutes = find_full_minutes(past, window_minutes) if may_hide_wait else {}
    return _with_hidden_overloads(history, full_minutes)


def _with_hidden_overloads(history: Timeline, full_minutes: Mapping[int, FullMinute]) -> Timeline:
    """Turn the full minutes into violations, except for those whose measured latency already is one."""
    ready = list(history.ready)
    load = list(history.load)
    over = list(history.over)
    live_slo_ratio = list(history.live_slo_ratio)
    workers = [0] * len(history)
    for minute, full in full_minutes.items():
        if not over[minute] > 1.0:
            ready[minute] = full.replicas
            load[minute] = full.rps
            over[minute] = live_slo_ratio[minute] = HIDDEN_OVERLOAD_SLO_RATIO
            workers[minute] = full.workers
    return replace(
        history,
        ready=tuple(ready),
        load=tuple(load),
        over=tuple(over),
        live_slo_ratio=tuple(live_slo_ratio),
        full_workers=tuple(workers),
    )


def _measured_timeline(past: MetricHistory, slo: Slo) -> Timeline:
    """Build the timeline from the latencies and the load as they were reported."""
    rate = past.column(Column.RATE)
    running = _running_instances(past)
    serving = [
        0.0 if isnan(served) and not isnan(running_count) else min(served, running_count)
        for served, running_count in zip(past.column(Column.SERVING), running, strict=True)
    ]
    requested = past.column(Column.ASKED)
    ran = [
        running_count if isnan(told) else max(told, 0.0) for told, running_count in zip(requested, running, strict=True)
    ]
    failed = [
        min(failures / total, 1.0) if total else nan
        for failures, total in zip(past.column(Column.FAILED), rate, strict=True)
    ]
    load, per_request = _arrival_rates(past, failed)
    load = [
        max(served + unseen, 0.0) if unseen else served for served, unseen in zip(load, unseen_rps(past), strict=True)
    ]
    seen = tuple(not isnan(r) and not isnan(running_count) for r, running_count in zip(rate, running, strict=True))
    over, told = (
        tuple(value if known else nan for value, known in zip(_slo_ratios(past, slo, pace), seen, strict=True))
        for pace in (Column.PACE, Column.ITL)
    )
    return Timeline(
        past.begins,
        tuple(_forward_fill(ran)),
        tuple(_forward_fill(serving)),
        tuple(_forward_fill(load)),
        tuple(
            share / slo.max_error_ratio if known and share > slo.max_error_ratio and not slo_ratio > 1.0 else slo_ratio
            for slo_ratio, share, known in zip(over, failed, seen, strict=True)
        ),
        told,
        tuple(past.column(Column.IN_FLIGHT)),
        tuple(past.column(Column.WAITING)),
        tuple(past.column(Column.CPU)),
        tuple(past.column(Column.CPU_USED if past.known(Column.CPU_USED) else Column.CPU)),
        tuple(past.column(Column.ITL_MEAN)),
        seen,
        tokens=per_request != (0.0, 0.0),
        per_request=per_request,
        failed=tuple(failed),
    )


def _running_instances(past: MetricHistory) -> list[float]:
    """Return the instance count per minute, discounting instances missing from both the last scrape and the next
    minute.
    """
    recent = past.column(Column.RUNNING)
    minutes = zip(recent, past.column(Column.LAST_ROUND), [*recent, nan][1:], strict=True)
    return [max(last, later) if last < count and later < count else count for count, last, later in minutes]


def warm_up_seconds(history: Timeline) -> float | None:
    """Return the median time from a scale-up until its replicas were ready; None if none was observed."""
    durations = []
    for minute, (before, after) in enumerate(pairwise(history.actual_replicas), 1):
        half = (before + after) / 2.0  # wait for half of the new replicas, as the last is an outlier
        if not after > before or history.ready[minute] >= half:
            continue
        for later in range(minute + 1, len(history)):
            if history.actual_replicas[later] < after:
                break
            if history.ready[later] >= half:
                durations.append(float(MINUTE * (later - minute)))
                break
    return median(durations) if durations else None


def adapt_assumed_slo_to_history(policy: LoadPolicy, past: MetricHistory) -> LoadPolicy:
    """Return the policy with only those assumed targets for which the history has data."""
    columns = (Column.TTFT, Column.ITL, Column.QUANTILE, Column.MEAN)
    reported = {Signal(column.value) for column in columns if past.known(column)}
    generates_tokens = past.known(Column.ITL_MEAN)
    return policy.with_slo(narrow_assumed_targets(policy.spec.slo, reported, generates_tokens=generates_tokens))


def slo_columns(past: MetricHistory, slo: Slo, pace: Column = Column.PACE) -> dict[str, tuple[Column, float]]:
    """Return the history column and target seconds of each applicable latency SLO, by name. `pace` is ITL's column."""
    columns = {
        str(signal): (pace if signal is Signal.ITL else Column(signal.value), s) for signal, s in slo.tokens.items()
    }
    if slo.latency_applies:
        columns["latency"] = Column.QUANTILE if past.known(Column.QUANTILE) else Column.MEAN, slo.latency
    return columns


def _slo_ratios(past: MetricHistory, slo: Slo, pace: Column) -> list[float]:
    """Return each minute's worst ratio of latency to its SLO target: 0 when idle, NaN if data is insufficient."""
    targets = [
        (past.column(column), seconds)
        for column, seconds in slo_columns(past, slo, pace).values()
        if past.known(column)
    ]
    filled = [_forward_fill(list(column)) for column, _ in targets]
    inside = past.column(Column.IN_FLIGHT)
    at_gateways = overload_slo_ratios(past, slo)
    quantiles = past.column(Column.QUANTILE)
    means = past.column(Column.MEAN)
    worst_ratios = []
    for minute, rate in enumerate(past.column(Column.RATE)):
        ratios = [ratio for column, seconds in targets if not isnan(ratio := column[minute] / seconds)]
        ratios += [at_gateways[minute]] if at_gateways[minute] else []
        if not slo.tokens and means[minute] > slo.latency and may_be_clipped(quantiles[minute]):
            ratios.append(means[minute] / slo.latency)
        # A zero rate with requests in flight means hung servers, not idle ones.
        idle = rate == 0.0 and not inside[minute] >= MIN_REQUESTS_FOR_EVIDENCE
        worst = max(ratios, default=0.0 if idle else nan)
        partial = rate > 0.0 and any(isnan(column[minute]) for column in filled)
        worst_ratios.append(nan if partial and worst <= 1.0 else worst)
    return worst_ratios


def _arrival_rates(past: MetricHistory, failed: Sequence[float]) -> tuple[list[float], tuple[float, float]]:
    """Estimate the arrival rate per minute from completions and queue growth, weighted by tokens if available.

    Also returns the mean input and output tokens per request, or zeros.
    """
    rate = past.column(Column.RATE)
    waiting = past.column(Column.WAITING)
    arrivals = list(rate)
    queue_jumps = list[int]()
    for minute, (before, after) in enumerate(pairwise(waiting), 1):
        if after != before and not isnan(after - before + rate[minute]):
            arrivals[minute] = max(0.0, arrivals[minute] + (after - before) / MINUTE)
            queue_jumps += [minute] * (abs(after - before) > LARGE_QUEUE_CHANGE_RATIO * MINUTE * rate[minute])
    # The rate's window is longer than the queue's step, so smooth the minutes in which the queue jumped.
    smooth = {minute: median(arrivals[minute - 1 : minute + 2]) for minute in queue_jumps}
    for minute, value in smooth.items():
        arrivals[minute] = arrivals[minute] if isnan(value) else value
    # Requests from a drained queue finish in the following minutes, and must not count as new arrivals.
    for minute in (
        minute for minute in queue_jumps if waiting[minute] < waiting[minute - 1] and minute + 1 not in smooth
    ):
        last = minute + DRAIN_MINUTES + 1
        if last < len(arrivals) and not isnan(arrivals[minute] + arrivals[last]):
            arrivals[minute + 1 : last] = (
                min(one, max(arrivals[minute], arrivals[last])) for one in arrivals[minute + 1 : last]
            )
    # Use only minutes with requests, input tokens and output tokens, since a counter may have been renamed.
    served = (total if isnan(share) else total * (1.0 - share) for total, share in zip(rate, failed, strict=True))
    prompts = past.column(Column.PROMPT) if past.known(Column.PROMPT) else [0.0] * len(rate)
    each = enumerate(zip(served, prompts, past.column(Column.ANSWER), strict=True))
    counted = {minute: counts for minute, counts in each if not isnan(sum(counts))}
    total_requests, input_tokens, output_tokens = (sum(counts[n] for counts in counted.values()) for n in range(3))
    if not total_requests or not output_tokens:
        return arrivals, (0.0, 0.0)
    mean_cost = (input_tokens + OUTPUT_TOKEN_WEIGHT * output_tokens) / total_requests
    for minute, (requests, prompt, answer) in counted.items():
        arrivals[minute] *= (prompt + OUTPUT_TOKEN_WEIGHT * answer) / mean_cost / requests if requests else 1.0
    return arrivals, (input_tokens / total_requests, output_tokens / total_requests)


def _forward_fill(values: list[float]) -> list[float]:
    """Fill NaN values with the last known value, for up to ten minutes."""
    filled = []
    last = -MAX_GAP_MINUTES
    for minute, value in enumerate(values):
        if not isnan(value):
            last = minute
        filled.append(values[last] if last >= 0 and minute - last <= MAX_GAP_MINUTES else value)
    return filled
