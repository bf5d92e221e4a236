"""Decides whether the storage has room: the disk of the private Redis, or the memory of a shared one.

The private Redis exits if it cannot append to its file, and then nothing can be deleted. So work stops while the disk
still has room for deletions, and for the copy of its data that Redis writes to shrink that file.

A shared Redis refuses rankings, limits and traffic reports at `maxmemory`. So work stops before that, too.
"""

import asyncio
import logging
import math
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from redis import RedisError, ResponseError

from trimtab._outage_log import OutageLog
from trimtab_gateway.jobs.storage.body_store import Database

MARGIN_SHARE = 0.03
MAX_MARGIN_BYTES = 64 << 20
"""A margin is that share of the storage, on a disk up to this size. A larger one absorbs more of others' writes."""
RESERVED_MEMORY_SHARE = 0.08
"""The part of a shared Redis that jobs leave to its other clients, in addition to the margins."""
MAX_GROWTH_BYTES = 1 << 20
"""Results may add this much to a Redis that is too full for starts. It must exceed the noise in a reading."""
RECORD_BYTES = 1024
"""What Redis appends for a job besides its body. It is an estimate, which the next reading corrects."""
REWRITE_SECONDS = 5.0
"""The least time between two rewrites of Redis's file on a full disk. Each costs a fork and a copy of the data."""
PURGE_SECONDS = 1800.0
"""The interval of the rewrites that clear deleted data from that file. Even a slow one then ends within an hour."""
FIRST_PURGE_SECONDS = 60.0
"""The first comes early, so that restarts cannot keep postponing it, but not while the gateway is starting."""
OPERATORS_REMEDY = "delete results or files (`trimtab queue --files` lists the files), or add space"

log = logging.getLogger("gateway")


class Work(IntEnum):
    """How many margins each kind of work leaves free. Earlier stages stop first, so that a backlog can drain."""

    RESULT = 1
    START = 2
    LINE = 3
    SUBMISSION = 4


@dataclass(frozen=True, slots=True)
class Usage:
    """How full the storage is. A value is None if it is unknown, or does not apply.

    Attributes:
        data_bytes: the part of Redis's memory that a rewrite copies to the disk.
    """

    memory_bytes: int | None = None
    max_memory_bytes: int | None = None
    disk_free_bytes: int | None = None
    disk_bytes: int | None = None
    data_bytes: int = 0

    @property
    def shared_memory_bytes(self) -> int:
        """The `maxmemory` of a shared Redis; 0 if it has none, or if the disk is the limit."""
        return (self.max_memory_bytes or 0) if self.disk_bytes is None else 0

    @property
    def margin_bytes(self) -> float:
        """The space between the limits of two kinds of work."""
        if self.disk_bytes is None:
            return MARGIN_SHARE * self.shared_memory_bytes
        return min(MARGIN_SHARE * self.disk_bytes, MAX_MARGIN_BYTES)

    def room_bytes(self, work: Work) -> float:
        """Return how much a kind of work may still write."""
        free_bytes = math.inf
        if self.disk_free_bytes is not None:
            free_bytes = self.disk_free_bytes - self.data_bytes
        elif self.shared_memory_bytes:
            free_bytes = (1 - RESERVED_MEMORY_SHARE) * self.shared_memory_bytes - (self.memory_bytes or 0)
        return free_bytes - work * self.margin_bytes

    @property
    def full_reason(self) -> str:
        """Why submissions are refused; empty if they are not."""
        if self.max_memory_bytes and (self.memory_bytes or 0) >= self.max_memory_bytes:
            return "Redis is at its maxmemory"
        if self.room_bytes(Work.SUBMISSION) >= 0:
            return ""
        return "Redis is near its maxmemory" if self.shared_memory_bytes else "the disk of --state-dir is nearly full"


async def read_usage(database: Database, state_dir: str) -> Usage:
    """Measure Redis, or the fullest node of a cluster, and the disk if Redis is private. May raise `RedisError`."""
    home, *others = database.list_nodes()
    usages = [await _read_node(home, state_dir)]
    # A node that is down must not stop the queues on the others. Its own queues report it.
    readings = await asyncio.gather(*(_read_node(redis, state_dir) for redis in others), return_exceptions=True)
    usages += [reading for reading in readings if isinstance(reading, Usage)]
    return min(usages, key=lambda usage: usage.room_bytes(Work.SUBMISSION))


async def _read_node(redis: Any, state_dir: str) -> Usage:
    """Measure one Redis server."""
    memory = {}
    with suppress(ResponseError):  # this user may not ask
        memory = await redis.info("memory")
    disk_bytes = free_bytes = None
    if state_dir:
        with suppress(OSError):  # the next write reports it
            disk_bytes, _, free_bytes = await asyncio.to_thread(shutil.disk_usage, state_dir)
    used_bytes = memory.get("used_memory")
    if used_bytes:  # the buffers for replicas and the append-only file do not count towards maxmemory
        used_bytes -= memory.get("mem_not_counted_for_evict", 0)
    overhead_bytes = memory.get("used_memory_startup", 0) + memory.get("mem_clients_normal", 0)
    data_bytes = max((used_bytes or 0) - overhead_bytes, 0)
    return Usage(used_bytes, memory.get("maxmemory") or None, free_bytes, disk_bytes, data_bytes)


