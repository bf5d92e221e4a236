"""Background renewal of a worker's leases, which also fails timed-out and leaked jobs.

It runs in a thread even for asyncio, so that a handler that blocks its event loop keeps its lease. It has its own
connection, so that blocking reads and large payloads cannot delay a renewal. While native code holds the GIL, a
helper process renews in its place.
"""

import contextlib
import logging
import math
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from types import FrameType
from typing import Any, NamedTuple
from weakref import ref

from redis import Redis, RedisCluster
from redis import exceptions as redis_errors

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._outage_log import OutageLog
from trimtab.queue.job import Job
from trimtab.queue.leak_detection import find_leaked_jobs
from trimtab.queue.lease_helper import LeaseHelper
from trimtab.queue.notifier import WorkNotifier
from trimtab.queue.protocol import MAX_BATCH, Protocol, Settlement, script
from trimtab.queue.transport import CALL_SECONDS, connect

log = logging.getLogger("trimtab.queue")

RENEWALS_PER_LEASE = 3
"""Renewals within one lease time. More tolerate more failed renewals, and cost more Redis calls."""
LEAKED_REASON = "the worker forgot it: its program neither completed, failed nor released the job"


class TakePlan(NamedTuple):
    """What one call of the `next` script may do besides the caller's settlements: jobs to take and to release."""

    take: int
    to_release: Sequence[Settlement] = ()
    alone: bool = False
    """Whether this worker holds no other job, and will take none until the new one is settled."""
    changes: int = 0


