"""A request queue's figures, as `trimtab queue` and both dashboards show them. It has no clock and does no I/O."""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from trimtab.queue import Discontinuity, Inspection, Window, between

WINDOW_SECONDS = 60.0
"""The period over which throughput is measured. A longer one is steadier, and follows a change later."""
MIN_SAMPLE_SECONDS = 1.0
"""The least time between two kept readings, which bounds memory however often a dashboard asks."""
MIN_COMPLETIONS = 10
"""Completions that make a measurement. With fewer, it comes sooner and is more often wrong."""
IDLE_SECONDS = 10.0
"""After this long without work, new work is measured by itself. Less restarts the measurement under light traffic."""
OVERDUE_FACTOR = 4.0
"""Once all running jobs have taken this multiple of the mean, it predicts nothing. Less gives up on uneven jobs."""


@dataclass(frozen=True, slots=True)
class QueueSummary:
    """The state of one queue. None means unknown.

    Args:
        backlog: requests that wait, including `delayed` ones before a retry and `deferred` ones with a due time.
        oldest_seconds: how long the next request has waited.
        paused: whether the concurrency limit is 0.
        throughput_per_second: completions.
        throughput_is_estimate: it comes from the running jobs and the mean job time, because too few have completed.
        seconds_left: the time for the backlog and the running jobs, without later arrivals.
        ended: all requests that were ever completed, dead-lettered, expired or cancelled.
        jobs: the stored requests by state. Only a queue of HTTP jobs has counts of those that have ended.
        pause_reason: why an operator has paused the queue; empty if none has.
        outage: why a gateway holds jobs back; empty if none does.
    """

    policy: str
    queue: str
    backlog: int
    delayed: int
    deferred: int
    running: int
    dead_letters: int
    oldest_seconds: float
    paused: bool
    throughput_per_second: float | None
    throughput_is_estimate: bool
    seconds_left: float | None
    ended: int
    jobs: dict[str, int]
    pause_reason: str
    outage: str


class QueueMeter:
    """The recent readings of any number of queues."""

    def __init__(self) -> None:
        self._readings: dict[tuple[str, str], deque[Inspection]] = {}

    def summarize(
        self, policy: str, queue: str, seen: Inspection, ended_jobs: Mapping[str, int] | None = None
    ) -> QueueSummary:
        """Add a reading of a queue, and return its summary."""
        throughput, is_estimate = _find_throughput(seen, self._add(policy, queue, seen))
        backlog = seen.waiting + seen.delayed
        remaining = backlog + seen.in_flight
        seconds_left = remaining / throughput if throughput and seen.limit else None
        counters = seen.counters
        return QueueSummary(
            policy=policy,
            queue=queue,
            backlog=backlog,
            delayed=seen.delayed,
            deferred=sum(group.requests for group in seen.due),
            running=seen.in_flight,
            dead_letters=seen.dead,
            oldest_seconds=seen.oldest_seconds,
            paused=seen.limit == 0,
            throughput_per_second=throughput,
            throughput_is_estimate=is_estimate,
            seconds_left=seconds_left if remaining else 0.0,
            ended=counters.completions + counters.dead + counters.expired + counters.cancelled,
            jobs={"queued": backlog, "running": seen.in_flight, **(ended_jobs or {})},
            pause_reason=seen.paused,
            outage=seen.outage,
        )

    def _add(self, policy: str, queue: str, seen: Inspection) -> Window | None:
        """Keep a reading, and return what happened since the oldest one that is recent and comparable."""
        readings = self._readings.setdefault((policy, queue), deque())
        if _ends_idle_period(seen, readings):
            readings.clear()
        while readings and seen.at - readings[0].at > WINDOW_SECONDS:
            readings.popleft()
        window = between(readings[0], seen) if readings else None
        if isinstance(window, Discontinuity):
            readings.clear()
            window = None
        if not readings or seen.at - readings[-1].at >= MIN_SAMPLE_SECONDS:
            readings.append(seen)
        return window


def _has_work(seen: Inspection) -> bool:
    """Return whether a request runs, or could."""
    return bool(seen.waiting or seen.in_flight)


def _ends_idle_period(seen: Inspection, readings: Sequence[Inspection]) -> bool:
    """Return whether work has arrived after a pause, which would dilute its rate."""
    if not readings or not _has_work(seen) or _has_work(readings[-1]):
        return False
    starts = readings[-1].counters.starts
    idle_since = min(each.at for each in readings if not _has_work(each) and each.counters.starts == starts)
    return seen.at - idle_since >= IDLE_SECONDS


def _are_jobs_overdue(seen: Inspection) -> bool:
    """Return whether even the latest running job has taken far longer than the mean, as on a server that hangs."""
    least_seconds = min((job.seconds for job in seen.running), default=0.0)
    return least_seconds * seen.counters.completions > OVERDUE_FACTOR * seen.counters.service_seconds


def _find_throughput(seen: Inspection, window: Window | None) -> tuple[float | None, bool]:
    """Return the completions per second, and whether they are estimated by Little's law rather than counted."""
    counters = seen.counters
    is_failing = window is not None and window.failures + window.released > window.completions
    estimate = None
    if seen.in_flight and counters.service_seconds and not is_failing:
        estimate = seen.in_flight * counters.completions / counters.service_seconds
    if window is not None:
        is_long = window.seconds >= WINDOW_SECONDS / 2
        expected = (estimate or 0.0) * window.seconds
        contradicts_estimate = expected >= MIN_COMPLETIONS
        if window.completions >= MIN_COMPLETIONS or (
            is_long and (contradicts_estimate or is_failing or not seen.in_flight)
        ):
            return window.completions_per_second, False
        if contradicts_estimate:
            return None, False
    if _are_jobs_overdue(seen):
        return None, False
    return estimate, estimate is not None
