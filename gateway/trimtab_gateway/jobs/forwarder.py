"""Sends the jobs of one queue through the gateway, and stores their responses."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from http import HTTPStatus

import aiohttp

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.errors import LeaseLost, QueueUnavailable
from trimtab.queue import AsyncRequestQueue, Job
from trimtab.queue.protocol import MAX_BATCH
from trimtab_gateway.jobs.formats import StoredRequest, UnknownFormat
from trimtab_gateway.jobs.gateway import Capacity, Gateway, ResultTooLarge
from trimtab_gateway.jobs.loops import POLL_SECONDS
from trimtab_gateway.jobs.retries import Failure, Retries, classify
from trimtab_gateway.tasks import wait_for_event

FAILURES_BEFORE_BACKOFF = 3
"""Consecutive failures that count as an outage. With fewer, one bad job would slow the others."""
BACKOFF_SECONDS = 0.5
"""The pause between jobs during an outage. A longer one delays the recovery."""
SUSPECT_ATTEMPT = 3
"""From this attempt on, jobs run one at a time, so that one that crashes a server takes no other with it."""
PREFETCH_SHARE = 0.5
"""The part of the last second's completions that waits in the gateway, to hide the round trip to Redis."""

log = logging.getLogger("gateway")

Settle = Callable[[], Awaitable[object]]


class Forwarder:
    """Keeps as many jobs open as the servers can run. The rest stay in the queue, where they keep their order."""

    def __init__(self, policy: str, queue: AsyncRequestQueue, gateway: Gateway, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._policy = policy
        self._queue = queue
        self._gateway = gateway
        self._retries = Retries()
        self._tasks: set[asyncio.Task[None]] = set()
        self._open_jobs = 0
        self._failures_in_a_row = 0
        self._completed_at: deque[float] = deque()
        self._slot_freed = asyncio.Event()
        self._suspect_lock = asyncio.Lock()

    @property
    def _capacity(self) -> Capacity:
        """The servers behind this queue."""
        return self._gateway.queues.get(self._policy, Capacity())

    async def take(self) -> bool:
        """Start as many jobs as there is room for, or wait briefly for room or a job. Always return True."""
        count = min(self._window() - self._open_jobs, MAX_BATCH)
        if self._failures_in_a_row >= FAILURES_BEFORE_BACKOFF:
            await asyncio.sleep(BACKOFF_SECONDS)
            count = min(count, 1)
        if count <= 0:
            await wait_for_event(self._slot_freed, POLL_SECONDS)
            return True
        for job in await self._queue.take(count, wait_seconds=POLL_SECONDS):
            self._open_jobs += 1
            task = asyncio.create_task(self._run(job))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return True

    async def finish(self) -> None:
        """Wait until the jobs that have started are stored."""
        await asyncio.gather(*self._tasks)

    def _window(self) -> int:
        """Return how many jobs should be open."""
        while self._completed_at and self._completed_at[0] < self._clock.monotonic() - 1:
            self._completed_at.popleft()
        slots = self._capacity.job_slots
        return slots + min(slots, int(PREFETCH_SHARE * len(self._completed_at)))

    async def _run(self, job: Job) -> None:
        """Run one attempt, and report it. Its slot is free for the next job while the result is stored."""
        attempt = asyncio.create_task(self._attempt(job))
        job.interrupt = partial(asyncio.get_running_loop().call_soon_threadsafe, attempt.cancel)
        await asyncio.wait([attempt])
        job.interrupt = None
        self._open_jobs -= 1
        self._slot_freed.set()
        if attempt.cancelled():
            await self._settle(job, partial(self._queue.release, [job]))
        elif error := attempt.exception():
            log.error("jobs: cannot send %s", job.id, exc_info=error)
            await self._settle(job, partial(self._queue.fail, job, f"the gateway could not send it: {error}"))
        else:
            await self._settle(job, attempt.result())

    async def _attempt(self, job: Job) -> Settle:
        """Send a job, and return the call that reports its outcome to the queue."""
        async with self._suspect_lock if job.attempt >= SUSPECT_ATTEMPT else nullcontext():
            capacity = self._capacity
            try:
                reply = await self._gateway.send(self._policy, StoredRequest.unpack(job.payload))
            except ResultTooLarge as error:
                return partial(self._queue.fail, job, str(error), retry=False)
            except UnknownFormat as error:  # another gateway may be able to read it
                return self._retry(job, Failure.REFUSED, capacity, str(error))
            except aiohttp.ClientPayloadError:
                return self._retry(job, Failure.CRASHED, capacity, "the server's response was cut off")
            except (aiohttp.ClientError, TimeoutError):
                return self._retry(job, Failure.REFUSED, capacity, "the connection to Envoy failed")
        if failure := classify(reply, capacity):
            source = "the server" if reply.is_from_server else "the gateway"
            reason = f"{source} answered {reply.response.status}"
            if reply.was_reset:
                reason = "the server closed the connection, and may have crashed"
            elif reply.response.status == HTTPStatus.TOO_MANY_REQUESTS and not reply.is_from_server:
                reason = "all slots are in use"
            return self._retry(job, failure, capacity, reason)
        if self._failures_in_a_row >= FAILURES_BEFORE_BACKOFF:
            log.info("jobs of %s are running again", self._policy)
        self._failures_in_a_row = 0
        self._retries.forget(job.id)
        self._completed_at.append(self._clock.monotonic())
        return partial(self._queue.complete, job, reply.response.pack())

    def _retry(self, job: Job, failure: Failure, capacity: Capacity, reason: str) -> Settle:
        """Count a failure, and return the call that puts the job back into the queue."""
        self._failures_in_a_row += 1
        if self._failures_in_a_row == FAILURES_BEFORE_BACKOFF:
            log.warning("jobs of %s stay queued until a server can run them: %s", self._policy, reason)
        uses_attempt, delay_seconds = self._retries.record(job.id, failure, capacity, self._clock.monotonic())
        if not uses_attempt:
            return partial(self._queue.release, [job], after_seconds=delay_seconds)
        log.warning("jobs: attempt %d of %s failed: %s", job.attempt, job.id, reason)
        return partial(self._queue.fail, job, reason, after_seconds=delay_seconds)

    async def _settle(self, job: Job, settle: Settle) -> None:
        """Report an outcome, for as long as Redis is unavailable."""
        while True:
            try:
                await settle()
            except QueueUnavailable:  # `take` logs that
                await asyncio.sleep(BACKOFF_SECONDS)
                continue
            except LeaseLost:
                log.warning("jobs: the lease of %s expired, so it runs again", job.id)
            return
