"""The queue's workers, with the default retries and their real circuit breaker."""

from dataclasses import dataclass, replace
from random import Random
from typing import cast

from lab.simulations.limit.ledger import Ledger
from lab.simulations.limit.request_queue import DEFAULT_SETTINGS, QueueModel
from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.servers import OK, Call, Pool, Request
from lab.simulations.limit.timeline import Timeline
from trimtab.queue import Job
from trimtab.queue.outage import OutageBackoff
from trimtab.queue.worker import PAUSE_CHECK_SECONDS

PROCESSES = 2
MIN_HANDLERS = 100
"""Of each process. Together they can fill the default ceiling of an adaptive limit."""
BACKLOG_JOBS = 1000
"""A producer keeps an endless backlog at this length."""


@dataclass(slots=True)
class _Process:
    """A worker, with the numbers of its handlers that are free, and that pause in an outage."""

    breaker: OutageBackoff
    free: int
    paused: int = 0


class Workers:
    """Take jobs up to `limit`, and send each to a server. BullMQ's retry alike, but have no circuit breaker.

    Attributes:
        has_reached_limit: set whenever a job fills the limit.
    """

    def __init__(self, scene: LimitScene, timeline: Timeline, pool: Pool, ledger: Ledger) -> None:
        self.limit = scene.configured_limit
        self.has_reached_limit = False
        self.queue = QueueModel(timeline, self.dispatch)
        self._scene = scene
        self._timeline = timeline
        self._pool = pool
        self._ledger = ledger
        self._rng = Random(f"workers {scene.seed}")
        settings = replace(DEFAULT_SETTINGS, outage_seconds=0.0) if scene.client == "bullmq" else DEFAULT_SETTINGS
        most_servers = scene.max_replicas or scene.servers + scene.added_servers
        handlers = max(MIN_HANDLERS, 2 * max(scene.per_instance, scene.slots) * most_servers, scene.max_limit)
        self._processes = [_Process(OutageBackoff(settings), handlers) for _ in range(PROCESSES)]
        self._callers: dict[Call, _Process] = {}

    def submit(self, job: Request) -> None:
        """Enqueue a job."""
        self.queue.enqueue(job)
        self.dispatch()

    def dispatch(self, settling: _Process | None = None) -> None:
        """Start jobs while there is room. A process that settles one takes the next in the same call to Redis."""
        queue = self.queue
        now = self._timeline.now
        while not self._scene.rps and queue.waiting < BACKLOG_JOBS:
            queue.enqueue(self._ledger.create(now))
        while queue.waiting and queue.in_flight < self.limit:
            process = settling if settling and settling.free else max(self._processes, key=lambda each: each.free)
            if not process.free:
                return
            process.free -= 1
            call = Call(queue.take(), now, self._settle)
            self._callers[call] = process
            self.has_reached_limit |= queue.in_flight >= self.limit
            self._pool.pick(self._pool.ready).accept(call)
            if self._scene.timeout_seconds:
                self._timeline.call_later(self._scene.timeout_seconds, self._settle, call)

    def _settle(self, call: Call) -> None:
        """Handle a response or a timeout, whichever comes first."""
        process = self._callers.pop(call, None)
        if process is None:
            return
        job = call.request
        process.free += 1
        if call.status == OK:
            process.breaker.record_success(cast("Job", job), self._timeline.now)
            self.queue.complete(job)
            self._ledger.complete(job, self._timeline.now)
        elif call.was_refused or not call.status:
            self._ledger.failed_attempts += not self._scene.is_down_at(call.sent_at)
            self._retry(call, process)
        else:
            self.queue.fail(job, None)
            self._ledger.lose(job)
        self.dispatch(process)

    def _retry(self, call: Call, process: _Process) -> None:
        job = call.request
        now = self._timeline.now
        breaker = process.breaker
        if breaker.claim_progress_check(now):
            breaker.record_completions(self._ledger.completed, now)
        error = RuntimeError() if call.was_refused else TimeoutError()
        verb, _, delay_ms = breaker.record_failure((b"retry", cast("Job", job), b"0:"), now - call.sent_at, now, error)
        if verb == b"back":
            self.queue.release(job, int(delay_ms) / 1000)
            self._pause(process)
            return
        # `Settings.backoff` would draw its jitter from the unseeded global generator.
        backoff_seconds = DEFAULT_SETTINGS.backoff_seconds * 2 ** (job.attempt - 1) * self._rng.uniform(0.5, 1.5)
        if self.queue.fail(job, backoff_seconds):
            self._ledger.lose(job)

    def _pause(self, process: _Process) -> None:
        """Keep a handler idle until the circuit breaker gives it a turn."""
        if not process.breaker.claim_turn(self._timeline.now):
            return
        process.free -= 1
        process.paused += 1
        if process.paused == 1:
            self._timeline.call_later(PAUSE_CHECK_SECONDS, self._resume, process)

    def _resume(self, process: _Process) -> None:
        while process.paused and not process.breaker.claim_turn(self._timeline.now):
            process.paused -= 1
            process.free += 1
        if process.paused:
            self._timeline.call_later(PAUSE_CHECK_SECONDS, self._resume, process)
        self.dispatch(process)
