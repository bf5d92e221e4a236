"""A worker's circuit breaker, which makes an outage cost time and not requests. It has no clock and does no I/O.

A worker cannot tell a bad request from a broken GPU by one failure. When two requests fail alike with no success
in between, it assumes an outage: it returns its jobs without using up their attempts, and pauses between them, which
leaves the backlog to healthy workers. In case only the head of the backlog is bad, it sometimes scans ahead at full
speed. One success ends the outage, and so does `outage_seconds` without a success by any worker.
"""

import logging
import math
import threading
from dataclasses import dataclass

from trimtab._outage_log import OutageLog
from trimtab.queue.job import Job
from trimtab.queue.protocol import Settings, Settlement, release

log = logging.getLogger("trimtab.queue")

MAX_PAUSE_SECONDS = 1.0
"""Longest interval between jobs during an outage. A longer one takes fewer jobs, and notices the recovery later."""
MIN_DELAY_SECONDS = 1.0
MAX_DELAY_SECONDS = 20.0
"""Bounds on a returned job's delay. A longer one lets a scan pass more bad requests, and slows the recovery."""
ROTATED_REQUESTS = 3
"""Requests that take turns between scans, so that one bad request cannot hide the recovery."""
FIRST_SCAN_JOBS = 32
MAX_SCAN_JOBS = 2048
"""Bounds on a scan, which doubles each time. A longer one passes more bad requests, and loads a failing server."""
MIN_SCAN_GAP_SECONDS = 5.0
MAX_SCAN_GAP_SECONDS = 30.0
"""Bounds on the time between scans. A shorter one finds good requests sooner, and takes more from healthy workers."""
PROGRESS_CHECKS = 30
"""Readings of the queue's completions within `outage_seconds`. More end an outage more exactly, at a call each."""
MAX_TRACKED_REQUESTS = 10_000
"""Bounds the memory for failed requests during a long outage."""


@dataclass(slots=True)
class _Failure:
    """A request's first failure: when it happened on the worker's clock, and when that job started on Redis's."""

    at: float
    job_started_at: float
    kind: type


class OutagePace:
    """The pace of a worker during one outage: scans at full speed, and pauses between them."""

    def __init__(self, started_at: float) -> None:
        self.scan_at = started_at
        """When the current scan started, or when the next one will."""
        self._started_at = started_at
        self._next_turn_at = started_at
        self._scan_size = FIRST_SCAN_JOBS
        self._scanned = 0
        self._busy_seconds = 0.0
        self._last_failure_at = -math.inf

    def wait_seconds(self, now: float) -> float:
        """Return the time until the next job may start."""
        return 0.0 if now >= self.scan_at else max(self._next_turn_at - now, 0.0)

    def claim_turn(self, now: float) -> float:
        """Return 0 and use up the turn if a job may start, or else the time to wait."""
        seconds = self.wait_seconds(now)
        if not seconds and now < self.scan_at:
            self._next_turn_at = now + self.pause_seconds(now)
        return seconds

    def pause_seconds(self, now: float) -> float:
        """Return the interval between two jobs, which grows with the outage's age."""
        return min(MAX_PAUSE_SECONDS, max(MIN_DELAY_SECONDS, now - self._started_at) / 4)

    def record_failure(self, seconds: float, now: float) -> float:
        """Count a failure that took `seconds`, and return for how long its request should be delayed."""
        busy_seconds = min(seconds, now - self._last_failure_at)  # concurrent jobs overlap
        self._last_failure_at = now
        if now < self.scan_at:
            return min(MAX_DELAY_SECONDS, ROTATED_REQUESTS * max(seconds, self.pause_seconds(now)))
        if not self._scanned:
            self.scan_at = now
        self._scanned += 1
        self._busy_seconds += busy_seconds
        # The delay grows with the scan, so that most of its time goes to requests that it has not tried.
        delay = min(MAX_DELAY_SECONDS, max(MIN_DELAY_SECONDS, 2 * self._busy_seconds))
        if self._scanned >= self._scan_size or now - self.scan_at >= delay:
            self.end_scan(now)
        return delay

    def end_scan(self, now: float) -> None:
        """Schedule the next scan, which is later and longer."""
        self.scan_at = now + min(MAX_SCAN_GAP_SECONDS, max(MIN_SCAN_GAP_SECONDS, now - self._started_at))
        self._scan_size = min(MAX_SCAN_JOBS, 2 * self._scan_size)
        self._scanned = 0
        self._busy_seconds = 0.0


class _Outage(OutagePace):
    """A worker's outage, with what it has seen of the other workers."""

    def __init__(self, first: _Failure) -> None:
        super().__init__(first.at)
        self.first = first
        self.progress_at = first.at
        """When another worker was last seen to complete a job, or else when the outage began."""
        self.completions: int | None = None
        self.checked_at = -math.inf


