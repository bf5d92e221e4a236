"""Stores and loads the bodies of requests, results and uploads.

With the private Redis, a large body is a file, which is synced before Redis refers to it. With a shared Redis, every
body stays in Redis, where all gateways can read it.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
from collections.abc import AsyncIterable, AsyncIterator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from http import HTTPStatus
from typing import TypeVar

from aiohttp import web

from trimtab_gateway.jobs.errors import RETRY_AFTER_SECONDS, STORAGE_ERRORS, ApiError, unavailable
from trimtab_gateway.jobs.formats import BodyFile, StoredRequest, StoredResponse
from trimtab_gateway.jobs.storage.body_folder import CHUNK_BYTES, BodyFolder, Owner, can_name
from trimtab_gateway.jobs.storage.disk import Disk, Work
from trimtab_gateway.jobs.storage.sweeper import Database, Holder, Sweeper

MAX_INLINE_BYTES = 32 << 10
"""A larger body becomes a file. That saves Redis's memory and loading time, and costs two more syncs."""
MAX_UNWRITTEN_BYTES = 64 << 20
"""No job starts while results of this size wait for the disk, which bounds the memory if servers outpace it."""
IN_DOUBT_SECONDS = 30.0
"""How long files are kept after a call to Redis was interrupted, since Redis may still execute it."""
RETRY_SECONDS = 0.5
"""The interval at which a result that cannot be written is tried again."""
WARNING_SECONDS = 60.0
"""The interval of the warning that bodies cannot be written."""

Stored = TypeVar("Stored", StoredRequest, StoredResponse)

log = logging.getLogger("gateway")


class StorageFull(ApiError):
    """The disk has no room for a body."""

    def __init__(self) -> None:
        message = "The gateway's disk is nearly full. Delete results or files, or wait until they expire."
        super().__init__(HTTPStatus.TOO_MANY_REQUESTS, "queue_full", message, retry_after_seconds=RETRY_AFTER_SECONDS)


class BodyLost(ApiError):
    """A body's file was deleted or cut short."""

    def __init__(self) -> None:
        super().__init__(HTTPStatus.GONE, "body_lost", "The body's file in --state-dir is missing or incomplete.")


class Bodies:
    """The bodies of all queues.

    Attributes:
        has_files: whether large bodies are files.
        holders: the places outside the queues whose references keep a file.
        is_stopping: set it to have results no longer wait for room.
    """

    def __init__(self, database: Database, state_dir: str) -> None:
        self.has_files = bool(state_dir)
        self.holders: list[Holder] = []
        self.is_stopping = False
        self._database = database
        self._disk = Disk(database.redis, state_dir)
        self._folder = BodyFolder(state_dir)
        self._sweeper = Sweeper(database, self._folder, self.holders)
        self._unwritten_bytes = 0
        self._blocked_results: set[Owner] = set()
        self._has_refused = False
        self._warned_at = -math.inf

    async def open(self) -> None:
        """Find the files and measure the disk, before any work is accepted. May raise `ApiError` or `RedisError`."""
        if self.has_files:
            await self._disk.measure()
            try:
                await self._sweeper.identify_database()
            except OSError as error:
                raise _translate(error) from error

    # Room

    @property
    def may_start_jobs(self) -> bool:
        """Whether further results could be stored."""
        is_keeping_up = not self._blocked_results and self._unwritten_bytes < MAX_UNWRITTEN_BYTES
        return is_keeping_up and self._disk.has_room(Work.START)

    def check_room(self, size: int = 0, work: Work = Work.SUBMISSION) -> None:
        """Raise `StorageFull` unless this many bytes may be written. Waiting results get any room first."""
        if not self._disk.has_room(work, size) or (self._blocked_results and work is not Work.RESULT):
            self._has_refused = True
            self._warn("the disk is nearly full; delete results or files, or free space")
            raise StorageFull

    async def watch_disk(self) -> bool:
        """Measure the disk, and reclaim Redis's space if it is needed. Always return False."""
        await self._disk.measure()
        if self._has_refused or not self._disk.has_room(Work.SUBMISSION):
            self._has_refused = False
            await self._disk.compact()
        return False

    def _warn(self, cause: str) -> None:
        """Log why a body was not written, unless that was done recently."""
        now = asyncio.get_running_loop().time()
        if now - self._warned_at >= WARNING_SECONDS:
            self._warned_at = now
            log.warning("jobs: cannot store more in %s: %s", self._folder.path.parent, cause)

    # Writing

    @contextmanager
    def writing(self, work: Work = Work.SUBMISSION) -> Iterator[Writer]:
        """Yield a writer. Those of its files to which Redis does not refer after the block are deleted."""
        writer = Writer(self, self._sweeper, self._disk, work)
        is_in_doubt = False
        try:
            yield writer
        except (*STORAGE_ERRORS, asyncio.CancelledError):
            is_in_doubt = True
            raise
        finally:
            if is_in_doubt:
                asyncio.get_running_loop().call_later(IN_DOUBT_SECONDS, writer.close)
            else:
                writer.close()

    async def write_part(self, name: str, data: bytes, work: Work, *, offset: int = 0, is_last: bool = True) -> None:
        """Write to a pinned file. Raise `ApiError` if that fails."""
        self.check_room(len(data), work)
        try:
            with self._disk.reserve(len(data)):
                await self._folder.write(name, data, offset, is_last=is_last)
        except OSError as error:
            self._warn(str(error.strerror))
            raise _translate(error) from error

    async def write_result(self, owner: Owner, name: str, body: bytes) -> None:
        """Write a result as soon as that is possible, so that its job need not run again."""
        self._unwritten_bytes += len(body)
        try:
            while True:
                with suppress(ApiError):  # it has been logged
                    return await self.write_part(name, body, Work.RESULT)
                if self.is_stopping or await self._is_abandoned(owner):
                    raise StorageFull
                if not self._blocked_results:
                    message = (
                        "jobs: no job starts until the result of %s (%.1f MB) is written, or that job is cancelled"
                    )
                    log.warning(message, owner.id, len(body) / 1e6)
                self._blocked_results.add(owner)
                await asyncio.sleep(RETRY_SECONDS)
        finally:
            self._unwritten_bytes -= len(body)
            self._blocked_results.discard(owner)

    async def _is_abandoned(self, owner: Owner) -> bool:
        """Return whether a job has been cancelled, which is the way out if its result can never fit."""
        with suppress(*STORAGE_ERRORS):
            (status,) = await self._database.jobs(owner.policy).statuses([owner.id], result_bytes=0)
            return status is None or status.state == "cancelled"
        return False

    # Reading

    async def read_file(self, file: BodyFile, chunk_bytes: int = CHUNK_BYTES) -> AsyncIterator[bytes]:
        """Yield a file's content. Raise `BodyLost`, or another `ApiError` if the fault may pass."""
        if not self.has_files:
            raise BodyLost
        try:
            async for chunk in self._folder.read(file, chunk_bytes):
                yield chunk
        except FileNotFoundError as error:
            raise BodyLost from error
        except OSError as error:
            raise _translate(error) from error

    async def load(self, stored: Stored) -> Stored:
        """Return a request or a response with its body in memory. May raise as `read_file` does."""
        if stored.file is None:
            return stored
        chunks = [chunk async for chunk in self.read_file(stored.file, stored.size)]
        return replace(stored, body=b"".join(chunks), file=None)

    async def respond(
        self, request: web.Request, stored: StoredResponse, headers: Mapping[str, str]
    ) -> web.StreamResponse:
        """Answer a request with a stored status and body. May raise as `read_file` does, before anything is sent."""
        if stored.file is None:
            return web.Response(status=stored.status, headers=headers, body=stored.body)
        response = web.StreamResponse(status=stored.status, headers=headers)
        response.content_length = stored.size
        try:
            async for chunk in self.read_file(stored.file):
                await response.prepare(request)
                if request.method == "HEAD":
                    break
                await response.write(chunk)
        except ConnectionError:  # the client has left
            response.force_close()
        except ApiError as error:
            if not response.prepared:
                raise
            log.warning("jobs: a download was cut off: %s", error)
            response.force_close()
        return response

    # Deleting

    async def release(self, policy: str, ids: Iterable[str]) -> None:
        """Free the space of these deleted or cancelled jobs now, instead of within seconds."""
        if self.has_files:
            with suppress(OSError, *STORAGE_ERRORS):  # `collect_garbage` tries again, and reports it
                await self._sweeper.sweep(Owner(policy, job_id) for job_id in ids)
                await self._disk.measure()

    async def sweep(self) -> None:
        """Free the space of all that has been deleted now, instead of within seconds."""
        if self.has_files:
            with suppress(OSError, *STORAGE_ERRORS):  # as in `release`
                await self._sweeper.sweep_all()
                await self._disk.measure()

    async def collect_garbage(self) -> bool:
        """Take the sweeper's next step. Always return False."""
        try:
            await self._sweeper.step()
        except OSError as error:
            raise _translate(error) from error
        return False


