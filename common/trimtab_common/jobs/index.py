"""One queue's jobs by state, tenant and batch. `entries.lua` describes the keys.

The queue is the source of truth. The index is written after it, and can be rebuilt from it, so a crash between the two
or a gateway that knows no index loses nothing.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib.resources import files
from typing import Any, NamedTuple

from trimtab.contract import JOBS_QUEUE, Keys
from trimtab.queue import AsyncRequestQueue, Request, Status
from trimtab.queue.protocol import MAX_BATCH
from trimtab_common.jobs.summary import ENDED_STATES, STATES, STATUS_BYTES, JobSummary, summarize

TIME_DIGITS = 16
"""A cursor is a job's time of submission in microseconds, followed by its id."""
MAX_ERROR_CHARACTERS = 500
"""The part of an error that a list shows. More would let an outage's failures take more of Redis's memory."""


class Row(NamedTuple):
    """An indexed job."""

    cursor: str
    owner: str
    summary: JobSummary

    @property
    def queue_id(self) -> str:
        """The job's id in its queue."""
        return self.cursor[TIME_DIGITS:]


class Progress(NamedTuple):
    """How many of a queue's arrivals the index has seen, and the keys of the hashes that hold its results."""

    arrivals: int
    seen: int
    result_hashes: list[bytes]


def read_script(name: str) -> bytes:
    """Return the complete text of `read.lua` or `write.lua`."""
    folder = files(__package__)
    return (folder / "entries.lua").read_bytes() + (folder / f"{name}.lua").read_bytes()


def count_ended(redis: Any, policy: str) -> dict[str, int]:
    """Do what `JobIndex.count_ended` does, with a synchronous client."""
    prefix = Keys(policy).queue(JOBS_QUEUE).prefix
    return {state: redis.zcard(f"{prefix}:index:{state}:all") for state in ENDED_STATES}


def in_groups(ids: Iterable[str]) -> Iterator[list[str]]:
    """Yield the distinct ids, in groups that fit one call of a script."""
    distinct = list(dict.fromkeys(ids))
    for start in range(0, len(distinct), MAX_BATCH):
        yield distinct[start : start + MAX_BATCH]