class OutageBackoff:
    """The decisions of one worker, for all its threads or tasks: which failures use an attempt, and when to pause."""

    def __init__(self, settings: Settings) -> None:
        # With one attempt, the user has asked that a failed handler does not run again.
        self._outage_seconds = settings.outage_seconds if settings.max_attempts > 1 else 0.0
        self._lock = threading.Lock()
        self._failures: dict[str, _Failure] = {}
        """The requests that failed since the last success, least recent first."""
        self._suspects: set[str] = set()
        """Requests that failed while later ones succeeded, and so are probably bad."""
        self._outage: _Outage | None = None
        self._outage_log = OutageLog(log)
        self._gave_up_at = -math.inf
        """When an outage last ran out of time, on Redis's clock. Requests enqueued before then use their attempts."""

    def record_success(self, job: Job, now: float) -> None:
        """Note that a job completed, which shows that the worker was healthy when that job started."""
        self._gave_up_at = -math.inf
        if self._failures or self._suspects:
            self._forget_failures_before(job)
        if self._outage is None:
            self._outage_log.succeeded("jobs succeed again: back to full speed", now=now)

    def _forget_failures_before(self, job: Job) -> None:
        """Blame the failures that preceded a successful job on their requests, and end an outage that they began."""
        started_at = job.started_at
        with self._lock:
            earlier = {name for name, failure in self._failures.items() if failure.job_started_at <= started_at}
            was_transient = job.id in self._failures or job.id in self._suspects
            if was_transient or len(self._suspects) > MAX_TRACKED_REQUESTS:
                self._suspects.clear()
            else:
                self._suspects |= earlier
            for name in earlier:
                del self._failures[name]
            if self._outage is not None and self._outage.first.job_started_at <= started_at:
                self._outage = None
                self._failures.clear()

    def record_failure(
        self, failure: Settlement, seconds: float, now: float, error: BaseException | None = None
    ) -> Settlement:
        """Return how to settle a job that failed after `seconds`: as `failure` says, or without using its attempt."""
        verb, job, value = failure
        if verb != b"retry" or job.cancelled or not self._outage_seconds or job.enqueued_at <= self._gave_up_at:
            return failure
        delay_ms, _, text = value.partition(b":")
        with self._lock:
            if job.id in self._suspects:
                self._suspects.remove(job.id)
                return failure
            this = _Failure(now, job.started_at, type(error))
            first_failure = self._track(job, this)
            if self._outage is None and self._suggests_outage(job, error):
                self._outage = _Outage(this)
            if self._outage is None:
                return failure
            if now - max(first_failure.at, self._outage.progress_at) >= self._outage_seconds:
                self._give_up(job)
                return failure
            scan_at = self._outage.scan_at
            delay = self._outage.record_failure(seconds, now)
            if self._outage.scan_at > max(scan_at, now):
                self._outage_log.failed(
                    "every job has failed for %.0f s: backing off, and returning jobs without using their attempts, "
                    "until no worker has succeeded for %g s (outage_seconds). Last error: %s",
                    *(now - self._outage.first.at, self._outage_seconds, one_line(text)),
                    now=now,
                )
        if getattr(error, "after_seconds", None) is not None:
            delay = max(delay, int(delay_ms) / 1000)
        return release(job, delay)

    def claim_turn(self, now: float) -> float:
        """Return 0 and use up the turn if a thread or task whose job failed may take another, else the time to wait."""
        with self._lock:
            return 0.0 if self._outage is None else self._outage.claim_turn(now)

    def claim_progress_check(self, now: float) -> bool:
        """Return whether the caller should now read the queue's completions for `record_completions`."""
        outage = self._outage
        if outage is None or now - outage.checked_at < self._outage_seconds / PROGRESS_CHECKS:
            return False
        outage.checked_at = now
        return True

    def record_completions(self, completions: int, now: float) -> None:
        """Note the completions of all workers. While they rise, this worker is the broken one and keeps backing off."""
        outage = self._outage
        if outage is not None:
            if outage.completions not in (None, completions):
                outage.progress_at = now
            outage.completions = completions

    def _suggests_outage(self, job: Job, error: BaseException | None) -> bool:
        """Return whether a connection was refused, or a request's first attempt failed as another request has."""
        is_alike = (name != job.id and other.kind is type(error) for name, other in self._failures.items())
        return _is_connection_refused(error) or (job.attempt == 1 and any(is_alike))

    def _track(self, job: Job, failure: _Failure) -> _Failure:
        """Remember that a request has failed, and return its first failure."""
        failure = self._failures.pop(job.id, failure)
        self._failures[job.id] = failure
        if len(self._failures) > MAX_TRACKED_REQUESTS:
            del self._failures[next(iter(self._failures))]
        return failure

    def _give_up(self, job: Job) -> None:
        """End the outage without a recovery, so that the requests that are queued now can become dead letters."""
        log.error(
            "request %s has failed for %g s (outage_seconds), and no worker has succeeded: failures use attempts again",
            *(job.id, self._outage_seconds),
        )
        self._gave_up_at = job.started_at
        self._outage = None
        self._failures.clear()


def one_line(reason: bytes) -> str:
    """Shorten a failure's reason to one line for the log."""
    return " ".join(reason[:500].decode(errors="replace").split())


def _is_connection_refused(error: BaseException | None) -> bool:
    """Return whether a refused connection led to an exception, however the HTTP client has wrapped it."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, ConnectionRefusedError):
            return True
        seen.add(id(error))
        grouped = getattr(error, "exceptions", None)  # one for each address of a host
        error = grouped[0] if isinstance(grouped, tuple) and grouped else error.__cause__ or error.__context__
    return False
