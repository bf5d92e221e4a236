"""The worker loop for threads. Each round trip settles finished jobs and takes new ones."""

import contextlib
import logging
import math
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from inspect import iscoroutinefunction
from typing import Protocol

from trimtab._clock import Clock
from trimtab._outage_log import OutageLog
from trimtab.errors import LeaseLost, QueueError, QueueUnavailable
from trimtab.queue.counters import Inspection
from trimtab.queue.job import Job, Reject, Retry
from trimtab.queue.outage import OutageBackoff, one_line
from trimtab.queue.protocol import MAX_BATCH, Settlement, completion
from trimtab.queue.protocol import Protocol as QueueProtocol
from trimtab.queue.stop_signals import stopped_by_signals

log = logging.getLogger("trimtab.queue")

type Handler = Callable[[Job], bytes | None]

FLUSH_SECONDS = 0.05
"""Interval for writing results during a batch. A shorter one delivers them sooner, and costs round trips."""
UNAVAILABLE_RETRY_SECONDS = 0.5
"""Pause after Redis was unavailable for a whole call."""
STOP_GRACE_SECONDS = 60.0
"""How long a stop waits for Redis after the work has ended. Longer repeats fewer jobs, and delays a reboot."""
STOP_CHECK_SECONDS = 0.5
"""Interval at which an idle worker checks whether it should stop."""
PAUSE_CHECK_SECONDS = 0.1
"""Interval at which a worker that is backing off checks whether it should stop, or whether the outage is over."""
JOIN_SECONDS = 0.1
MAX_HANGING = 100
"""Timed-out handlers, beyond the concurrency, at which `work` fails. More tolerate longer hangs but leak memory."""


class JobSource(Protocol):
    """The part of `RequestQueue` that the worker loop uses."""

    protocol: QueueProtocol
    _clock: Clock

    def step(self, settlements: Sequence[Settlement], take: int) -> tuple[float, list[Job], tuple[str, ...]]:
        """Settle jobs and lease up to `take` more. Return (seconds to idle, new jobs, ids of lost leases)."""

    def settle(self, settlements: Sequence[Settlement]) -> list[Job]:
        """Report the outcomes of several jobs."""

    def idle(self, seconds: float) -> bool:
        """Wait up to `seconds` for work, and return whether to poll for it now."""

    def inspect(self) -> Inspection:
        """Return a snapshot of the queue's contents and counters."""

    def time_out(self, job: Job, seconds: float) -> None:
        """Fail the job's attempt unless it is settled within `seconds`."""


