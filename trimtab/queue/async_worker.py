"""The worker loop for asyncio. Each round trip settles finished jobs and takes new ones for the free slots."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from inspect import isawaitable
from types import FrameType
from typing import Any, Protocol

from trimtab import _compat
from trimtab.errors import LeaseLost, QueueUnavailable
from trimtab.queue.job import Job
from trimtab.queue.protocol import MAX_BATCH, Settlement, completion
from trimtab.queue.protocol import Protocol as QueueProtocol
from trimtab.queue.worker import (
    MAX_HANGING,
    STOP_CHECK_SECONDS,
    UNAVAILABLE_RETRY_SECONDS,
    check_timeout,
    is_shutdown_request,
    log_failure,
    too_many_hung_error,
)

log = logging.getLogger("trimtab.queue")

AsyncHandler = Callable[[Job], Awaitable[bytes | None]]


SIGNALS = (signal.SIGTERM, signal.SIGINT)
_workers: list[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = []
"""The running workers that a signal stops."""
_previous_handlers: dict[int, Any] = {}
"""The signal handlers that were installed before the first worker started."""


class AsyncJobSource(Protocol):
    """The part of `AsyncRequestQueue` that the worker loop uses."""

    protocol: QueueProtocol

    async def step(self, settlements: Sequence[Settlement], take: int) -> tuple[float, list[Job], tuple[str, ...]]:
        """Settle jobs and lease up to `take` more. Return (seconds to idle, new jobs, ids of lost leases)."""

    async def settle(self, settlements: Sequence[Settlement]) -> list[Job]:
        """Report the outcomes of several jobs."""

    async def idle(self, seconds: float) -> bool:
        """Wait up to `seconds` for work, and return whether to poll for it now."""

    def time_out(self, job: Job, seconds: float) -> None:
        """Fail the job's attempt unless it is settled within `seconds`."""


@contextlib.contextmanager
def stopped_by_signals(stop: asyncio.Event, enabled: bool) -> Iterator[None]:
    """Set `stop` on SIGTERM or SIGINT during the block, while still calling earlier handlers. Main thread only."""
    if not enabled or threading.current_thread() is not threading.main_thread():
        yield
        return
    worker = (asyncio.get_running_loop(), stop)
    if not _workers:
        _previous_handlers.update({number: signal.signal(number, _on_signal) for number in SIGNALS})
    _workers.append(worker)
    try:
        yield
    finally:
        _workers.remove(worker)
        for number, previous in _previous_handlers.items() if not _workers else ():
            if signal.getsignal(number) is _on_signal:
                signal.signal(number, previous or signal.SIG_DFL)


def _on_signal(number: int, frame: FrameType | None) -> None:
    """Tell all workers to stop, and forward the signal to the application's previous handler."""
    for loop, stop in _workers:
        loop.call_soon_threadsafe(stop.set)
    previous = _previous_handlers[number]
    # For SIGINT, Python's own handler and that of asyncio.run would cut the workers off.
    is_asyncio_handler = _compat.is_asyncio_runner(getattr(getattr(previous, "func", None), "__self__", None))
    if callable(previous) and previous is not signal.default_int_handler and not is_asyncio_handler:
        previous(number, frame)


async def work(
    queue: AsyncJobSource,
    handler: AsyncHandler,
    *,
    concurrency: int,
    stop: asyncio.Event,
    signals: bool,
    timeout_seconds: float | None,
) -> None:
    """Validate the arguments, then run `handler` on up to `concurrency` jobs at a time until `stop` is set."""
    if not 1 <= concurrency <= MAX_BATCH:
        raise ValueError(f"concurrency is {concurrency}; it must be 1 to {MAX_BATCH}")
    check_timeout(timeout_seconds)
    with stopped_by_signals(stop, signals):
        await _WorkerPool(queue, handler, concurrency, stop, timeout_seconds).run()


def _require_awaitable(result: Awaitable[bytes | None]) -> Awaitable[bytes | None]:
    """Return a handler's result unchanged, or raise TypeError if it is not awaitable."""
    if not isawaitable(result):
        raise TypeError("the handler is not a coroutine function; write `async def`, or use RequestQueue.work")
    return result