class LeaseRenewer:
    """The registry of this process's leased jobs, which it renews while they are referenced and unsettled.

    A job that was running when several workers died may be the cause. It is isolated: it waits until the other jobs are
    settled and then runs alone, so that another crash affects only that job.

    Args:
        redis: a URL or a client whose calls time out well within a lease.
        clock: schedules renewals and job timeouts.
    """

    def __init__(self, protocol: Protocol, redis: str | Redis | RedisCluster, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._protocol = protocol
        self._redis = redis
        self._held: dict[bytes, Callable[[], Job | None]] = {}
        """Weak references by lease, so that jobs that the program has dropped can be detected."""
        self._unreferenced: set[bytes] = set()
        self._pending_failures: list[Settlement] = []
        self._takes_in_progress = 0
        self._changes = 0
        self._awaiting_isolation: list[Job] = []
        self.alone = False
        """Whether a job is being isolated, so that nothing else may be taken."""
        self._state_lock = threading.Lock()
        self._start_lock = threading.Lock()
        self._pid = 0
        self._stop = self._clock.event()
        self._wakeup = self._clock.event()
        self._wake_at = math.inf
        self._renew_now = False
        self._helper: LeaseHelper | None = None
        self._outage_log = OutageLog(log)
        self._failure_log = OutageLog(log)
        self.notifier = self._make_notifier()

    def _make_notifier(self) -> WorkNotifier:
        """Create the notifier that reports new work and cancellations to this renewer's process."""
        return WorkNotifier(self._protocol, self._redis, self._on_cancelled, lambda: self.alone, self._clock)

    def begin(self, take: int, settlements: Sequence[Settlement]) -> TakePlan:
        """Plan a call of the `next` script, limiting `take` while a job is isolated. `end` must follow."""
        for verb, job, _ in settlements:
            job.settling = True
            if verb == b"done" and not job.timed_out:
                self._failure_log.reset()
        if self._pid != os.getpid():
            if not take:
                return TakePlan(0)
            self.listen()
        with self._state_lock:
            to_release: list[Settlement] = (
                [(b"back", job, b"") for job in self._awaiting_isolation] if self._awaiting_isolation else []
            )
            if self.alone and take:
                settled = {job.key for _, job, _ in (*settlements, *to_release)}
                if self._takes_in_progress or self._held.keys() - settled or (to_release and settlements):
                    return TakePlan(0)
                self.alone = bool(to_release)
                take = 1 if to_release else take
            if take:
                self._takes_in_progress += 1
            return TakePlan(take, to_release, self.alone and bool(to_release), self._changes)

    def end(
        self, plan: TakePlan, settlements: Sequence[Settlement], jobs: list[Job] | None, pause_seconds: float = 0.0
    ) -> list[Job]:
        """Stop renewing the settled jobs and start renewing the new ones. Return the jobs that may start now.

        Args:
            jobs: the jobs that the `next` script leased, or None if the call failed.
            pause_seconds: if it leased none, how long Redis expects the queue to have nothing to take.
        """
        if not plan.take and self._pid != os.getpid():  # after a fork, the lock may be held for ever
            return jobs or []
        with self._state_lock:
            if plan.take:
                self._takes_in_progress -= 1
            if jobs is None:
                return []
            will_return = self._stop_renewing((*settlements, *plan.to_release) if plan.to_release else settlements)
            if jobs or settlements or plan.take:
                self._update_notifier(plan, bool(jobs or settlements), will_return, None if jobs else pause_seconds)
            for job in jobs:
                self._held[job.key] = ref(job)
                job.held = self._held
            if plan.to_release:
                self._awaiting_isolation = [job for job in self._awaiting_isolation if job.key in self._held]
                self.alone = bool(self._awaiting_isolation)
            if len(jobs) == 1 and jobs[0].alone:
                self.alone = True
                if jobs[0].alone == 1:
                    self._awaiting_isolation.append(jobs[0])
                    return []
            return jobs

    def _stop_renewing(self, settlements: Sequence[Settlement]) -> bool:
        """Forget the leases of settled jobs, and return whether any of them did not complete and so may run again."""
        will_return = False
        for verb, job, _ in settlements:
            self._held.pop(job.key, None)
            will_return = will_return or verb != b"done"
        return will_return

    def _update_notifier(self, plan: TakePlan, changed: bool, will_return: bool, pause_seconds: float | None) -> None:
        """Tell the notifier whether a call found the queue empty or changed it, so it knows when to poll next."""
        # An empty reply is out of date if another call has changed the queue in the meantime.
        if plan.take and pause_seconds is not None and plan.changes == self._changes:
            self.notifier.record_empty(pause_seconds)
        elif changed:
            self.notifier.record_activity(will_return)
        self._changes += changed

    def time_out(self, job: Job, seconds: float) -> None:
        """Schedule the job's attempt to fail unless it is settled within `seconds`."""
        if self._helper is not None:
            self._helper.record_timeout(seconds)
        job.allowed_seconds = seconds
        job.ends_at = self._clock.monotonic() + seconds
        if job.ends_at < self._wake_at:
            self._wakeup.set()

    def expire_leaked_jobs(self, waiting_frame: FrameType, seconds: float) -> None:
        """Add `seconds` of idle time to the jobs that the waiting frame has leaked, and fail them at 2/3 of a lease."""
        for job in find_leaked_jobs(list(self._held.values()), waiting_frame) if self._held else ():
            job.left_seconds += seconds
            if job.left_seconds >= self._protocol.settings.lease_seconds * 2 / 3 and self._fail_attempt(
                job.key, job, LEAKED_REASON
            ):
                job.lost = True
                self._wakeup.set()

    def listen(self) -> None:
        """Start the renewal and notification threads with fresh state, unless they already run in this process."""
        if self._pid == os.getpid():
            return
        with self._start_lock:
            if self._pid == os.getpid():
                return
            self._state_lock = threading.Lock()
            self._held = {}
            self._unreferenced = set()
            self._pending_failures = []
            self._awaiting_isolation = []
            self._takes_in_progress = 0
            self.alone = False
            self._stop = self._clock.event()
            self._wakeup = self._clock.event()
            self.notifier = self._make_notifier()
            self._restart_helper()
            self._pid = os.getpid()
            self._clock.start_thread(partial(self._run, self._stop, self._wakeup), "trimtab-leases")
            self.notifier.listen()

    def _restart_helper(self) -> None:
        """Start this process's helper, which works in real time, and let go of one that a fork has inherited."""
        if self._helper is not None:
            self._helper.close()
        if self._clock is SYSTEM_CLOCK and self._protocol.settings.lease_helper:
            interval = self._protocol.settings.lease_seconds / RENEWALS_PER_LEASE
            self._helper = LeaseHelper(self._protocol, self._redis, interval)

    def _run(self, stop: threading.Event, wakeup: threading.Event) -> None:
        """Renew leases periodically and fail timed-out or leaked jobs, until `stop` is set. Runs in its own thread."""
        interval = self._protocol.settings.lease_seconds / RENEWALS_PER_LEASE
        link = connect(self._redis, self._protocol.all_keys, min(CALL_SECONDS, interval))
        renew_at = self._clock.monotonic() + interval
        while True:
            self._wake_at = math.inf  # so that any timeout set from now on wakes this thread
            wakeup.clear()
            self._wake_at = min(renew_at, self._earliest_timeout())
            if not stop.is_set():
                wakeup.wait(max(0.0, self._wake_at - self._clock.monotonic()))
            if stop.is_set():
                break
            try:
                self._fail_timed_out()
                if self._clock.monotonic() >= renew_at:
                    self._fail_unreferenced()
                    self._renew_now = True
                if self._renew_now:
                    self._renew_now = False
                    self._renew_once(link)
                    if self._helper is not None:
                        self._helper.beat()
                    renew_at = self._clock.monotonic() + interval
                self._send_pending_failures(link)
            except redis_errors.RedisError as error:
                renew_at = self._clock.monotonic() + interval / 10  # the lease is running out: ask again soon
                self._outage_log.failed("leases not renewed, trying again: %s", error, now=self._clock.monotonic())
            except Exception as error:  # noqa: BLE001 - if this thread died, every long job would run twice
                renew_at = self._clock.monotonic() + interval / 10
                self._outage_log.failed("leases not renewed, trying again", now=self._clock.monotonic(), exc_info=error)
        link.close()

    def _earliest_timeout(self) -> float:
        """Return the monotonic time at which the next job times out, or infinity if none will."""
        jobs = [job_ref() for job_ref in list(self._held.values())]
        return min((job.ends_at for job in jobs if job is not None and not job.settling), default=math.inf)

    def _fail_timed_out(self) -> None:
        """Fail and interrupt the jobs that have exceeded their timeout."""
        now = self._clock.monotonic()
        for key, job_ref in list(self._held.items()):
            job = job_ref()
            if job is None or job.settling or now < job.ends_at:
                continue
            if self._fail_attempt(key, job, f"timed out after {job.allowed_seconds:g} s"):
                job.timed_out = job.lost = True
                _interrupt(job)

    def _fail_unreferenced(self) -> None:
        """Fail the jobs that were garbage-collected without being settled, once two renewals have found them so."""
        unreferenced = {key for key, job_ref in list(self._held.items()) if job_ref() is None}
        for key in unreferenced & self._unreferenced:
            self._fail_attempt(key, Job(key, b""), LEAKED_REASON)
        self._unreferenced = unreferenced

    def _fail_attempt(self, key: bytes, job: Job, reason: str) -> bool:
        """Stop renewing a job and queue a retryable failure for it. Return False if it was already settled."""
        if self._held.pop(key, None) is None:
            return False  # settled just now
        self._failure_log.attempt_failed(
            "request %s, attempt %d: %s", job.id, job.attempt, reason, now=self._clock.monotonic()
        )
        failure = self._protocol.failure(job, reason, True, None)
        on_timeout = job.on_timeout
        self._pending_failures.append(failure if on_timeout is None else on_timeout(failure))
        return True

    def _send_pending_failures(self, link: Any) -> None:
        """Report the queued failures of timed-out and leaked jobs to Redis."""
        while self._pending_failures:
            link.evaluate(script("next"), self._protocol.next(0, self._pending_failures[:MAX_BATCH]))
            del self._pending_failures[:MAX_BATCH]
            with self._state_lock:
                self._changes += 1
                self.notifier.record_activity(will_return=True)

    def _renew_once(self, link: Any) -> None:
        """Renew all leases in Redis, and mark the jobs that turn out to be cancelled or lost."""
        held = list(self._held)
        for first in range(0, len(held), MAX_BATCH):
            keys = held[first : first + MAX_BATCH]
            flags = link.evaluate(script("renew"), [self._protocol.lease_ms, *keys])
            self._outage_log.succeeded("leases are renewed again", now=self._clock.monotonic())
            for key, flag in zip(keys, flags, strict=True):
                job = self._held.get(key, _no_job)() if flag != ord("1") else None
                if job is None or job.settling:
                    continue
                if flag == ord("2"):
                    _mark_cancelled(job)
                else:
                    job.lost = True
                    self._held.pop(key, None)
                    log.warning("lease lost: %s", job)

    def _on_cancelled(self, name: str | None) -> None:
        """Mark the job with request id `name` as cancelled. With None, renew at once to learn of missed
        cancellations.
        """
        if name is None:
            self._renew_now = True  # the reply tells which are cancelled
            self._wakeup.set()
        for job_ref in list(self._held.values()):
            job = job_ref()
            if job is not None and job.id == name:
                _mark_cancelled(job)

    def close(self) -> None:
        """Stop the background threads and the helper. Unsettled leases are left to expire."""
        self._stop.set()
        self._wakeup.set()
        self.notifier.close()
        if self._helper is not None:
            self._helper.close()
        self._held.clear()
        self._pid = 0


def _no_job() -> None:
    """Return None, like a weak reference whose job is gone."""


def _mark_cancelled(job: Job) -> None:
    """Mark a job as cancelled and interrupt its handler, unless that was already done."""
    if not job.cancelled:
        job.cancelled = True
        _interrupt(job)


def _interrupt(job: Job) -> None:
    """Call the job's interrupt callback, if it has one."""
    if job.interrupt is not None:
        with contextlib.suppress(RuntimeError):  # its event loop was closed
            job.interrupt()
