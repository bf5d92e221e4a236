"""The worker loop for asyncio. Each round trip settles finished jobs and takes new ones for the free slots."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from inspect import isawaitable
from typing import Protocol

from trimtab._clock import Clock
from trimtab.errors import QueueUnavailable
from trimtab.queue.counters import Inspection
from trimtab.queue.job import Job
from trimtab.queue.protocol import MAX_BATCH, Settlement
from trimtab.queue.protocol import Protocol as QueueProtocol
from trimtab.queue.stop_signals import stopped_by_signals
from trimtab.queue.worker import (
    MAX_HANGING,
    STOP_CHECK_SECONDS,
    UNAVAILABLE_RETRY_SECONDS,
    Delivery,
    Outcomes,
    check_timeout,
    is_shutdown_request,
    too_many_hung_error,
)

type AsyncHandler = Callable[[Job], Awaitable[bytes | None]]


class AsyncJobSource(Protocol):
    """The part of `AsyncRequestQueue` that the worker loop uses."""

    protocol: QueueProtocol
    _clock: Clock

    async def step(self, settlements: Sequence[Settlement], take: int) -> tuple[float, list[Job], tuple[str, ...]]:
        """Settle jobs and lease up to `take` more. Return (seconds to idle, new jobs, ids of lost leases)."""

    async def settle(self, settlements: Sequence[Settlement]) -> list[Job]:
        """Report the outcomes of several jobs."""

    async def idle(self, seconds: float) -> bool:
        """Wait up to `seconds` for work, and return whether to poll for it now."""

    async def inspect(self) -> Inspection:
        """Return a snapshot of the queue's contents and counters."""

    def time_out(self, job: Job, seconds: float) -> None:
        """Fail the job's attempt unless it is settled within `seconds`."""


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
    request_stop = partial(asyncio.get_running_loop().call_soon_threadsafe, stop.set)
    with stopped_by_signals(request_stop, signals, shared=True):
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
        self.outcomes = Outcomes(queue.protocol, queue._clock)  # noqa: SLF001 - the loop is part of the queue
        self.delivery = Delivery(queue.protocol, self.outcomes.clock)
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
            if self.outcomes.claim_progress_check():
                self.outcomes.record_progress(await self.queue.inspect())
            _, jobs, lost = await self.queue.step(sending, free_slots)
        except QueueUnavailable as error:
            # The settlements are kept and tried again: only Redis knows whether the leases are still ours.
            self.delivery.record_failure(error)
            await asyncio.sleep(UNAVAILABLE_RETRY_SECONDS)
            return True
        del self.settled[: len(sending)]
        self.delivery.record_reply(lost)
        loop = asyncio.get_running_loop()
        for job in jobs:
            task = asyncio.create_task(self._handle(job))
            self.running.add(task)
            task.add_done_callback(self.running.discard)
            job.interrupt = partial(loop.call_soon_threadsafe, self._interrupt, task, job)
            if self.timeout_seconds is not None:
                job.on_timeout = self.outcomes.timed_out
                self.queue.time_out(job, self.timeout_seconds)
        return bool(jobs) and len(self.running) < self.concurrency

    async def _handle(self, job: Job) -> None:
        """Run the handler on one job and queue its outcome. An exception fails that job only, except during
        shutdown.
        """
        started_at = self.outcomes.clock.monotonic()
        try:
            outcome = self.outcomes.completed(job, await _require_awaitable(self.handler(job)))
        except BaseException as error:
            if self.interrupted or is_shutdown_request(error):
                self.settled.append(self.queue.protocol.failure(job, "the worker was interrupted", True, 0.0))
                raise
            if job.timed_out:
                return
            outcome = self.outcomes.failed(job, error, started_at)
        finally:
            job.ends_at = math.inf
            job.interrupt = None
            self.changed.set()
        self.settled.append(outcome)
        if outcome[0] == b"back":
            await self._back_off()

    async def _back_off(self) -> None:
        """Keep this task's slot empty until it is its turn, the outage ends or the worker stops."""
        try:
            while not self.stop.is_set() and (seconds := self.outcomes.claim_turn()):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await self.stop.wait()
        finally:
            self.changed.set()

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
        for task in self.running:
            task.add_done_callback(lambda _: self.changed.set())
            if self.interrupted:
                task.cancel()
        try:
            while self.running or self.settled:
                if not self.running:
                    self.delivery.start_grace_period()
                if not self.settled:
                    self.changed.clear()
                    await self.changed.wait()
                elif self.interrupted or self.delivery.is_last_attempt:
                    await self._settle_or_give_up()
                else:
                    await self._settle_and_take(0)
        finally:
            while self.settled:  # cancelled during the stop
                await self._settle_or_give_up()

    async def _settle_or_give_up(self) -> None:
        """Make the last attempt to report the oldest outcomes."""
        sending = self.settled[:MAX_BATCH]
        del self.settled[:MAX_BATCH]
        with self.delivery.last_attempt(sending):
            await self.queue.settle(sending)
