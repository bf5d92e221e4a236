"""The worker loop for threads: settle what is done and take the next in one round trip, block when there is nothing."""

from __future__ import annotations

import contextlib
import logging
import math
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING

from trimtab.errors import LeaseLost, QueueError, QueueUnavailable
from trimtab.queue.job import Job, Reject, Retry
from trimtab.queue.protocol import MAX_BATCH, Protocol, Settlement, completion

if TYPE_CHECKING:
    from trimtab.queue.synchronous import RequestQueue

log = logging.getLogger("trimtab.queue")

Handler = Callable[[Job], bytes | None]

FLUSH_SECONDS = 0.05
"""In a batch, a finished request waits at most this long, and the rest of one job, for its result to be written."""
UNAVAILABLE_RETRY_SECONDS = 0.5
STOP_CHECK_SECONDS = 0.5
"""How soon an idle thread sees that it should stop."""
JOIN_SECONDS = 0.1
MAX_HANGING = 100
"""So many handlers more than may run at once may hang past their time-out; then `work` ends with an error."""


@contextlib.contextmanager
def stopped_by_signals(stop: threading.Event, enabled: bool) -> Iterator[None]:
    """SIGTERM and SIGINT set `stop` while this lasts. Only the main thread may ask for that."""
    if not enabled or threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handlers = {
        number: signal.signal(number, lambda *_: stop.set()) for number in (signal.SIGTERM, signal.SIGINT)
    }
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