class Writer:
    """Writes bodies, and keeps their files until it is closed."""

    def __init__(self, bodies: Bodies, sweeper: Sweeper, disk: Disk, work: Work) -> None:
        self._bodies = bodies
        self._sweeper = sweeper
        self._disk = disk
        self._work = work
        self._names: list[str] = []
        self._owners: list[Owner] = []

    async def pack(self, policy: str, job_id: str, stored: StoredRequest | StoredResponse) -> bytes:
        """Return a job's payload or result for its queue.

        Raises:
            ApiError: a request cannot be written. A response waits for room, until a shutdown or its cancellation.
        """
        if not self._bodies.has_files:
            return stored.pack()
        owner = Owner(policy, job_id)
        self._owners.append(owner)
        if len(stored.body) > MAX_INLINE_BYTES and can_name(owner):
            name = await self._pin(owner)
            if isinstance(stored, StoredResponse):
                await self._bodies.write_result(owner, name, stored.body)
            else:
                await self._bodies.write_part(name, stored.body, self._work)
            stored = replace(stored, body=b"", file=BodyFile(name, stored.size))
        elif isinstance(stored, StoredRequest):
            self._bodies.check_room(len(stored.body), self._work)
        packed = stored.pack()
        self._disk.count_record(len(packed))
        return packed

    async def write_file(self, key: str, chunks: AsyncIterable[bytes]) -> BodyFile:
        """Write an upload, which is kept for as long as a Redis key exists. May raise `ApiError`."""
        owner = Owner("", key)
        self._owners.append(owner)
        name = await self._pin(owner)
        size = 0
        async for chunk in chunks:
            await self._bodies.write_part(name, chunk, self._work, offset=size, is_last=False)
            size += len(chunk)
        await self._bodies.write_part(name, b"", Work.RESULT, offset=size)
        return BodyFile(name, size)

    async def _pin(self, owner: Owner) -> str:
        """Return the name for a new file."""
        name = await self._sweeper.pin_new_name(owner)
        self._names.append(name)
        return name

    def close(self) -> None:
        """Leave the files to the sweeper."""
        self._sweeper.unpin(self._names, self._owners)


def _translate(error: OSError) -> ApiError:
    """Build the error that a client gets for one of the file system."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageFull()
    return unavailable(f"The gateway cannot use its --state-dir: {error.strerror}.")