class JobIndex:
    """Reads and updates the index. All of it works while Redis is full."""

    def __init__(self, queue: AsyncRequestQueue, redis: Any) -> None:
        self.queue = queue
        self._redis = redis
        self._prefix = queue.protocol.keys.prefix
        self._read_script = redis.register_script(read_script("read"))
        self._write_script = redis.register_script(read_script("write"))

    async def _read(self, *arguments: str | int) -> Any:
        """Run a verb of `read.lua`."""
        return await self._read_script([self._prefix], arguments)

    async def _write(self, *arguments: str | float) -> Any:
        """Run a verb of `write.lua`."""
        return await self._write_script([self._prefix], arguments)

    async def enqueue(self, requests: Sequence[Request], owner: str) -> None:
        """Enqueue and index up to 500 jobs, and have the queue record their ends. It can be repeated."""
        ids = await self.queue.enqueue_many(requests)
        await self._write("add", owner, *ids)

    async def refresh(self, ids: Iterable[str], owners: Mapping[str, str] | None = None) -> None:
        """Update or remove these jobs' entries, according to the queue. Those in `owners` are added if missing."""
        for group in in_groups(ids):
            statuses = await self.queue.statuses(group, result_bytes=STATUS_BYTES)
            await self.record(dict(zip(group, statuses, strict=True)), owners)

    async def record(self, statuses: Mapping[str, Status | None], owners: Mapping[str, str] | None = None) -> None:
        """Do the same as `refresh`, for up to 500 statuses that were just read. A line's entry outlives its job."""
        arguments: list[str] = []
        for job_id, status in statuses.items():
            origin = ""
            if status is not None and owners and job_id in owners:
                origin = f"{(status.enqueued_at or status.finished_at or 0) * 1e6:.0f} {owners[job_id]}"
            arguments += (job_id, origin, *_encode_outcome(status))
        await self._write("record", self.queue.settings.result_ttl_seconds, *arguments)

    async def charge(self, size: int) -> None:
        """Count bytes of a batch's output towards the queue's pause on a full Redis. A negative size returns them."""
        await self._redis.eval(files(__package__).joinpath("charge.lua").read_bytes(), 1, self._prefix, size)

    async def forget_batch(self, batch_id: str) -> None:
        """Remove the entries of a batch's ended lines."""
        for state in ENDED_STATES:
            while await self._write("forget", batch_id, state, MAX_BATCH) == MAX_BATCH:
                pass

    async def read_cursors(self, scope: str, states: Sequence[str], before: str, count: int) -> list[str]:
        """Return the newest cursors before a given one, of the jobs that may be in one of these states."""
        cursors = {each.decode() for each in await self._read("cursors", scope, before, count, *states)}
        return sorted((cursor for cursor in cursors if cursor < before), reverse=True)[:count]

    async def read_rows(self, ids: Iterable[str]) -> list[Row]:
        """Return the present state of those of these jobs that are indexed and still exist, in no order."""
        rows = []
        for group in in_groups(ids):
            unknown = []
            for cursor, owner, summary in await self._read("rows", *group):
                if summary:
                    fields = json.loads(summary)[: len(JobSummary._fields)]
                    rows.append(Row(cursor.decode(), owner.decode(), JobSummary(*fields)))
                else:
                    unknown.append((cursor.decode(), owner.decode()))
            unknown_ids = [cursor[TIME_DIGITS:] for cursor, _ in unknown]
            statuses = await self.queue.statuses(unknown_ids, result_bytes=STATUS_BYTES)
            rows += [Row(*each, summarize(status)) for each, status in zip(unknown, statuses, strict=True) if status]
        return rows

    async def read_last_failed(self, count: int) -> list[Row]:
        """Return up to `count` of the jobs that have failed last, in no order."""
        ids = await self._redis.zrevrange(f"{self._prefix}:index:last_failed", 0, count - 1)
        return [row for row in await self.read_rows(each.decode() for each in ids) if row.summary.status == "failed"]

    async def find(self, token: str, owners: Iterable[str] | None) -> dict[str, str]:
        """Return the owner of each job with this token, by its id. Naming the likely owners saves looking at all."""
        return {job_id.decode(): owner.decode() for job_id, owner in await self._read("find", token, *(owners or ()))}

    async def list_owners(self) -> list[str]:
        """Return the tenants that have ever had a job in this queue."""
        return [each.decode() for each in await self._redis.smembers(f"{self._prefix}:index:owners")]

    async def find_batch_owner(self, batch_id: str) -> str | None:
        """Return the owner of a batch's lines, or None if this queue has none."""
        owner: bytes | None = await self._read("batch_owner", batch_id, *STATES)
        return None if owner is None else owner.decode()

    async def count_ended(self) -> dict[str, int]:
        """Return how many jobs are kept in each final state."""
        return dict(zip(ENDED_STATES, await self._read("counts", "all", *ENDED_STATES), strict=True))

    async def count_for_tenant(self, tenant: str, states: Sequence[str]) -> dict[str, int]:
        """Return how many of a tenant's jobs are indexed in each of these states."""
        return dict(zip(states, await self._read("counts", f"tenant={tenant}", *states), strict=True))

    async def count_outcomes(self) -> dict[str, int]:
        """Return how often a job has ever reached each final state. The queue counts a failed line as completed."""
        counts = await self._redis.hmget(f"{self._prefix}:index:progress", ENDED_STATES)
        return {state: int(count or 0) for state, count in zip(ENDED_STATES, counts, strict=True)}

    async def find_stale(self, ids: Iterable[str], *, suspects_restarts: bool = False) -> list[str]:
        """Return those of these jobs whose entry is missing or outdated, or would be after an unseen restart."""
        flag = int(suspects_restarts)
        return [each.decode() for group in in_groups(ids) for each in await self._read("stale", flag, *group)]

    async def scan(self, position: int, count: int) -> tuple[int, list[str]]:
        """Return the next position of a scan of the index, which is 0 at its end, and about `count` ids."""
        position, entries = await self._redis.hscan(f"{self._prefix}:index:entries", position, count=count)
        return position, [each.decode() for each in entries]

    async def read_progress(self) -> Progress:
        """Return how far the index is behind the queue."""
        return Progress(*await self._read("progress"))

    async def mark_caught_up(self, progress: Progress) -> None:
        """Note that all jobs which the queue had at that reading are indexed."""
        await self._write("caught_up", progress.arrivals)


def _encode_outcome(status: Status | None) -> tuple[str, str]:
    """Return an ended job's state and summary, or two empty strings for any other."""
    if status is None or status.state not in ENDED_STATES:
        return "", ""
    summary = summarize(status)
    if summary.error:
        summary = summary._replace(error=summary.error[:MAX_ERROR_CHARACTERS])
    return summary.status, json.dumps(summary, separators=(",", ":"))