def is_shutdown_request(error: BaseException) -> bool:
    """Return whether an exception came from a signal handler or a greenlet kill, and so should stop the worker.

    Any other exception fails only the current job.
    """
    if type(error).__name__ == "GreenletExit":
        return True
    if isinstance(error, Exception) or threading.current_thread() is not threading.main_thread():
        return False
    numbers = {getattr(signal, name, signal.SIGTERM) for name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")}
    handlers = [signal.getsignal(number) for number in numbers]
    if isinstance(error, KeyboardInterrupt) and signal.default_int_handler in handlers:
        return True
    codes = {getattr(getattr(handler, "__func__", handler), "__code__", None) for handler in handlers}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


class Outcomes:
    """The translation of one worker's results and failures into settlements, for threads and for asyncio."""

    def __init__(self, protocol: QueueProtocol, clock: Clock) -> None:
        self._protocol = protocol
        self._backoff = OutageBackoff(protocol.settings)
        self._failure_log = OutageLog(log)
        self._retry_log = OutageLog(log, logging.INFO)
        self.clock = clock

    def completed(self, job: Job, result: bytes | None) -> Settlement:
        """Return the settlement for a handler's result. Raise TypeError if it is neither bytes nor None."""
        settlement = completion(job, result)
        if not job.timed_out and not job.cancelled:
            self._backoff.record_success(job, self.clock.monotonic())
            self._failure_log.reset()
            self._retry_log.reset()
        return settlement

    def failed(self, job: Job, error: BaseException, started_at: float) -> Settlement:
        """Log a handler's exception, and return the settlement that retries, releases or dead-letters the job."""
        verb, _, value = settlement = self._protocol.outcome(job, error)
        now = self.clock.monotonic()
        if not job.timed_out:
            settlement = self._backoff.record_failure(settlement, now - started_at, now, error)
        reason = one_line(value.partition(b":")[2] if verb == b"retry" else value)
        is_expected = job.cancelled or isinstance(error, (Reject, Retry))
        outage_log = self._retry_log if is_expected else self._failure_log
        if settlement[0] == b"back":
            outage_log.start(now)
            log.debug("request %s failed, and keeps its attempt: %s", job.id, reason)
        else:
            outage_log.attempt_failed("request %s, attempt %d failed: %s", job.id, job.attempt, reason, now=now)
        return settlement

    def timed_out(self, failure: Settlement) -> Settlement:
        """Return the settlement for a job whose handler hangs."""
        return self._backoff.record_failure(failure, failure[1].allowed_seconds, self.clock.monotonic())

    def claim_progress_check(self) -> bool:
        """Return whether the caller should now inspect the queue for `record_progress`."""
        return self._backoff.claim_progress_check(self.clock.monotonic())

    def record_progress(self, seen: Inspection) -> None:
        """Note whether other workers complete jobs while this one fails."""
        self._backoff.record_completions(seen.counters.completions, self.clock.monotonic())

    def claim_turn(self) -> float:
        """Return 0 if a slot whose job was returned may take another, or else the seconds until it should ask again."""
        return min(PAUSE_CHECK_SECONDS, self._backoff.claim_turn(self.clock.monotonic()))


class Delivery:
    """Logs what becomes of one worker's settlements, and decides how long a stop keeps sending them."""

    def __init__(self, protocol: QueueProtocol, clock: Clock) -> None:
        self._call_seconds = protocol.settings.timeout_seconds
        self._clock = clock
        self._outage_log = OutageLog(log)
        self._deadline = math.inf

    def record_reply(self, lost_ids: Sequence[str]) -> None:
        """Note that Redis has answered."""
        self._outage_log.succeeded("the queue is available again", now=self._clock.monotonic())
        if lost_ids:
            log.warning("lease lost, result dropped: %s", ", ".join(lost_ids))

    def record_failure(self, error: QueueUnavailable) -> None:
        """Note that a call has failed, and will be repeated."""
        self._outage_log.failed("queue unavailable, trying again: %s", error, now=self._clock.monotonic())

    def start_grace_period(self) -> None:
        """Note that a stopping worker's last handler has ended. Only the first call counts."""
        self._deadline = min(self._deadline, self._clock.monotonic() + STOP_GRACE_SECONDS)

    @property
    def is_last_attempt(self) -> bool:
        """Whether a call that starts now would retry until the end of the grace period."""
        return self._clock.monotonic() + self._call_seconds >= self._deadline

    @contextlib.contextmanager
    def last_attempt(self, settlements: Sequence[Settlement]) -> Iterator[None]:
        """Log the failure of a `settle` in the block, after which these jobs' leases are left to expire."""
        try:
            yield
        except LeaseLost as error:
            self.record_reply(error.ids)
        except QueueUnavailable as error:
            ids = ", ".join(job.id for _, job, _ in settlements)
            log.warning(
                "results not stored, so these requests run again if Redis has kept its data: %s (%s)", ids, error
            )


def too_many_hung_error(handlers: int) -> QueueError:
    """Create the error with which a worker stops when too many timed-out handlers are still running."""
    return QueueError(f"{handlers} handlers still hang after their timeouts; restart this worker's process")


def check_timeout(seconds: float | None) -> None:
    """Raise ValueError unless the timeout is None or a positive, finite number."""
    if seconds is not None and not 0 < seconds < math.inf:
        raise ValueError(f"timeout_seconds is {seconds}; it must be above 0, or None for no time-out")


def work(
    queue: JobSource,
    handler: Handler,
    *,
    threads: int,
    batch: int,
    stop: threading.Event,
    signals: bool,
    timeout_seconds: float | None,
) -> None:
    """Validate the arguments, then run `handler` on queued jobs in `threads` threads until `stop` is set."""
    if iscoroutinefunction(handler):
        raise TypeError("the handler is a coroutine function; AsyncRequestQueue.work runs those")
    if threads < 1 or not 1 <= batch <= MAX_BATCH:
        raise ValueError(
            f"threads is {threads} and batch is {batch}; they must be at least 1, and batch at most {MAX_BATCH}"
        )
    check_timeout(timeout_seconds)
    with stopped_by_signals(stop.set, signals):
        _WorkerPool(queue, handler, batch, stop, timeout_seconds).run(threads)


class _Slot:
    """One worker thread's state: its unstarted jobs, its current job, and its unreported outcomes."""

    def __init__(self, settled: list[Settlement]) -> None:
        self.jobs: list[Job] = []
        self.settled = settled
        self.job: Job | None = None
        self.abandoned = False
        """The handler hangs, and another thread works in its place."""
        self.lock = threading.Lock()

    def release_unstarted(self) -> None:
        """Add the return of each unstarted job to the unreported outcomes."""
        self.settled += [(b"back", job, b"") for job in self.jobs]
        self.jobs = []


class _WorkerPool:
    """The worker threads of one `work()` call."""

    def __init__(
        self, queue: JobSource, handler: Handler, batch: int, stop: threading.Event, timeout_seconds: float | None
    ) -> None:
        self.queue = queue
        self.handler = handler
        self.batch = batch
        self.stop = stop
        self.timeout_seconds = timeout_seconds
        self.outcomes = Outcomes(queue.protocol, queue._clock)  # noqa: SLF001 - the loop is part of the queue
        self.delivery = Delivery(queue.protocol, self.outcomes.clock)
        self.threads: dict[_Slot, threading.Thread] = {}
        self.running: set[_Slot] = set()
        """The slots that are in a handler which has not timed out."""
        self.hanging = 0
        self.max_hanging = MAX_HANGING
        self.error: BaseException | None = None

    def run(self, threads: int) -> None:
        """Run `threads` workers until stopped, wait for them, and re-raise the first error that ended one."""
        uses_caller_thread = self.timeout_seconds is None  # a hung handler must not block the caller
        self.max_hanging = threads + MAX_HANGING
        try:
            for _ in range(threads - uses_caller_thread):
                self._start_thread(_Slot([]))
            if uses_caller_thread:
                self._work_loop(_Slot([]))
            else:
                self.stop.wait()
        finally:
            self.stop.set()
            while self.threads:
                for thread in list(self.threads.values()):
                    thread.join(JOIN_SECONDS)
        if self.error is not None:
            raise self.error

    def _start_thread(self, slot: _Slot) -> None:
        """Start a worker thread for a slot."""
        may_hang = self.timeout_seconds is not None  # a hung thread must not block the process's exit
        thread = threading.Thread(target=self._run_thread, args=(slot,), name="trimtab-worker", daemon=may_hang)
        self.threads[slot] = thread
        thread.start()

    def _run_thread(self, slot: _Slot) -> None:
        """Run a slot's work loop, and stop the whole pool if it raises."""
        try:
            self._work_loop(slot)
        except BaseException as error:  # noqa: BLE001 - `work` raises it
            self._fail(error)
        finally:
            self.threads.pop(slot, None)

    def _fail(self, error: BaseException) -> None:
        """Stop all workers, and keep the first error for `run` to raise."""
        self.error = self.error or error
        self.stop.set()

    def _work_loop(self, slot: _Slot) -> None:
        """Take, handle and settle jobs until stopped, then release unstarted jobs and report the last outcomes."""
        try:
            while not self.stop.is_set() and not slot.abandoned:
                try:
                    if self.outcomes.claim_progress_check():
                        self.outcomes.record_progress(self.queue.inspect())
                    _, slot.jobs, lost = self.queue.step(slot.settled, self.batch)
                except QueueUnavailable as error:
                    # The settlements are kept and tried again: only Redis knows whether the leases are still ours.
                    self.delivery.record_failure(error)
                    self.stop.wait(UNAVAILABLE_RETRY_SECONDS)
                    continue
                slot.settled.clear()
                self.delivery.record_reply(lost)
                if slot.jobs:
                    self._handle_batch(slot)
                else:
                    while not self.stop.is_set() and not self.queue.idle(STOP_CHECK_SECONDS):
                        pass
            self._flush_until_last_attempt(slot)
        finally:
            slot.release_unstarted()
            if slot.settled:
                with self.delivery.last_attempt(slot.settled):
                    self.queue.settle(slot.settled)

    def _flush_until_last_attempt(self, slot: _Slot) -> None:
        """Keep reporting a stopped slot's outcomes while any handler runs, and then for the grace period."""
        slot.release_unstarted()
        while slot.settled:
            if not self.running:
                self.delivery.start_grace_period()
            if self.delivery.is_last_attempt:
                return
            self._flush(slot)
            if slot.settled:
                self.outcomes.clock.sleep(UNAVAILABLE_RETRY_SECONDS)

    def _handle_batch(self, slot: _Slot) -> None:
        """Run the handler on each of a slot's jobs and collect the outcomes, stopping early between jobs if told to."""
        flush_at = time.monotonic() + FLUSH_SECONDS
        slot.jobs.reverse()
        while slot.jobs and not self.stop.is_set():
            job = slot.job = slot.jobs.pop()
            self.running.add(slot)
            if self.timeout_seconds is not None:
                job.interrupt = partial(self._replace_hung_thread, slot, job)
                job.on_timeout = self.outcomes.timed_out
                self.queue.time_out(job, self.timeout_seconds)
            started_at = self.outcomes.clock.monotonic()
            try:
                settlement = self.outcomes.completed(job, self.handler(job))
            except BaseException as error:
                if is_shutdown_request(error):
                    slot.settled.append(
                        self.queue.protocol.failure(job, "the worker was interrupted", retry=True, after_seconds=0.0)
                    )
                    raise
                settlement = self.outcomes.failed(job, error, started_at)
            finally:
                self.running.discard(slot)
            with slot.lock:
                slot.job = job.interrupt = None
                job.ends_at = math.inf
                if slot.abandoned:
                    self.hanging -= 1
                    return
                slot.settled.append(settlement)
            if settlement[0] == b"back" and self.outcomes.claim_turn():
                self._back_off(slot)
            elif slot.jobs and time.monotonic() > flush_at:
                self._flush(slot)
                flush_at = time.monotonic() + FLUSH_SECONDS

    def _flush(self, slot: _Slot) -> None:
        """Report a slot's outcomes now, or keep them for the next step if Redis is unavailable."""
        try:
            _, _, lost = self.queue.step(slot.settled, 0)
        except QueueUnavailable as error:
            self.delivery.record_failure(error)
        else:
            slot.settled.clear()
            self.delivery.record_reply(lost)

    def _back_off(self, slot: _Slot) -> None:
        """Return all of a slot's jobs, and wait until it is this thread's turn, the outage ends or the worker stops."""
        slot.release_unstarted()
        self._flush(slot)
        timer = self.outcomes.clock.event()
        while not self.stop.is_set() and (seconds := self.outcomes.claim_turn()):
            timer.wait(seconds)

    def _replace_hung_thread(self, slot: _Slot, job: Job) -> None:
        """Abandon a thread whose job timed out, and start a new one that takes over its pending settlements."""
        if not job.timed_out:
            return  # cancelled: the handler can see it
        with slot.lock:
            if slot.job is not job:
                return
            slot.abandoned = True
            self.running.discard(slot)
            slot.release_unstarted()
            settled = slot.settled
            slot.settled = []
            self.hanging += 1
        if self.hanging >= self.max_hanging:
            self._fail(too_many_hung_error(self.hanging))
        try:
            self._start_thread(_Slot(settled))
        except RuntimeError as error:  # the system has no more threads
            self._fail(error)
        self.threads.pop(slot, None)
