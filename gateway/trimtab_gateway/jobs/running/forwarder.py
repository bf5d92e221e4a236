"""Sends the jobs of one queue through the gateway, and stores their responses."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import NamedTuple

import aiohttp

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._outage_log import OutageLog
from trimtab.queue import Job
from trimtab.queue.lanes import Backlog, LaneState
from trimtab.queue.protocol import completion, failed_result, noted_retry, release
from trimtab_common.jobs.records import UnknownFormat
from trimtab_common.jobs.summary import public_id
from trimtab_gateway.jobs.errors import STORAGE_ERRORS, ApiError
from trimtab_gateway.jobs.formats import StoredRequest, StoredResponse
from trimtab_gateway.jobs.gateway import Gateway, ResultTooLarge
from trimtab_gateway.jobs.lanes import Lane, parse_lane, route_lane_of
from trimtab_gateway.jobs.loops import POLL_SECONDS
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.running.backlog import BacklogReader
from trimtab_gateway.jobs.running.history import Attempt, History
from trimtab_gateway.jobs.running.outage_notice import OutageNotice
from trimtab_gateway.jobs.running.outages import Outages, is_last_chance, needs_isolation
from trimtab_gateway.jobs.running.pauses import TRIAL_SECONDS, Pauses, backoff_seconds
from trimtab_gateway.jobs.running.rejections import Rejections
from trimtab_gateway.jobs.running.retries import Kind, Outcome, classify, with_error_text
from trimtab_gateway.jobs.running.route_lanes import RouteLanes
from trimtab_gateway.jobs.running.settler import Settler
from trimtab_gateway.jobs.running.window import Window
from trimtab_gateway.jobs.storage.bodies import BodyLost, ResultNeverFits
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.runtime.tasks import wait_for_event

MAX_JITTER = 1.6
"""Delays are stretched by up to this factor, so that a job that crashed a server does not return with its victims."""
ISOLATION_WAIT_SECONDS = 0.1
"""How long a job keeps its slot while it waits for its turn in isolation. It then returns to the queue."""

log = logging.getLogger("gateway")


class _Run(NamedTuple):
    """What came of sending a job at a monotonic time, and whether a server is known to have received it.

    `is_rejection` and `lacks_route` are those of its reply.
    """

    sent_at: float
    outcome: Outcome
    response: StoredResponse | None = None
    server: str = ""
    was_received: bool = False
    is_rejection: bool = False
    lacks_route: bool = False


class Forwarder:
    """Keeps as many jobs open as the servers can run. The rest stay in the queue, where they keep their order."""

    def __init__(
        self,
        policy: str,
        storage: Storage,
        gateway: Gateway,
        options: JobOptions,
        clock: Clock = SYSTEM_CLOCK,
        *,
        on_line_failure: Callable[[str, str], Awaitable[None]] | None = None,
    ) -> None:
        self._on_line_failure = on_line_failure
        self._clock = clock
        self._policy = policy
        self._queue = storage.jobs(policy)
        self._open_queue = storage.jobs
        self._bodies = storage.bodies
        self._gateway = gateway
        self._services = gateway.services
        self._options = options
        self._backlog = BacklogReader(policy, storage, clock)
        self._outages = Outages()
        self._rejections = Rejections()
        self._pauses = Pauses(options.outage_seconds)
        self._route_lanes = RouteLanes(self._queue.lanes, clock)
        self._notice = OutageNotice(policy, self._queue)
        self._settler = Settler(self._queue)
        self._window = Window(policy, self._services)
        self._random = Random(policy)  # noqa: S311 - trials and jitter
        self._tasks: dict[asyncio.Task[None], str] = {}
        self._attempt_log = OutageLog(log)
        self._failure_log = OutageLog(log)
        self._slot_freed = asyncio.Event()
        self._isolation = asyncio.Lock()

    async def take(self) -> bool:
        """Start as many jobs as there is room for, or wait briefly for room or a job. Always return True."""
        backlog = await self._backlog.read()
        obstacles = await self._find_obstacles(backlog)
        await self._report(backlog, obstacles)
        self._outages.record_backlog(backlog.unfinished)
        self._outages.record_health(self._services.capacity(self._policy).healthy_servers)
        now = self._clock.monotonic()
        lanes = {state.name: state for state in backlog.lanes if parse_lane(state.name) not in obstacles}
        by_lane = self._pauses.allowed_starts(set(map(parse_lane, lanes)), self._window.open_jobs, now)
        allowed = {name: by_lane[parse_lane(name)] for name in lanes}
        starts = self._window.plan_starts(backlog, allowed, now) if self._bodies.may_start_jobs else {}
        started = [await self._start(lanes[name], count) for name, count in starts.items()]
        if not any(started):
            await self._wait(backlog)
        return True

    @property
    def has_open_jobs(self) -> bool:
        """Whether a job has started, and is not stored yet."""
        return bool(self._tasks)

    @property
    def open_jobs(self) -> Mapping[asyncio.Task[None], str]:
        """The public id of each job that has started and is not stored yet, by its task."""
        is_standalone = self._options.is_standalone
        return {
            task: public_id(job_id, self._policy, is_standalone=is_standalone) for task, job_id in self._tasks.items()
        }

    async def wait_for_responses(self) -> None:
        """Wait until no job is at a server. Call it after the last `take`."""
        while self._window.open_jobs.total():
            await wait_for_event(self._slot_freed, None)

    async def _find_obstacles(self, backlog: Backlog) -> dict[Lane, str]:
        """Return the lanes whose service is missing, not ready, or paused in its own queue, each with that reason."""
        obstacles = {}
        services = {
            lane: self._services.find(self._policy, lane.model)
            for lane in (parse_lane(each.name) for each in backlog.lanes)
        }
        others = {policy for policies in services.values() for policy in policies if policy != self._policy}
        paused = {policy for policy in others if (await self._open_queue(policy).inspect()).paused}
        for lane, policies in services.items():
            if not policies:
                obstacles[lane] = self._services.explain_absence(self._policy)
            elif holding := paused.intersection(policies):
                obstacles[lane] = f"an operator has paused {min(holding)}"
            elif self._services.capacity(self._policy, [lane.model]).awaits_first_server:
                obstacles[lane] = "no server is ready"
        return obstacles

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

    async def _report(self, backlog: Backlog, obstacles: dict[Lane, str]) -> None:
        """Publish why lanes are paused, if that is due."""
        now = self._clock.monotonic()
        if not backlog.unfinished:
            self._outages.clear()
            self._pauses.clear()
            self._rejections.clear()
        if now < self._notice.due_at:
            return
        queued = {parse_lane(state.name) for state in backlog.lanes}
        self._pauses.forget_lanes_except({*queued, *self._window.open_jobs}, now)
        await self._notice.update(self._pauses.describe() | obstacles, now)

    async def _start(self, state: LaneState, count: int) -> bool:
        """Take jobs from a lane and send them. Return whether any were started or moved."""
        stored_in = parse_lane(state.name)
        if not await self._route_lanes.separate(stored_in, self._pauses.paused_lanes, count):
            return True
        rank = 0
        # Half of the trials are drawn from the whole lane, so that bad jobs at its head cannot hide the good ones.
        if self._pauses.record_start(stored_in, self._clock.monotonic()) and self._random.getrandbits(1):
            rank = self._random.randrange(state.queued)
        jobs = await self._queue.take_from(state.name, count, rank=rank)
        state.queued -= count if jobs else state.queued
        for job in jobs:
            lane = route_lane_of(stored_in, job.payload)
            self._window.open_jobs[lane] += 1
            task = asyncio.create_task(self._run(job, lane, stored_in))
            self._tasks[task] = job.id
            task.add_done_callback(self._tasks.pop)
        return bool(jobs)

    async def _run(self, job: Job, lane: Lane, stored_in: Lane) -> None:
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
        elif sent := sending.result():
            await self._conclude(job, lane, stored_in, *sent)
        else:
            await self._settler.settle(release(job, self._jitter(TRIAL_SECONDS)))

    def _jitter(self, seconds: float) -> float:
        """Stretch a delay at random."""
        return seconds * self._random.uniform(1, MAX_JITTER)

    async def _send_in_turn(self, job: Job, lane: Lane) -> tuple[_Run, History] | None:
        """Send a job, and return the run with the earlier ones. Return None if it has to wait."""
        try:
            history = await self._backlog.read_history(job)
        except STORAGE_ERRORS:  # `take` logs that
            return None
        capacity = self._services.capacity(self._policy, [lane.model])
        if history.strikes and capacity.servers and not capacity.healthy_servers:
            # It could crash a server that has just restarted, and that would not count.
            return _Run(self._clock.monotonic(), Outcome(Kind.NO_SERVER, "no server is ready")), history
        if not needs_isolation(history):
            return await self._send(job, lane, self._outages.server_to_avoid(lane.family, history)), history
        run = await self._send_isolated(job, lane, history)
        return (run, history) if run else None

    async def _send_isolated(self, job: Job, lane: Lane, history: History) -> _Run | None:
        """Send a job that may break its server, unless it could suffer from another such job."""
        is_risky = self._isolation.locked() or self._pauses.has_just_failed(lane, self._clock.monotonic())
        if is_risky and is_last_chance(history, job.attempt):
            return None
        try:
            async with asyncio.timeout(ISOLATION_WAIT_SECONDS):
                await self._isolation.acquire()
        except TimeoutError:
            return None
        try:
            return await self._send(job, lane, history.server)
        finally:
            self._isolation.release()

    async def _send(self, job: Job, lane: Lane, failed_on: str) -> _Run:
        """Send a job, and classify the reply."""
        capacity = self._services.capacity(self._policy, [lane.model])
        sent_at = self._clock.monotonic()
        try:
            request = await self._bodies.load(StoredRequest.unpack(job.payload))
            service = self._services.bound_service(self._policy, lane.model)
            reply = await self._gateway.send(self._policy, request, job.id, failed_on, service)
        except (ResultTooLarge, BodyLost) as error:
            return _Run(sent_at, Outcome(Kind.FINAL, str(error)))
        except (UnknownFormat, ApiError) as error:  # another gateway, or a later attempt, may be able to read it
            return _Run(sent_at, Outcome(Kind.BUSY, str(error)))
        except aiohttp.ClientResponseError:
            return _Run(sent_at, Outcome(Kind.FINAL, "the server's response headers are malformed or too large"))
        except aiohttp.ClientError, TimeoutError:
            return _Run(sent_at, Outcome(Kind.NO_SERVER, "the connection to Envoy failed"))
        presence = self._services.presence(self._policy, lane.model)
        outcome = classify(reply, capacity, presence, has_final_errors=self._options.has_final_errors)
        response = None if reply.was_reset or outcome.kind is Kind.TIMEOUT else reply.response
        was_received = reply.is_from_server or reply.was_reset
        return _Run(sent_at, outcome, response, reply.server, was_received, reply.is_rejection, reply.lacks_route)

    async def _conclude(self, job: Job, lane: Lane, stored_in: Lane, run: _Run, history: History) -> None:
        """Store a job's result, or return the job to the queue."""
        now = self._clock.monotonic()
        attempt = Attempt(job.id, lane, job.attempt, run.server, job.started_at, run.sent_at, now)
        if run.outcome.kind is Kind.SUCCESS:
            self._attempt_log.succeeded("jobs: attempts succeed again in %s", self._policy)
            self._failure_log.reset()
            self._outages.record_success(attempt)
            self._pauses.record_success(attempt)
            self._rejections.record_success(attempt)
            self._window.record_success(run.sent_at, now)
            await self._store(job, lane, run)
            with suppress(*STORAGE_ERRORS):  # `take` logs that
                await self._route_lanes.merge(stored_in)
        elif run.outcome.is_wait and not run.was_received:  # no route has a server, so none needs its own lane
            running = sum(count for each, count in self._window.open_jobs.items() if stored_in in (each, each.shared))
            self._pauses.record_failure(attempt._replace(lane=stored_in), run.outcome, is_fresh=True, running=running)
            await self._settler.settle(release(job, TRIAL_SECONDS))
        else:
            await self._conclude_failure(job, attempt, run, history)

    async def _conclude_failure(self, job: Job, attempt: Attempt, run: _Run, history: History) -> None:
        """Store a failed run, and end its job or have it retried."""
        lane = attempt.lane
        outcome = run.outcome
        is_final = outcome.kind is Kind.FINAL
        if self._is_wrong_route(attempt, run):
            self._pauses.resume(lane)
            # During a rollout, another server may have the route.
            has_peer = self._services.capacity(self._policy, [lane.model]).healthy_servers > 1
            is_final = bool(history.server) or not has_peer
            history = replace(history, server=run.server)
        elif not is_final:
            self._failure_log.start(asyncio.get_running_loop().time())
            verdict = self._outages.record_failure(attempt._replace(lane=lane.family), outcome.kind, history)
            self._pauses.record_failure(
                attempt, outcome, is_fresh=verdict.is_fresh, running=self._window.open_jobs[lane]
            )
            is_final = self._pauses.give_up_if_overdue(attempt, job.started_at - job.enqueued_at) or verdict.is_final
            if verdict.history.strikes > history.strikes and not is_final:
                log.debug("jobs: attempt %d of %s failed: %s", job.attempt, job.id, outcome.reason)
                self._attempt_log.failed("jobs: attempts fail in %s, and are retried: %s", self._policy, outcome.reason)
            history = replace(verdict.history, server=run.server)

        error = with_error_text(outcome.reason, run.response) if run.response else outcome.reason
        if lane.batch and self._on_line_failure:
            with suppress(*STORAGE_ERRORS):  # `take` logs that
                await self._on_line_failure(lane.batch, error)
        if is_final:
            self._failure_log.attempt_failed("jobs: %s has failed: %s", job.id, outcome.reason)
            await self._store(job, lane, run)
        else:
            delay_seconds = max(self._jitter(backoff_seconds(job.attempt)), outcome.retry_after_seconds)
            await self._settler.settle(noted_retry(job, error, history.pack(), delay_seconds))

    def _is_wrong_route(self, attempt: Attempt, run: _Run) -> bool:
        """Record a 404, 405 or 415, and return whether it comes from a server that works."""
        if run.outcome.kind is not Kind.ERROR or not run.is_rejection:
            return False
        return self._rejections.record_rejection(attempt) or run.lacks_route

    async def _store(self, job: Job, lane: Lane, run: _Run) -> None:
        """End a job, with its response if it has one."""
        if run.response is None:
            await self._settle_failure(job, run.outcome.reason, may_retry=False)
            return
        freed_bytes = StoredRequest.unpack(job.payload).size if run.outcome.kind is Kind.SUCCESS else 0
        try:
            with self._bodies.writing() as writer:
                result = await writer.pack(self._policy, job.id, run.response, freed_bytes=freed_bytes)
                if run.outcome.kind is Kind.SUCCESS or lane.batch:  # a batch keeps its own failed lines
                    job.lost = False  # the response is complete, even if an outage has expired the lease
                    await self._settler.settle(completion(job, result))
                else:
                    reason = with_error_text(run.outcome.reason, run.response)
                    await self._settler.settle(failed_result(job, reason, result))
        except ResultNeverFits as error:
            log.warning("jobs: %s has failed: %s", job.id, error)
            await self._settle_failure(job, str(error), may_retry=False)
        except (ApiError, *STORAGE_ERRORS) as error:
            log.warning("jobs: the result of %s was not stored, so it runs again: %s", job.id, error)
            await self._settler.settle(release(job))

    async def _settle_failure(self, job: Job, reason: str, *, may_retry: bool) -> None:
        """Report a failed attempt that counts."""
        await self._settler.settle(self._queue.protocol.failure(job, reason, may_retry, None))
