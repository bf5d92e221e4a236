"""Keep a queue full, send its jobs to a fleet, and record the attempts and the limits."""

import asyncio
import time
from dataclasses import dataclass, field
from functools import partial
from random import Random

from aiohttp import ClientSession

from bench.real_models.backlog.scene import BACKLOG, MAX_LIMIT, SERVICE_SECONDS
from bench.real_models.ranking.control_plane import NAMESPACE
from bench.real_models.ranking.runs import REQUEST_TIMEOUT_SECONDS
from bench.real_models.ranking.scenes import QUERY_BYTES
from lab.process import LabError
from trimtab.queue import AsyncRequestQueue, Job
from trimtab_gateway.commands.compare.player import Request, open_session, send_request
from trimtab_gateway.commands.compare.workloads import write_text

WAITING_JOBS = 500
"""More than any limit can start between two refills."""


@dataclass(frozen=True)
class Attempt:
    ended_at_seconds: float
    latency_seconds: float
    """At the server, without the wait in Redis."""
    failure: str = ""


@dataclass
class BacklogRun:
    """One contender's run. Its attempts include those that were still in flight at the end."""

    contender: str
    seed: int
    seconds: int
    workload: str = BACKLOG
    attempts: list[Attempt] = field(default_factory=list)
    limits: list[int] = field(default_factory=list)
    """The limit in force at the start of each second."""
    dead_letters: int = 0

    def list_latencies(self, start_seconds: float) -> list[float]:
        """Return the latency of each success from this time until the end."""
        ended = (attempt for attempt in self.attempts if start_seconds <= attempt.ended_at_seconds < self.seconds)
        return [attempt.latency_seconds for attempt in ended if not attempt.failure]

    def throughput_rps(self, start_seconds: float) -> float:
        return len(self.list_latencies(start_seconds)) / (self.seconds - start_seconds)

    def count_failures(self) -> int:
        return sum(bool(attempt.failure) for attempt in self.attempts)


class Worker:
    """A queue worker that sends each job to the server with the fewest requests in flight."""

    def __init__(self, run: BacklogRun, urls: list[str], fixed_limit: int | None = None) -> None:
        self._run = run
        self._in_flight = dict.fromkeys(urls, 0)
        self._fixed_limit = fixed_limit
        self._texts = Random(run.seed)
        self._started = 0.0

    async def play(self, redis_url: str) -> BacklogRun:
        """Work for the length of the run, and then finish the jobs in flight."""
        queue = AsyncRequestQueue(f"{NAMESPACE}/{self._run.contender}", redis_url)
        async with queue, open_session(timeout_seconds=REQUEST_TIMEOUT_SECONDS) as session:
            if self._fixed_limit is not None:
                await queue.set_limit(self._fixed_limit)
            self._started = time.monotonic()
            stop = asyncio.Event()
            work = queue.work(partial(self._handle, session), concurrency=MAX_LIMIT, stop=stop, signals=False)
            await asyncio.gather(work, self._refill(queue, stop))
            self._run.dead_letters = (await queue.inspect()).dead
        return self._run

    def _elapsed_seconds(self) -> float:
        return time.monotonic() - self._started

    async def _refill(self, queue: AsyncRequestQueue, stop: asyncio.Event) -> None:
        for second in range(self._run.seconds):
            inspection = await queue.inspect()
            self._run.limits.append(inspection.limit)
            await queue.enqueue_many(self._draw_job() for _ in range(WAITING_JOBS - inspection.waiting))
            await asyncio.sleep(second + 1 - self._elapsed_seconds())
        stop.set()

    def _draw_job(self) -> bytes:
        return write_text(self._texts, self._texts.randint(*QUERY_BYTES)).encode()

    async def _handle(self, session: ClientSession, job: Job) -> None:
        url = min(self._in_flight, key=self._in_flight.__getitem__)
        request = Request(f"/embed?mean_seconds={SERVICE_SECONDS}", {"inputs": [job.payload.decode()]})
        self._in_flight[url] += 1
        try:
            result = await send_request(session, url, request)
        finally:
            self._in_flight[url] -= 1
        self._run.attempts.append(Attempt(self._elapsed_seconds(), result.latency_seconds, result.failure))
        if result.failure:
            raise LabError(result.failure)  # the queue counts it, and retries the job
