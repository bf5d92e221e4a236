"""Estimates a server's slots from a set of its responses. This module is pure.

The order of the responses gives a lower bound: a request has run beside those that it overtook or ended with. Little's
law gives the rest: the slots are the throughput behind a queue, times the latency without one.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import ceil, exp, inf, sqrt
from statistics import StatisticsError, correlation, fmean, median
from typing import NamedTuple

MIN_QUEUED = 3
"""The responses that must have found twice the slots taken. Fewer mistake long requests for a queue."""
CONCLUSIVE_SAMPLES = 12
"""A lower bound that this many responses reach and none exceeds is exact. Fewer miss a slot more often."""
PRIOR_VARIANCE = 0.25
"""The relative variance of unequal service times, until the samples show it. Less trusts a first response more."""
STANDARD_ERRORS = 2.5
"""The margin by which a difference in latency must be certain. Less leaves slots and servers idle by chance."""
MIN_GAIN = 0.1
"""The share of a lone request's throughput that a place in a batch must add."""
MIN_SLOT_GAIN = 0.5
"""The same for a slot. Less piles jobs on threads that share a GPU, and more takes noise for such sharing."""
OUTLIER_FACTOR = 4.0
"""A latency this many times the next longest is a warm-up or a rare input. Less cuts off an ordinary tail."""
QUEUE_CORRELATION = 0.8
"""How closely latency must follow the load before the user is told of a queue. Less gives wrong advice more often."""


@dataclass(slots=True, eq=False)
class Sample:
    """One request on a server.

    Attributes:
        load: the requests on the server when it was sent, including itself.
        held: that load, without those that turned out to be refused or already finished.
        served: the requests that ended while it was there, including itself. It is an offset until then.
        elsewhere: the part of its load that other gateways held.
        worst_load: its load if the jobs that were sent together with it reached the server first.
        overtaken: the earlier requests that were still there when it ended.
        batch: the responses that ended together, up to this one.
    """

    sent_at: float
    load: int
    held: int
    is_backlog: bool
    served: int
    elsewhere: int = 0
    worst_load: int = 1
    seconds: float = 0.0
    overtaken: int = 0
    batch: int = 1

    @property
    def parallel(self) -> int:
        """The requests that the server was running for certain when this one ended."""
        return self.overtaken + self.batch


class Estimate(NamedTuple):
    """A server's slots.

    Attributes:
        saturating_load: the requests that give its full throughput, even if the estimate is too low.
        throughput_rps: what it finishes behind a queue; 0 if none was seen, so that `slots` is only a lower bound.
    """

    slots: int = 1
    saturating_load: int = 1
    throughput_rps: float = 0.0
    is_batching: bool = False


def estimate_slots(recent: Collection[Sample], unqueued: Collection[Sample], solo_seconds: Sequence[float]) -> Estimate:
    """Return the fewest slots beyond which requests have only waited.

    Args:
        unqueued: responses that probably did not wait, also from before `recent`. There must be one.
        solo_seconds: the estimated latencies of jobs that run alone.
    """
    samples = dict.fromkeys((*unqueued, *recent))
    may_sort = median(each.batch for each in recent) > 1  # a server may sort its queue by length to form its batches
    parallel = max(each.batch if may_sort else each.parallel for each in recent)
    prior = PRIOR_VARIANCE if any(each.overtaken for each in recent) else 0.0
    is_batching = _is_batching(recent, [each.seconds for each in samples if each.worst_load <= parallel])
    lowest_load = 1 if solo_seconds else min(each.worst_load for each in samples)
    worthwhile = max(_worthwhile_slots(recent, solo_seconds, prior, is_batching=is_batching), lowest_load)
    slots = round(min(max(parallel, lowest_load), worthwhile))
    while len(queued := [each for each in recent if each.load > 2 * slots]) >= MIN_QUEUED:
        direct_seconds = without_outlier([each.seconds for each in samples if each.worst_load <= slots] or solo_seconds)
        throughput_rps = measure_throughput(queued)
        busy_slots = throughput_rps * fmean(direct_seconds)
        margin = _margin(direct_seconds, prior, len(queued))
        if is_batching and slots > 1 and busy_slots / margin <= 2 * slots:  # one batch fills while another runs
            return Estimate(slots, 2 * slots, throughput_rps, is_batching=True)
        is_conclusive = sum(each.parallel == parallel for each in queued) >= CONCLUSIVE_SAMPLES
        if is_conclusive and round(busy_slots / _margin(direct_seconds, 0.0, len(queued))) <= parallel <= slots:
            return Estimate(parallel, parallel, throughput_rps)
        if round(min(busy_slots, worthwhile)) <= slots:
            is_shared = parallel > slots > 1  # its throughput may still rise slowly
            headroom = 2.0 if is_shared else min(margin, 2.0)
            return Estimate(slots, round(slots * headroom), throughput_rps)
        slots = min(round(busy_slots), ceil(1.5 * slots))  # in steps, because each adds samples that did not wait
    return Estimate(slots, slots)