class Room:
    """The room in the storage: the last reading, less what has been written since."""

    def __init__(self, database: Database, state_dir: str) -> None:
        self._database = database
        self._state_dir = state_dir
        self.shortage = f"the disk of {state_dir} is nearly full" if state_dir else "Redis is near its maxmemory"
        self._usage = Usage()
        self._drain_ceiling_bytes = math.inf
        self._unmeasured_bytes = 0
        self._writing_bytes = 0
        self._measuring = asyncio.Lock()
        self._outage_log = OutageLog(log)
        self._rewritten_at = -math.inf
        self._rewritten_data_bytes = 0
        self._purge_at: float | None = None

    def has_room(self, work: Work, size: int = 0) -> bool:
        """Return whether a kind of work may write this many bytes."""
        return self._usage.room_bytes(work) >= self._unmeasured_bytes + self._writing_bytes + size

    @property
    def may_start_jobs(self) -> bool:
        """Whether there is room for results. A Redis that is full of requests drains while it does not grow."""
        is_draining = self._usage.shared_memory_bytes > 0 and self._usage.data_bytes <= self._drain_ceiling_bytes
        return is_draining or self.has_room(Work.START)

    @property
    def max_result_bytes(self) -> float:
        """The size of a result that would just fit into an empty shared Redis."""
        usage = self._usage
        return usage.room_bytes(Work.RESULT) + (usage.memory_bytes or 0) if usage.shared_memory_bytes else math.inf

    def record_growth(self) -> None:
        """Note a result that is larger than the request which it replaces."""
        ceiling_bytes = self._usage.data_bytes + min(MAX_GROWTH_BYTES, self._usage.margin_bytes)
        self._drain_ceiling_bytes = min(self._drain_ceiling_bytes, ceiling_bytes)

    def count_record(self, size: int) -> None:
        """Count a value for Redis, which on a disk needs room in its file and in the next copy."""
        copies = 2 if self._state_dir else 1
        self._unmeasured_bytes += copies * size + RECORD_BYTES

    @contextmanager
    def reserve(self, size: int) -> Iterator[None]:
        """Count the bytes that the block writes."""
        self._writing_bytes += size
        try:
            yield
        finally:
            self._writing_bytes -= size
            self._unmeasured_bytes += size

    async def measure(self) -> None:
        """Take a reading, and log a change. May raise `RedisError`."""
        async with self._measuring:
            counted_bytes = self._unmeasured_bytes
            try:
                self._usage = await read_usage(self._database, self._state_dir)
            except RedisError:
                if not self._state_dir:  # a shared Redis that is down must not be reported as full
                    self._usage = Usage()
                raise
            self._unmeasured_bytes -= counted_bytes
        stopped = next((work for work in (Work.START, Work.SUBMISSION) if self._usage.room_bytes(work) < 0), None)
        if stopped:
            effect = "new jobs are refused" + (" and queued jobs wait" if stopped is Work.START else "")
            self._outage_log.failed("jobs: %s, so %s; %s", self.shortage, effect, OPERATORS_REMEDY)
        else:
            self._outage_log.succeeded("jobs: the storage has room again")
        if stopped is not Work.START:
            self._drain_ceiling_bytes = math.inf

    async def compact(self) -> None:
        """Have Redis rewrite its file if that frees space, since a deletion only appends. May raise `RedisError`."""
        now = asyncio.get_running_loop().time()
        usage = self._usage
        if now - self._rewritten_at < REWRITE_SECONDS or not self._has_room_for_copy:
            return
        file = await self._database.redis.info("persistence")
        appended_bytes = file.get("aof_current_size", 0) - file.get("aof_base_size", 0)
        deleted_bytes = max(self._rewritten_data_bytes, file.get("aof_base_size", 0)) - usage.data_bytes
        if appended_bytes > 0 and max(appended_bytes, deleted_bytes) > usage.margin_bytes / 2:
            self._rewritten_at = now
            self._rewritten_data_bytes = usage.data_bytes
            with suppress(ResponseError):  # one is in progress
                await self._database.redis.bgrewriteaof()

    async def purge(self) -> None:
        """Have the private Redis rewrite its file regularly, to clear deleted prompts. May raise `RedisError`."""
        now = asyncio.get_running_loop().time()
        if self._purge_at is None:
            self._purge_at = now + FIRST_PURGE_SECONDS
        if now < self._purge_at or not self._has_room_for_copy:
            return
        with suppress(ResponseError):  # one is in progress, and may have missed a deletion, so the next call repeats
            await self._database.redis.bgrewriteaof()
            self._purge_at = now + PURGE_SECONDS

    @property
    def _has_room_for_copy(self) -> bool:
        """Whether Redis is private, and its disk can hold a rewritten file."""
        return (self._usage.disk_free_bytes or 0) > self._usage.data_bytes
