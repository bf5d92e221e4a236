"""Conversion of raw metric history into a per-minute timeline of replicas, load and SLO compliance."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from itertools import pairwise
from math import isnan, nan
from statistics import median

from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE
from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory
from trimtab_controller.model.sample import Signal
from trimtab_controller.policy.base import Slo

ANSWER_WEIGHT = 3.3
"""The cost of an output token in input tokens. It gives short and long prompts nearly the same capacity."""
MUCH = 0.1
"""A change in queue length above this share of a minute's requests triggers smoothing of the arrival rate."""
ENDING = 2
"""How long requests from a drained queue keep finishing."""
LONGEST_GAP = 10
"""The longest gap over which replicas and load are carried forward. Longer covers more, but invents more data."""
NO_COLUMNS = frozenset({"begins", "tokens", "per_request"})


@dataclass(frozen=True, slots=True)
class History:
    """A service's history with one value per minute, NaN where unknown.

    Args:
        begins: the Unix time at which the first minute ends.
        ran: the replicas that existed, including those still starting.
        ready: the replicas that were serving.
        load: the arrival rate in requests/s, weighted by request size if tokens are counted.
        over: the worst ratio of a measurement to its SLO target; above 1 is a violation.
        told: that ratio as the controller measures it, with ITL per token rather than per request.
        inside: the in-flight requests.
        waiting: how many of those were queued.
        cpu: a replica's CPU usage as a ratio.
        used: its CPU usage as a ratio of the pod's request, as an HPA measures it.
        apart: the mean inter-token latency in seconds.
        seen: whether Prometheus has data for the minute.
        tokens: whether the load is weighted by tokens.
        per_request: the mean input and output tokens of a request.
        failed: the error ratio. Exceeding the SLO's also counts in `over`.
    """

    begins: int
    ran: tuple[float, ...]
    ready: tuple[float, ...]
    load: tuple[float, ...]
    over: tuple[float, ...]
    told: tuple[float, ...]
    inside: tuple[float, ...]
    waiting: tuple[float, ...]
    cpu: tuple[float, ...]
    used: tuple[float, ...]
    apart: tuple[float, ...]
    seen: tuple[bool, ...]
    tokens: bool = False
    per_request: tuple[float, float] = (0.0, 0.0)
    failed: tuple[float, ...] = ()

    def __len__(self) -> int:
        return len(self.load)

    def part(self, first: int, last: int) -> History:
        """Return the timeline for the minutes from index `first` up to, but excluding, `last`."""
        columns = {f.name: getattr(self, f.name)[first:last] for f in fields(self) if f.name not in NO_COLUMNS}
        return replace(self, begins=self.begins + MINUTE * first, **columns)


