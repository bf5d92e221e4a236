"""Sends the jobs of one queue through the gateway, and stores their responses."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random
from typing import NamedTuple

import aiohttp

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.queue import Job
from trimtab.queue.lanes import Backlog, LaneState
from trimtab.queue.protocol import completion, failed_result, release
from trimtab_gateway.jobs.errors import STORAGE_ERRORS, ApiError
from trimtab_gateway.jobs.formats import StoredRequest, StoredResponse, UnknownFormat
from trimtab_gateway.jobs.gateway import Gateway, ResultTooLarge
from trimtab_gateway.jobs.lanes import Lane, parse_lane
from trimtab_gateway.jobs.loops import POLL_SECONDS
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.running.backlog import BacklogReader
from trimtab_gateway.jobs.running.outage_notice import OutageNotice
from trimtab_gateway.jobs.running.outages import Action, Attempt, Outages
from trimtab_gateway.jobs.running.retries import Kind, Outcome, classify, with_error_text
from trimtab_gateway.jobs.running.settler import Settler
from trimtab_gateway.jobs.running.window import Window
from trimtab_gateway.jobs.storage.bodies import BodyLost
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.runtime.tasks import wait_for_event

MODEL_HAS_GONE = "no listed server has the model; list one, or cancel the jobs"

log = logging.getLogger("gateway")


class _Run(NamedTuple):
    """What came of sending a job at a monotonic time."""

    sent_at: float
    outcome: Outcome
    response: StoredResponse | None = None
    server: str = ""


class Forwarder:
    """Keeps as many jobs open as the servers can run. The rest stay in the queue, where they keep their order."""

    def __init__(
        self, policy: str, storage: Storage, gateway: Gateway, options: JobOptions, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self._clock = clock
        self._policy = policy
        self._queue = storage.jobs(policy)
        self._bodies = storage.bodies
        self._gateway = gateway
        self._services = gateway.services
        self._options = options
        self._backlog = BacklogReader(policy, storage, clock)
        self._outages = Outages(options.outage_seconds)
        self._notice = OutageNotice(policy, self._queue)
        self._settler = Settler(self._queue)
        self._window = Window(policy, self._services)
        self._random = Random(policy)  # noqa: S311 - chooses trials
        self._tasks: set[asyncio.Task[None]] = set()
        self._slot_freed = asyncio.Event()
        self._isolation = asyncio.Lock()

    async def take(self) -> bool:
        """Start as many jobs as there is room for, or wait briefly for room or a job. Always return True."""
        backlog = await self._backlog.read()
        await self._report(backlog)
        now = self._clock.monotonic()
        lanes = {state.name: state for state in backlog.lanes if self._has_service(parse_lane(state.name))}
        allowed = {name: self._outages.allowed_starts(parse_lane(name), now) for name in lanes}
        starts = self._window.plan_starts(backlog, allowed, now) if self._bodies.may_start_jobs else {}
        started = [await self._start(lanes[name], count) for name, count in starts.items()]
        if not any(started):
            await self._wait(backlog)
        return True

    async def finish(self) -> None:
        """Wait until the jobs that have started are stored."""
        await asyncio.gather(*self._tasks)

    def _has_service(self, lane: Lane) -> bool:
        """Return whether a lane's jobs have anywhere to go."""
        return bool(self._services.find(self._policy, lane.model))

    async def _wait(self, backlog: Backlog) -> None:
        """Wait for a slot or a job. Any call to take jobs also requeues those whose delay or lease has ended."""
        if backlog.lanes:
            waited_from = self._clock.monotonic()
            await wait_for_event(self._slot_freed, POLL_SECONDS)
            if self._clock.monotonic() - waited_from > POLL_SECONDS / 2:
                await self._queue.step([], 0)
            return
        await self._queue.take_from("")  # no lane has this name; the reply says how long the queue may idle
        while not await self._queue.idle(POLL_SECONDS) and self._clock.monotonic() < self._notice.due_at:
            pass

    async def _report(self, backlog: Backlog) -> None:
        """Publish why lanes are paused, if that is due."""
        now = self._clock.monotonic()
        if not backlog.unfinished:
            self._outages.lanes.clear()
        if now < self._notice.due_at:
            return
        queued = {parse_lane(state.name) for state in backlog.lanes}
        self._outages.forget_lanes_except({*queued, *self._window.open_jobs}, now)
        reasons = {lane: MODEL_HAS_GONE for lane in queued if not self._has_service(lane)}
        await self._notice.update(self._outages.describe() | reasons, now)

    async def _start(self, state: LaneState, count: int) -> bool:
        """Take jobs from a lane and send them. Return whether there were any."""
        lane = parse_lane(state.name)
        rank = 0
        # Half of the trials are drawn from the whole lane, so that bad jobs at its head cannot hide the good ones.
        if self._outages.record_start(lane, self._clock.monotonic()) and self._random.getrandbits(1):
            rank = self._random.randrange(state.queued)
        jobs = await self._queue.take_from(state.name, count, rank=rank)
        state.queued -= count
        for job in jobs:
            self._window.open_jobs[lane] += 1
            task = asyncio.create_task(self._run(job, lane))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return bool(jobs)

    async def _run(self, job: Job, lane: Lane) -> None:
        """Run one attempt, and report it. Its slot is free for the next job while the result is stored."""
        sending = asyncio.create_task(self._send_in_turn(job, lane))
        job.interrupt = partial(asyncio.get_running_loop().call_soon_threadsafe, sending.cancel)
        await asyncio.wait([sending])
        job.interrupt = None
        self._window.open_jobs -= Counter([lane])
        self._slot_freed.set()
        if sending.cancelled():
            await self._settler.settle(release(job))
        elif error := sending.exception():
            log.error("jobs: cannot send %s", job.id, exc_info=error)
            await self._settle_failure(job, f"the gateway could not send it: {error}", may_retry=True)
        else:
            await self._conclude(job, lane, sending.result())

    async def _send_in_turn(self, job: Job, lane: Lane) -> _Run:
        """Send a job, after any other that may crash a server if this one may, too."""
        if self._outages.may_crash_server(job.id, job.attempt):
            async with self._isolation:
                if self._outages.may_crash_server(job.id, job.attempt):  # unless the wait has cleared it
                    return await self._send(job, lane)
        return await self._send(job, lane)

    async def _send(self, job: Job, lane: Lane) -> _Run:
        """Send a job, and classify the reply."""
        capacity = self._services.capacity(self._policy, [lane.model])
        sent_at = self._clock.monotonic()
        try:
            request = await self._bodies.load(StoredRequest.unpack(job.payload))
            reply = await self._gateway.send(self._policy, request, job.id, self._outages.last_server(job.id))
        except (ResultTooLarge, BodyLost) as error:
            return _Run(sent_at, Outcome(Kind.FINAL, str(error)))
        except (UnknownFormat, ApiError) as error:  # another gateway, or a later attempt, may be able to read it
            return _Run(sent_at, Outcome(Kind.BUSY, str(error)))
        except aiohttp.ClientResponseError:
            return _Run(sent_at, Outcome(Kind.FINAL, "the server's response headers are malformed or too large"))
        except (aiohttp.ClientError, TimeoutError):
            return _Run(sent_at, Outcome(Kind.NO_SERVER, "the connection to Envoy failed"))
        if not reply.response.is_success:  # the verdict depends on the other jobs
            with suppress(*STORAGE_ERRORS):  # `take` logs that
                await self._backlog.read()
        presence = self._services.presence(self._policy, lane.model)
        outcome = classify(reply, capacity, presence, has_final_errors=self._options.has_final_errors)
        return _Run(sent_at, outcome, None if outcome.kind is Kind.NO_ANSWER else reply.response, reply.server)

    async def _conclude(self, job: Job, lane: Lane, run: _Run) -> None:
        """Store a job's result, or return the job to the queue."""
        now = self._clock.monotonic()
        enqueued_at = run.sent_at - (job.started_at - job.enqueued_at)
        attempt = Attempt(job.id, lane, job.attempt, run.server, enqueued_at, run.sent_at, now)
        if run.outcome.kind is Kind.SUCCESS:
            self._outages.record_success(attempt)
            self._window.record_success(run.sent_at, now)
            await self._store(job, lane, run)
            return
        unfinished = self._backlog.count_unfinished(lane.model)
        verdict = self._outages.record_failure(
            attempt, run.outcome, unfinished=unfinished, running=self._window.open_jobs[lane]
        )
        if verdict.action is Action.RELEASE:
            await self._settler.settle(release(job, verdict.delay_seconds))
        elif verdict.action is Action.RETRY:
            log.warning("jobs: attempt %d of %s failed: %s", job.attempt, job.id, run.outcome.reason)
            await self._settle_failure(job, run.outcome.reason, may_retry=True, delay_seconds=verdict.delay_seconds)
        else:
            log.warning("jobs: %s has failed: %s", job.id, run.outcome.reason)
            await self._store(job, lane, run)

    async def _store(self, job: Job, lane: Lane, run: _Run) -> None:
        """End a job, with its response if it has one."""
        if run.response is None:
            await self._settle_failure(job, run.outcome.reason, may_retry=False)
            return
        try:
            with self._bodies.writing() as writer:
                result = await writer.pack(self._policy, job.id, run.response)
                if run.outcome.kind is Kind.SUCCESS or lane.batch:  # a batch keeps its own failed lines
                    await self._settler.settle(completion(job, result))
                else:
                    reason = with_error_text(run.outcome.reason, run.response)
                    await self._settler.settle(failed_result(job, reason, result))
        except (ApiError, *STORAGE_ERRORS) as error:
            log.warning("jobs: the result of %s was not stored, so it runs again: %s", job.id, error)
            await self._settler.settle(release(job))

    async def _settle_failure(
        self, job: Job, reason: str, *, may_retry: bool, delay_seconds: float | None = None
    ) -> None:
        """Report a failed attempt that counts."""
        await self._settler.settle(self._queue.protocol.failure(job, reason, may_retry, delay_seconds))