def measure_throughput(samples: Collection[Sample]) -> float:
    """Return the throughput that these requests have met."""
    longest_seconds = max(without_outlier([each.seconds for each in samples]))
    usual = [each for each in samples if each.seconds <= longest_seconds]
    return sum(each.served for each in usual) / sum(each.seconds for each in usual)


def without_outlier(seconds: Collection[float]) -> list[float]:
    """Return these latencies, without the longest if it is far beyond all others."""
    ordered = sorted(seconds)
    has_outlier = len(ordered) > 1 and ordered[-1] > OUTLIER_FACTOR * ordered[-2]
    return ordered[:-1] if has_outlier else ordered


def is_queue_evident(recent: Collection[Sample], slots: float) -> bool:
    """Return whether callers beyond the slots have waited in step with the load, unlike requests that are just long."""
    queued = [each for each in recent if each.load > slots and not each.is_backlog]
    if len(queued) < 2 * CONCLUSIVE_SAMPLES:
        return False
    try:
        return correlation([each.load for each in queued], [each.seconds for each in queued]) > QUEUE_CORRELATION
    except StatisticsError:  # the load or the latency is constant
        return False


def _is_batching(recent: Collection[Sample], direct_seconds: Sequence[float]) -> bool:
    """Return whether responses end together although their latencies differ, which separate slots would not do."""
    end_together = 3 * sum(each.batch > 1 for each in recent) >= len(recent)
    if not (end_together and direct_seconds):
        return False
    pass_seconds = max(each.batch for each in recent) / measure_throughput(list(recent)[len(recent) // 2 :])
    return max(median(direct_seconds), pass_seconds) > (1.0 + MIN_GAIN) * min(direct_seconds)


def _worthwhile_slots(
    recent: Collection[Sample], solo_seconds: Sequence[float], prior: float, *, is_batching: bool
) -> float:
    """Return the most slots that the throughput justifies. Threads that share one GPU run at once, and gain nothing."""
    jobs = [each for each in recent if each.is_backlog]
    if not solo_seconds or len(jobs) < MIN_QUEUED:
        return inf
    solo_seconds = without_outlier(solo_seconds)
    margin = _margin(solo_seconds, prior, len(recent))
    if is_batching and margin > 1.0 + MIN_GAIN:  # threads would not finish unequal requests together
        return inf
    # Few requests end beside a job if the others are longer, and its load is too low if it began a burst.
    concurrency = max(fmean(each.served for each in jobs), fmean(each.load for each in jobs))
    slowdown = fmean(without_outlier([each.seconds for each in jobs])) / fmean(solo_seconds)
    gain = concurrency / slowdown * sqrt(margin)
    # Responses that keep their order may come from small batches that have not been recognised yet.
    min_slot_gain = MIN_SLOT_GAIN if any(each.overtaken for each in recent) else 2 * MIN_GAIN
    return 1.0 + (gain - 1.0) / (MIN_GAIN if is_batching else min_slot_gain)


def _margin(seconds: Sequence[float], prior: float, compared_with: int) -> float:
    """Return the factor by which the ratio of this mean to that of `compared_with` other samples may be off."""
    mean = fmean(seconds)
    variance = (prior + sum((each / mean - 1.0) ** 2 for each in seconds)) / max(len(seconds) - 1, 1)
    return exp(STANDARD_ERRORS * sqrt(variance / len(seconds) + variance / compared_with))
