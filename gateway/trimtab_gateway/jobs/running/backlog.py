"""One queue's lanes, as its forwarder sees them."""

from contextlib import suppress
from math import inf

from trimtab._clock import Clock
from trimtab.queue import Job
from trimtab.queue.lanes import Backlog
from trimtab_common.jobs.records import UnknownFormat
from trimtab_gateway.jobs.errors import ApiError
from trimtab_gateway.jobs.formats import StoredRequest
from trimtab_gateway.jobs.lanes import Lane
from trimtab_gateway.jobs.running.history import History
from trimtab_gateway.jobs.running.turns import find_interleaved
from trimtab_gateway.jobs.storage.store import Storage

MAX_AGE_SECONDS = 0.05
"""How long a reading is used. Longer saves round trips for short jobs, and notices a new lane later."""
SEARCH_SECONDS = 1.0
SEARCHED_JOBS = 100
"""So many more jobs are checked for a lane at that interval. More finds a stray one sooner, and blocks Redis longer."""


class BacklogReader:
    """Reads the lanes. It also gives one to each job that was requeued, or that a 0.6.0 gateway has stored."""

    def __init__(self, policy: str, storage: Storage, clock: Clock) -> None:
        self._queue = storage.jobs(policy)
        self._redis = storage.client(policy)
        self._bodies = storage.bodies
        self._lane_of = storage.lane_of
        self._clock = clock
        self._backlog = Backlog()
        self._read_at = -inf
        self._search_at = -inf
        self._searched_rank = 0

    async def read(self) -> Backlog:
        """Return a recent reading, from which the caller subtracts the jobs that it takes."""
        now = self._clock.monotonic()
        is_recent = now - self._read_at < MAX_AGE_SECONDS and not find_interleaved(self._backlog.lanes)
        if is_recent and any(lane.queued > 0 for lane in self._backlog.lanes):
            return self._backlog
        backlog = await self._queue.lanes.read()
        if backlog.unfinished and (now >= self._search_at or not backlog.lanes):
            self._search_at = now + SEARCH_SECONDS
            if await self._assign_lanes():
                self._search_at = now
                backlog = await self._queue.lanes.read()
        self._backlog = backlog
        self._read_at = self._clock.monotonic()
        return backlog

    async def read_history(self, job: Job) -> History:
        """Return the failures of a job that has just been taken."""
        note = await self._redis.hget(self._queue.protocol.keys.notes, job.id) if job.attempt > 1 else None
        return History.unpack(note.partition(b"\n")[0]) if note else History(since=job.started_at)

    async def _assign_lanes(self) -> bool:
        """Search the next part of the backlog for jobs without a lane, and return whether there were any."""
        ids = await self._queue.lanes.find_unassigned(self._searched_rank, SEARCHED_JOBS)
        self._searched_rank += SEARCHED_JOBS
        if ids:
            await self._queue.lanes.assign({job_id: await self._find_lane(job_id) for job_id in ids})
        return bool(ids)

    async def _find_lane(self, job_id: str) -> str:
        """Return the name of a stored job's lane. Payloads are read singly, because they may be large."""
        payload = await self._redis.hget(self._queue.protocol.keys.requests, job_id)
        batch_id = job_id.rpartition(".")[0] if job_id.startswith("batch_") else ""
        with suppress(UnknownFormat, ApiError):  # the job's attempt reports that
            return self._lane_of(await self._bodies.load(StoredRequest.unpack(payload or b"")), batch_id)
        return Lane(batch="unreadable").name