class _WorkerPool:
    """The handler tasks of one `work()` call, and the loop that feeds them."""

    def __init__(
        self,
        queue: AsyncJobSource,
        handler: AsyncHandler,
        concurrency: int,
        stop: asyncio.Event,
        timeout_seconds: float | None,
    ) -> None:
        self.queue = queue
        self.handler = handler
        self.concurrency = concurrency
        self.stop = stop
        self.timeout_seconds = timeout_seconds
        self.running: set[asyncio.Task[None]] = set()
        self.hanging: set[asyncio.Task[None]] = set()
        """Past their time-out and cancelled, but not ended."""
        self.settled: list[Settlement] = []
        self.changed = asyncio.Event()
        """A handler has ended, there may be work for a free slot, or it is time to stop."""
        self.interrupted = False

    async def run(self) -> None:
        """Take and handle jobs until stopped, then settle the rest. Raise `QueueError` if too many handlers hang."""
        stopped = asyncio.create_task(self.stop.wait())
        stopped.add_done_callback(lambda _: self.changed.set())
        idle: asyncio.Task[None] | None = None
        try:
            while not self.stop.is_set():
                can_continue = await self._settle_and_take(self.concurrency - len(self.running))
                if self.stop.is_set() or can_continue or self.settled:
                    continue
                if len(self.running) < self.concurrency and (idle is None or idle.done()):
                    idle = asyncio.create_task(self._wait_for_work())
                    idle.add_done_callback(self._on_work_available)
                await self.changed.wait()
                await asyncio.sleep(0)  # let finishing handlers free their slots first
        finally:
            stopped.cancel()
            if idle is not None:
                idle.cancel()
                await asyncio.gather(idle, return_exceptions=True)
            await self._finish()
        if len(self.hanging) >= self.concurrency + MAX_HANGING:
            raise too_many_hung_error(len(self.hanging))

    async def _wait_for_work(self) -> None:
        """Wait until the queue may have a job to take."""
        while not await self.queue.idle(STOP_CHECK_SECONDS):
            pass

    def _on_work_available(self, _: asyncio.Task[None]) -> None:
        """Wake the main loop if a slot is free."""
        if len(self.running) < self.concurrency:
            self.changed.set()

    async def _settle_and_take(self, free_slots: int) -> bool:
        """Report finished jobs and start handlers for new ones in one round trip. Return whether to repeat at once."""
        self.changed.clear()
        sending = self.settled[:MAX_BATCH]
        try:
            _, jobs, lost = await self.queue.step(sending, free_slots)
        except QueueUnavailable as error:
            # The settlements are kept and tried again: only Redis knows whether the leases are still ours.
            log.warning("queue unavailable, trying again: %s", error)
            await asyncio.sleep(UNAVAILABLE_RETRY_SECONDS)
            return True
        del self.settled[: len(sending)]
        if lost:
            log.warning("lease lost, result dropped: %s", ", ".join(lost))
        loop = asyncio.get_running_loop()
        for job in jobs:
            task = asyncio.create_task(self._handle(job))
            self.running.add(task)
            task.add_done_callback(self.running.discard)
            job.interrupt = partial(loop.call_soon_threadsafe, self._interrupt, task, job)
            if self.timeout_seconds is not None:
                self.queue.time_out(job, self.timeout_seconds)
        return bool(jobs) and len(self.running) < self.concurrency

    async def _handle(self, job: Job) -> None:
        """Run the handler on one job and queue its outcome. An exception fails that job only, except during
        shutdown.
        """
        try:
            outcome = completion(job, await _require_awaitable(self.handler(job)))
        except BaseException as error:
            if self.interrupted or is_shutdown_request(error):
                self.settled.append(self.queue.protocol.failure(job, "the worker was interrupted", True, 0.0))
                raise
            if job.timed_out:
                return
            outcome = log_failure(self.queue.protocol, job, error)
        finally:
            job.ends_at = math.inf
            job.interrupt = None
            self.changed.set()
        self.settled.append(outcome)

    def _interrupt(self, task: asyncio.Task[None], job: Job) -> None:
        """Cancel the task of a cancelled or timed-out job. After a timeout, free its slot even if the task hangs."""
        if task.done():
            return
        task.cancel()
        if job.timed_out:
            self.running.discard(task)
            self.hanging.add(task)
            task.add_done_callback(self.hanging.discard)
            self.changed.set()
            if len(self.hanging) >= self.concurrency + MAX_HANGING:
                self.stop.set()

    async def _finish(self) -> None:
        """Wait for the running handlers, or cancel them if the worker itself was cancelled, and settle their jobs."""
        self.interrupted = not self.stop.is_set()
        for task in self.running if self.interrupted else ():
            task.cancel()
        while self.running or self.settled:
            if self.settled:
                with contextlib.suppress(QueueUnavailable, LeaseLost):  # without Redis, the leases run out
                    await self.queue.settle(self.settled[:MAX_BATCH])
                del self.settled[:MAX_BATCH]
            if self.running:
                await asyncio.wait(self.running, return_when=asyncio.FIRST_COMPLETED)
