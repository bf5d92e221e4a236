"""Decides whether the disk of the private Redis has room.

Redis exits if it cannot append to its file, and then nothing can be deleted. So work stops while the disk still has
room for deletions, and for the copy of its data that Redis writes to shrink that file.
"""

from __future__ import annotations

import asyncio
import logging
import math
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from redis import ResponseError

MARGIN_SHARE = 0.03
MAX_MARGIN_BYTES = 64 << 20
"""A margin is that share of the disk, up to this size. A larger one absorbs more of other programs' writes."""
RECORD_BYTES = 1024
"""What Redis appends for a job besides its body. It is an estimate, which the next reading corrects."""
REWRITE_SECONDS = 5.0
"""The least time between two rewrites of Redis's file on a full disk. Each costs a fork and a copy of the data."""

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
    def margin_bytes(self) -> float:
        """The disk space between the limits of two kinds of work."""
        return min(MARGIN_SHARE * (self.disk_bytes or 0), MAX_MARGIN_BYTES)

    def room_bytes(self, work: Work) -> float:
        """Return how much a kind of work may still write to the disk."""
        if self.disk_free_bytes is None:
            return math.inf
        return self.disk_free_bytes - self.data_bytes - work * self.margin_bytes

    @property
    def full_reason(self) -> str:
        """Why submissions are refused; empty if they are not."""
        if self.room_bytes(Work.SUBMISSION) < 0:
            return "the disk of --state-dir is nearly full"
        if self.max_memory_bytes and (self.memory_bytes or 0) >= self.max_memory_bytes:
            return "Redis is at its maxmemory"
        return ""


async def read_usage(redis: Any, state_dir: str) -> Usage:
    """Measure Redis, and the disk if Redis is private. May raise `RedisError`."""
    memory = {}
    with suppress(ResponseError):  # this user may not ask
        memory = await redis.info("memory")
    disk_bytes = free_bytes = None
    if state_dir:
        with suppress(OSError):  # the next write reports it
            disk_bytes, _, free_bytes = await asyncio.to_thread(shutil.disk_usage, state_dir)
    used_bytes = memory.get("used_memory")
    overhead_bytes = memory.get("used_memory_startup", 0) + memory.get("mem_clients_normal", 0)
    data_bytes = max((used_bytes or 0) - overhead_bytes, 0)
    return Usage(used_bytes, memory.get("maxmemory") or None, free_bytes, disk_bytes, data_bytes)


class Disk:
    """The room on the disk: the last reading, less what has been written since."""

    def __init__(self, redis: Any, state_dir: str) -> None:
        self._redis = redis
        self._state_dir = state_dir
        self._usage = Usage()
        self._unmeasured_bytes = 0
        self._writing_bytes = 0
        self._measuring = asyncio.Lock()
        self._stopped_work: Work | None = None
        self._rewritten_at = -math.inf
        self._rewritten_data_bytes = 0

    def has_room(self, work: Work, size: int = 0) -> bool:
        """Return whether a kind of work may write this many bytes."""
        return self._usage.room_bytes(work) >= self._unmeasured_bytes + self._writing_bytes + size

    def count_record(self, size: int) -> None:
        """Count a value for Redis, which needs room in its file and in the next copy."""
        self._unmeasured_bytes += 2 * size + RECORD_BYTES

    @contextmanager
    def reserve(self, size: int) -> Iterator[None]:
        """Count the bytes that the block writes to a file."""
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
            self._usage = await read_usage(self._redis, self._state_dir)
            self._unmeasured_bytes -= counted_bytes
        stopped = next((work for work in (Work.START, Work.SUBMISSION) if self._usage.room_bytes(work) < 0), None)
        if stopped and stopped != self._stopped_work:
            effect = "new jobs are refused" + (" and queued jobs wait" if stopped is Work.START else "")
            log.warning(
                "jobs: the disk of %s is nearly full (%.1f MB free), so %s; delete results or files, or free space",
                *(self._state_dir, (self._usage.disk_free_bytes or 0) / 1e6, effect),
            )
        elif self._stopped_work and not stopped:
            log.info("jobs: the disk of %s has room again", self._state_dir)
        self._stopped_work = stopped

    async def compact(self) -> None:
        """Have Redis rewrite its file if that frees space, since a deletion only appends. May raise `RedisError`."""
        now = asyncio.get_running_loop().time()
        usage = self._usage
        if now - self._rewritten_at < REWRITE_SECONDS or (usage.disk_free_bytes or 0) <= usage.data_bytes:
            return
        file = await self._redis.info("persistence")
        appended_bytes = file.get("aof_current_size", 0) - file.get("aof_base_size", 0)
        deleted_bytes = max(self._rewritten_data_bytes, file.get("aof_base_size", 0)) - usage.data_bytes
        if appended_bytes > 0 and max(appended_bytes, deleted_bytes) > usage.margin_bytes / 2:
            self._rewritten_at = now
            self._rewritten_data_bytes = usage.data_bytes
            with suppress(ResponseError):  # one is in progress
                await self._redis.bgrewriteaof()
