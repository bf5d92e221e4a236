"""Facts that are read from a history without any model: GPUs per replica, the cache hit rate and queueing."""

from bisect import bisect_left
from dataclasses import dataclass
from math import ceil, isnan
from statistics import median, quantiles

from trimtab_controller.model.metric_history import Column, MetricHistory
from trimtab_controller.replay.capacity_fit import MIN_VIOLATION_MINUTES
from trimtab_controller.replay.timeline import Timeline


@dataclass(frozen=True, slots=True)
class GpuCounts:
    """The GPUs per replica in each minute, and the share of the minutes in which they were measured."""

    per_minute: tuple[float, ...]
    measured_ratio: float


def gpus_per_replica(past: MetricHistory) -> GpuCounts | None:
    """Return each minute's GPUs per replica, from the nearest minute that has them; None if there never were any."""
    counts = past.column(Column.GPUS)
    measured = [minute for minute, count in enumerate(counts) if not isnan(count)]
    if not any(counts[minute] for minute in measured):
        return None

    def nearest_count(minute: int) -> float:
        """Return the count of the closest minute that has one."""
        index = bisect_left(measured, minute)
        neighbours = measured[max(index - 1, 0) : index + 1]
        return counts[min(neighbours, key=lambda other: abs(other - minute))]

    return GpuCounts(tuple(map(nearest_count, range(len(counts)))), len(measured) / len(counts))


def cache_hit_ratio(past: MetricHistory) -> float | None:
    """Return the share of input tokens that were served from the prefix cache; None without such counters."""
    minutes = zip(past.column(Column.CACHE_HITS), past.column(Column.CACHE_QUERIES), strict=True)
    measured = [(hits, queries) for hits, queries in minutes if not isnan(hits + queries)]
    total_queries = sum(queries for _, queries in measured)
    return min(1.0, sum(hits for hits, _ in measured) / total_queries) if total_queries else None


def prefill_token_rates(past: MetricHistory) -> list[float]:
    """Return each minute's uncached input tokens per second. Without cache counters, every input token counts."""
    minutes = zip(*map(past.column, (Column.PROMPT, Column.CACHE_HITS, Column.CACHE_QUERIES)), strict=True)
    rates = []
    for prompt, hits, queries in minutes:
        input_rate = queries if isnan(prompt) else prompt
        hit_ratio = min(hits / queries, 1.0) if hits > 0.0 and queries > 0.0 else 0.0
        rates.append(input_rate * (1.0 - hit_ratio))
    return rates


def min_replicas_if_saturated(past: MetricHistory, history: Timeline) -> int | None:
    """Return a lower bound on the replicas needed if most violations came with a queue on every replica, else None.

    This needs no minute within the SLO: what a saturated replica completes is the most that it can serve.
    """
    violations = [minute for minute, slo_ratio in enumerate(history.over) if slo_ratio > 1.0]
    saturated = [minute for minute in violations if history.waiting[minute] >= history.ready[minute] > 0.0]
    if len(saturated) < max(MIN_VIOLATION_MINUTES, len(violations) / 2):
        return None
    completed_rps = past.column(Column.RATE)
    rps_per_replica = median(completed_rps[minute] / history.ready[minute] for minute in saturated)
    most_ready = int(max(history.ready[minute] for minute in saturated))
    high_load = quantiles((history.load[minute] for minute in saturated), n=10)[-1]  # the maximum may be noise
    return max(most_ready + 1, ceil(high_load / rps_per_replica)) if rps_per_replica else None


def is_mostly_queued(history: Timeline) -> bool:
    """Return whether requests were queued in the servers during most of the minutes with traffic."""
    minutes = zip(history.load, history.waiting, strict=True)
    queued = [waiting > 0.0 for load, waiting in minutes if load > 0.0]
    return sum(queued) > len(queued) / 2
