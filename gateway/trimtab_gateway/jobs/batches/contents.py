"""The content of uploaded files and of output files."""

import json
import logging
from collections import defaultdict
from collections.abc import AsyncIterable, AsyncIterator, Iterable, Iterator
from http import HTTPStatus

from trimtab.queue.protocol import MAX_BATCH
from trimtab_common.jobs.records import BATCH_PREFIX, Record, output_file_ids
from trimtab_gateway.jobs.batches.lines import LineSplitter
from trimtab_gateway.jobs.batches.output import CHUNK_BYTES, BodyEncoder, RawLine, error_entry, split_chunks
from trimtab_gateway.jobs.batches.store import BatchStore
from trimtab_gateway.jobs.errors import ApiError, not_found
from trimtab_gateway.jobs.formats import BodyFile
from trimtab_gateway.jobs.storage.bodies import BodyLost, Writer
from trimtab_gateway.jobs.storage.store import Storage

UPLOAD_SECONDS = 300
"""How long the chunks of an interrupted upload stay."""

log = logging.getLogger("gateway")


class InputDeleted(Exception):
    """A batch's input file has been deleted or has expired."""


class Contents:
    """Writes, reads and deletes contents, without holding a whole one in memory."""

    def __init__(self, store: BatchStore, storage: Storage) -> None:
        self._store = store
        self._storage = storage
        self._redis = storage.redis
        self._key = storage.key
        self.bodies = storage.bodies
        self.bodies.holders.append(self._find_raw_lines)

    async def write(self, writer: Writer, file: Record, chunks: AsyncIterable[bytes]) -> None:
        """Store an upload, and note its place in its record."""
        if self.bodies.has_files:
            file["content"] = await writer.write_file(self._key("file", file["id"]), chunks)
            return
        key = self._key("chunks", file["id"])
        async for chunk in chunks:
            writer.claim_room(len(chunk))
            await self._redis.pipeline().rpush(key, chunk).expire(key, UPLOAD_SECONDS).execute()

    async def read(self, file: Record) -> AsyncIterator[bytes]:
        """Yield a file's content, in chunks that are not empty. Raise `ApiError` if it is deleted meanwhile."""
        lost: list[RawLine] = []
        if "content" in file:
            chunks = self.bodies.read_file(BodyFile(*file["content"]), CHUNK_BYTES)
        else:
            chunks = self._read_from_redis(file["id"], lost)
        size = 0
        async for chunk in chunks:
            if chunk:
                size += len(chunk)
                yield chunk
        if lost and await self._redis.exists(self._key("results", file["id"])):
            log.warning("jobs: %d responses of %s are missing, so their lines are errors", len(lost), file["id"])
            for chunk in _format_lost(lost, file["bytes"] - size):
                yield chunk
        elif size != file["bytes"]:
            raise not_found("file")

    async def _read_from_redis(self, file_id: str, lost: list[RawLine]) -> AsyncIterator[bytes]:
        """Yield a file's chunks, and then format its raw lines. Add those whose body is missing to `lost`."""
        index = 0
        while chunk := await self._redis.lindex(self._key("chunks", file_id), index):
            yield chunk
            index += 1
        results = self._key("results", file_id)
        for number in sorted(await self._redis.hkeys(results), key=int):
            if (data := await self._redis.hget(results, number)) is None:
                return
            line = RawLine.unpack(data)
            parts = self._format(line)
            try:
                yield await anext(parts)
            except BodyLost:
                lost.append(line)
            async for chunk in parts:
                yield chunk

    async def _format(self, line: RawLine) -> AsyncIterator[bytes]:
        """Yield an output line in parts. If its body is missing, raise `BodyLost` before the first."""
        encoder = BodyEncoder(line.encoding)
        if line.file:
            chunks = self.bodies.read_file(line.file)
            yield line.prefix.encode() + encoder.encode(await anext(chunks))
            async for chunk in chunks:
                yield encoder.encode(chunk)
        else:
            yield line.prefix.encode()
        for chunk in split_chunks(line.body):
            yield encoder.encode(chunk)
        yield encoder.finish() + line.suffix.encode()

    async def read_lines(self, batch: Record) -> AsyncIterator[list[tuple[int, str]]]:
        """Yield the numbered lines of a batch's input file, in groups. May raise `InputDeleted`."""
        file = await self._store.read("file", batch["input_file_id"])
        if file is None:
            raise InputDeleted
        splitter = LineSplitter()
        try:
            async for chunk in self.read(file):
                lines = splitter.split(chunk)
                for start in range(0, len(lines), MAX_BATCH):
                    yield lines[start : start + MAX_BATCH]
        except ApiError as error:
            if error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.GONE):
                raise InputDeleted from error
            raise
        if lines := splitter.split(b""):
            yield lines

    async def delete(self, file: Record) -> None:
        """Delete a file, and free its room at once."""
        await self._store.delete_file(file, self._store.keep_seconds)
        await self.bodies.sweep()

    async def _find_raw_lines(self, job_ids: Iterable[str]) -> list[bytes | None]:
        """Return what the output files hold of these jobs, so that the files of their results are kept."""
        numbers_by_batch = defaultdict(list)
        for job_id in job_ids:
            if job_id.startswith(BATCH_PREFIX):
                batch_id, _, number = job_id.rpartition(".")
                numbers_by_batch[batch_id].append(number)
        values = []
        for batch_id, numbers in numbers_by_batch.items():
            for file_id in output_file_ids(batch_id):
                values += await self._redis.hmget(self._key("results", file_id), numbers)
        return values


def _format_lost(lines: list[RawLine], size: int) -> Iterator[bytes]:
    """Yield an error for each line. Spaces pad them to this total size, since the file's length has been announced."""
    errors = []
    for line in lines:
        head = json.loads(line.prefix.rpartition(',"response":{')[0] + "}")
        errors.append(error_entry(head["id"], head["custom_id"], "result_lost", "The stored response is missing.").data)
    spaces, extra_spaces = divmod(size - sum(map(len, errors)), len(errors))
    for number, error in enumerate(errors):
        yield error.rstrip() + b" " * (spaces + (number < extra_spaces)) + b"\n"