def is_shutdown_request(error: BaseException) -> bool:
    """Whether this came from outside and ends the worker. All else that a handler raises is its request's failure alone.

    From outside comes a signal, which Python hands to whatever the main thread runs just then, and the kill of a greenlet.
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


def log_failure(protocol: Protocol, job: Job, error: BaseException) -> Settlement:
    """How to settle a request whose handler raised. Says so in one line."""
    verb, _, value = settlement = protocol.outcome(job, error)
    reason = value.partition(b":")[2] if verb == b"retry" else value
    level = logging.INFO if job.cancelled or isinstance(error, (Reject, Retry)) else logging.WARNING
    line = " ".join(reason[:500].decode(errors="replace").split())
    log.log(level, "request %s, attempt %d failed: %s", job.id, job.attempt, line)
    return settlement


def too_many_hung_error(handlers: int) -> QueueError:
    """The end of a worker that could only go on by leaving more and more handlers behind."""
    return QueueError(f"{handlers} handlers hang since their time-outs: start this worker's process anew")


def check_timeout(seconds: float | None) -> None:
    """Refuse what is no time."""
    if seconds is not None and not 0 < seconds < math.inf:
        raise ValueError(f"timeout_seconds is {seconds}; it must be above 0, or None for no time-out")


def work(
    queue: RequestQueue,
    handler: Handler,
    *,
    threads: int,
    batch: int,
    stop: threading.Event,
    signals: bool,
    timeout_seconds: float | None,
) -> None:
    """See `RequestQueue.work`."""
    if iscoroutinefunction(handler):
        raise TypeError("the handler is a coroutine function; AsyncRequestQueue.work runs those")
    if threads < 1 or not 1 <= batch <= MAX_BATCH:
        raise ValueError(
            f"threads is {threads} and batch is {batch}; they must be at least 1, and batch at most {MAX_BATCH}"
        )
    check_timeout(timeout_seconds)
    with stopped_by_signals(stop, signals):
        _WorkerPool(queue, handler, batch, stop, timeout_seconds).run(threads)


class _Slot:
    """Where one handler runs at a time: the jobs that its thread has taken and not started, and what it has to settle."""

    def __init__(self, settled: list[Settlement]) -> None:
        self.jobs: list[Job] = []
        self.settled = settled
        self.job: Job | None = None
        self.abandoned = False
        """The handler hangs, and another thread works in its place."""
        self.lock = threading.Lock()


class _WorkerPool:
    def __init__(
        self, queue: RequestQueue, handler: Handler, batch: int, stop: threading.Event, timeout_seconds: float | None
    ) -> None:
        self.queue = queue
        self.handler = handler
        self.batch = batch
        self.stop = stop
        self.timeout_seconds = timeout_seconds
        self.threads: dict[_Slot, threading.Thread] = {}
        self.hanging = 0
        self.max_hanging = MAX_HANGING
        self.error: BaseException | None = None

    def run(self, threads: int) -> None:
        uses_caller_thread = self.timeout_seconds is None  # with a time-out, no handler may hold up the caller's thread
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
        may_hang = self.timeout_seconds is not None  # then it must not hold up the end of the process
        thread = threading.Thread(target=self._run_thread, args=(slot,), name="trimtab-worker", daemon=may_hang)
        self.threads[slot] = thread
        thread.start()

    def _run_thread(self, slot: _Slot) -> None:
        try:
            self._work_loop(slot)
        except BaseException as error:  # noqa: BLE001 - `work` raises it
            self._fail(error)
        finally:
            self.threads.pop(slot, None)

    def _fail(self, error: BaseException) -> None:
        self.error = self.error or error
        self.stop.set()

    def _work_loop(self, slot: _Slot) -> None:
        try:
            while not self.stop.is_set() and not slot.abandoned:
                try:
                    _, slot.jobs, lost = self.queue.step(slot.settled, self.batch)
                except QueueUnavailable as error:
                    # The settlements are kept and tried again: only Redis knows whether the leases are still ours.
                    log.warning("queue unavailable, trying again: %s", error)
                    self.stop.wait(UNAVAILABLE_RETRY_SECONDS)
                    continue
                slot.settled.clear()
                if lost:
                    log.warning("lease lost, result dropped: %s", ", ".join(lost))
                if slot.jobs:
                    self._handle_batch(slot)
                else:
                    while not self.stop.is_set() and not self.queue.idle(STOP_CHECK_SECONDS):
                        pass
        finally:
            slot.settled += [(b"back", job, b"") for job in slot.jobs]
            if slot.settled:
                with contextlib.suppress(QueueUnavailable, LeaseLost):  # without Redis, the leases run out
                    self.queue.settle(slot.settled)

    def _handle_batch(self, slot: _Slot) -> None:
        """Empty `jobs` into `settled`. Stops between two jobs; what is left in `jobs` was not started."""
        flush_at = time.monotonic() + FLUSH_SECONDS
        slot.jobs.reverse()
        while slot.jobs and not self.stop.is_set():
            job = slot.job = slot.jobs.pop()
            if self.timeout_seconds is not None:
                job.interrupt = partial(self._replace_hung_thread, slot, job)
                self.queue.time_out(job, self.timeout_seconds)
            try:
                settlement = completion(job, self.handler(job))
            except BaseException as error:
                if is_shutdown_request(error):
                    slot.settled.append(
                        self.queue.protocol.failure(job, "the worker was interrupted", retry=True, after_seconds=0.0)
                    )
                    raise
                settlement = log_failure(self.queue.protocol, job, error)
            with slot.lock:
                slot.job = job.interrupt = None
                job.ends_at = math.inf
                if slot.abandoned:
                    self.hanging -= 1
                    return
                slot.settled.append(settlement)
            if slot.jobs and time.monotonic() > flush_at:
                with contextlib.suppress(QueueUnavailable):
                    self.queue.step(slot.settled, 0)
                    slot.settled.clear()
                flush_at = time.monotonic() + FLUSH_SECONDS

    def _replace_hung_thread(self, slot: _Slot, job: Job) -> None:
        """A handler has not ended in time. No thread can be killed, so another one takes its place, and all else that it had."""
        if not job.timed_out:
            return  # cancelled: the handler can see it
        with slot.lock:
            if slot.job is not job:
                return
            slot.abandoned = True
            settled = slot.settled + [(b"back", unstarted, b"") for unstarted in slot.jobs]
            slot.settled, slot.jobs = [], []
            self.hanging += 1
        if self.hanging >= self.max_hanging:
            self._fail(too_many_hung_error(self.hanging))
        try:
            self._start_thread(_Slot(settled))
        except RuntimeError as error:  # the system has no more threads
            self._fail(error)
        self.threads.pop(slot, None)