def history_of(past: MetricHistory, slo: Slo) -> History:
    """Derive per-minute replicas, load and SLO compliance from a service's raw metric history."""
    rate, running = past.column(Column.RATE), _running(past)
    serving = [
        0.0 if isnan(served) and not isnan(there) else min(served, there)
        for served, there in zip(past.column(Column.SERVING), running, strict=True)
    ]
    asked = past.column(Column.ASKED)
    ran = [there if isnan(told) else max(told, 0.0) for told, there in zip(asked, running, strict=True)]
    failed = [
        min(some / every, 1.0) if every else nan for some, every in zip(past.column(Column.FAILED), rate, strict=True)
    ]
    load, per_request = _load(past, failed)
    seen = tuple(not isnan(r) and not isnan(there) for r, there in zip(rate, running, strict=True))
    over, told = (
        tuple(value if known else nan for value, known in zip(_over(past, slo, pace), seen, strict=True))
        for pace in (Column.PACE, Column.ITL)
    )
    return History(
        past.begins,
        tuple(_held(ran)),
        tuple(_held(serving)),
        tuple(_held(load)),
        tuple(
            share / slo.max_error_ratio if known and share > slo.max_error_ratio and not late > 1.0 else late
            for late, share, known in zip(over, failed, seen, strict=True)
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


def _running(past: MetricHistory) -> list[float]:
    """Return the instance count per minute, discounting instances missing from both the last scrape and the next
    minute.
    """
    lately = past.column(Column.RUNNING)
    each = zip(lately, past.column(Column.LAST_ROUND), [*lately[1:], nan], strict=True)
    return [max(last, later) if last < there and later < there else there for there, last, later in each]


def warm_up_seconds(history: History) -> float | None:
    """Return the median time from a scale-up until its replicas were ready; None if none was observed."""
    took = []
    for minute, (before, after) in enumerate(pairwise(history.ran), 1):
        half = (before + after) / 2.0  # of many that start together, the last one is later than usual
        if not after > before or history.ready[minute] >= half:
            continue
        for later in range(minute + 1, len(history)):
            if history.ran[later] < after:
                break
            if history.ready[later] >= half:
                took.append(float(MINUTE * (later - minute)))
                break
    return median(took) if took else None


def promised(past: MetricHistory, slo: Slo, pace: Column = Column.PACE) -> dict[str, tuple[Column, float]]:
    """Return the history column and target seconds of each applicable latency SLO, by name. `pace` is ITL's column."""
    found = {
        str(signal): (pace if signal is Signal.ITL else Column(signal.value), s) for signal, s in slo.tokens.items()
    }
    if not found or "latency" in slo.model_fields_set:
        found["latency"] = Column.QUANTILE if past.known(Column.QUANTILE) else Column.MEAN, slo.latency
    return found


def _over(past: MetricHistory, slo: Slo, pace: Column) -> list[float]:
    """Return each minute's worst ratio of latency to its SLO target: 0 when idle, NaN if data is insufficient."""
    told = [
        (past.column(column), seconds) for column, seconds in promised(past, slo, pace).values() if past.known(column)
    ]
    lately = [_held(list(column)) for column, _ in told]
    inside, found = past.column(Column.IN_FLIGHT), []
    for minute, rate in enumerate(past.column(Column.RATE)):
        ratios = [ratio for column, seconds in told if not isnan(ratio := column[minute] / seconds)]
        # Servers that hang finish nothing either.
        idle = rate == 0.0 and not inside[minute] >= MIN_REQUESTS_FOR_EVIDENCE
        worst = max(ratios, default=0.0 if idle else nan)
        partial = rate > 0.0 and any(isnan(column[minute]) for column in lately)
        found.append(nan if partial and worst <= 1.0 else worst)
    return found


def _load(past: MetricHistory, failed: Sequence[float]) -> tuple[list[float], tuple[float, float]]:
    """Estimate the arrival rate per minute from completions and queue growth, weighted by tokens if available.

    Also returns the mean input and output tokens per request, or zeros.
    """
    rate, waiting = past.column(Column.RATE), past.column(Column.WAITING)
    came, moved = list(rate), list[int]()
    for minute, (before, after) in enumerate(pairwise(waiting), 1):
        if after != before and not isnan(after - before + rate[minute]):
            came[minute] = max(0.0, came[minute] + (after - before) / MINUTE)
            moved += [minute] * (abs(after - before) > MUCH * MINUTE * rate[minute])
    # The rate covers more time than the step of the queue: where a long queue has gone, the two do not meet.
    smooth = {minute: median(came[minute - 1 : minute + 2]) for minute in moved}
    for minute, value in smooth.items():
        came[minute] = came[minute] if isnan(value) else value
    # What the servers had begun by then ends in the next minutes, and did not come in them.
    for minute in (minute for minute in moved if waiting[minute] < waiting[minute - 1] and minute + 1 not in smooth):
        last = minute + ENDING + 1
        if last < len(came) and not isnan(came[minute] + came[last]):
            came[minute + 1 : last] = (min(one, max(came[minute], came[last])) for one in came[minute + 1 : last])
    # Only minutes that have all three: a counter may have had another name.
    served = (every if isnan(share) else every * (1.0 - share) for every, share in zip(rate, failed, strict=True))
    prompts = past.column(Column.PROMPT) if past.known(Column.PROMPT) else [0.0] * len(rate)
    each = enumerate(zip(served, prompts, past.column(Column.ANSWER), strict=True))
    counted = {minute: three for minute, three in each if not isnan(sum(three))}
    ended, read, written = (sum(three[n] for three in counted.values()) for n in range(3))
    if not ended or not written:
        return came, (0.0, 0.0)
    usual = (read + ANSWER_WEIGHT * written) / ended
    for minute, (requests, prompt, answer) in counted.items():
        came[minute] *= (prompt + ANSWER_WEIGHT * answer) / usual / requests if requests else 1.0
    return came, (read / ended, written / ended)


def _held(values: list[float]) -> list[float]:
    """Fill NaN values with the last known value, for up to ten minutes."""
    found, last = [], -LONGEST_GAP
    for minute, value in enumerate(values):
        if not isnan(value):
            last = minute
        found.append(values[last] if last >= 0 and minute - last <= LONGEST_GAP else value)
    return found
