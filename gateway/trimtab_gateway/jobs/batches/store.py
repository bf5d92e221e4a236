"""Files and batches in Redis. Each is a hash with its version and owner, and a file's content is a list of chunks."""

from __future__ import annotations

import json
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Literal

from trimtab._clock import SYSTEM_CLOCK
from trimtab_gateway.jobs.errors import not_found
from trimtab_gateway.jobs.formats import VERSION, UnknownFormat, to_json
from trimtab_gateway.jobs.storage import Storage

FILE_PREFIX = "file-"
BATCH_PREFIX = "batch_"
UPLOAD_SECONDS = 300
"""How long the chunks of an interrupted upload stay."""
LOCK_SECONDS = 5
"""A batch waits this long for a gateway that died while working on it. The lock only prevents duplicate work."""
OUTPUTS = {"completed": "output", "failed": "error"}
"""The file for each outcome of a line."""

Kind = Literal["file", "batch"]
Record = dict[str, Any]
"""A hash. `status` is text, and all other values are JSON."""


def new_id(prefix: str) -> str:
    """Return an id that cannot be guessed, and that sorts by its time of creation."""
    return f"{prefix}{int(SYSTEM_CLOCK.time() * 1e6):014x}{secrets.token_hex(12)}"


def output_file_id(batch_id: str, outcome: str) -> str:
    """Return the id of a batch's file for the lines with this outcome."""
    return f"{FILE_PREFIX}{batch_id.removeprefix(BATCH_PREFIX)}{OUTPUTS[outcome]}"


def _encode(record: Record) -> dict[str, bytes | str]:
    """Return the fields of a hash."""
    return {name: value if name == "status" else to_json(value) for name, value in record.items()}


def _decode(fields: dict[bytes, bytes]) -> Record:
    """Parse a hash. May raise `UnknownFormat`."""
    if fields.get(b"version") != b"%d" % VERSION:
        raise UnknownFormat("a later release stored it; upgrade this gateway")
    return {name.decode(): value.decode() if name == b"status" else json.loads(value) for name, value in fields.items()}


class BatchStore:
    """Reads and writes files and batches."""

    def __init__(self, storage: Storage, keep_seconds: float) -> None:
        self._redis = storage.redis
        self._key = storage.key
        self._keep_seconds = int(keep_seconds)
        self._script = self._redis.register_script(Path(__file__).with_name("update.lua").read_bytes())
        self._active = storage.key("active_batches")

    async def read(self, kind: Kind, object_id: str) -> Record | None:
        """Return a file or a batch, or None if there is none."""
        fields = await self._redis.hgetall(self._key(kind, object_id)) if object_id.isascii() else None
        return _decode(fields) if fields else None

    async def get(self, kind: Kind, object_id: str, owner: str) -> Record:
        """Return an owner's file or batch. Raise `ApiError` if there is none."""
        record = await self.read(kind, object_id)
        if record is None or record["owner"] != owner:
            raise not_found(kind)
        return record

    async def scan(self, kind: Kind, owner: str, after: str, *, is_ascending: bool) -> AsyncIterator[Record]:
        """Yield an owner's files or batches that come after an id. Those that have expired leave the index."""
        index = self._key(f"{kind}_index", owner)
        while True:
            if is_ascending:
                ids = await self._redis.zrangebylex(index, f"({after}" if after else "-", "+", 0, 100)
            else:
                ids = await self._redis.zrevrangebylex(index, f"({after}" if after else "+", "-", 0, 100)
            if not ids:
                return
            for object_id in map(bytes.decode, ids):
                if record := await self.read(kind, object_id):
                    yield record
                else:
                    await self._redis.zrem(index, object_id)
            after = ids[-1].decode()

    def _add(self, pipeline: Any, kind: Kind, record: Record) -> None:
        """Add the commands that store a new file or batch, and list it."""
        pipeline.hset(self._key(kind, record["id"]), mapping=_encode({"version": VERSION, **record}))
        pipeline.zadd(self._key(f"{kind}_index", record["owner"]), {record["id"]: 0})

    async def _trim_index(self, kind: Kind, owner: str) -> None:
        """Remove expired entries from the start of an index, which would otherwise grow until it is listed."""
        with suppress(UnknownFormat):  # that entry has not expired either
            async for _ in self.scan(kind, owner, "", is_ascending=True):
                break

    # Files

    async def append(self, file_id: str, chunk: bytes) -> None:
        """Store the next chunk of an upload."""
        key = self._key("chunks", file_id)
        await self._redis.pipeline().rpush(key, chunk).expire(key, UPLOAD_SECONDS).execute()

    def _add_file(self, pipeline: Any, record: Record) -> Record:
        """Add the commands that turn stored chunks into a file, and return its record."""
        now = int(SYSTEM_CLOCK.time())
        record = {**record, "created_at": now, "expires_at": now + self._keep_seconds}
        self._add(pipeline, "file", record)
        for kind in ("file", "chunks"):
            pipeline.expire(self._key(kind, record["id"]), self._keep_seconds)
        return record

    async def create_file(self, record: Record) -> Record:
        """Finish an upload, and return the file."""
        await self._trim_index("file", record["owner"])
        pipeline = self._redis.pipeline()
        record = self._add_file(pipeline, record)
        await pipeline.execute()
        return record

    async def read_chunks(self, file: Record) -> AsyncIterator[bytes]:
        """Yield a file's content. Raise `ApiError` if it is deleted meanwhile."""
        index = size = 0
        while size < file["bytes"]:
            chunk = await self._redis.lindex(self._key("chunks", file["id"]), index)
            if chunk is None:
                raise not_found("file")
            yield chunk
            index += 1
            size += len(chunk)

    async def delete_file(self, file_id: str) -> None:
        """Delete a file, or the chunks of an upload."""
        await self._redis.unlink(self._key("file", file_id), self._key("chunks", file_id))

    # Batches

    async def read_active(self) -> dict[str, int]:
        """Return the number of lines of each batch that has not ended, oldest first."""
        return {name.decode(): int(lines) for name, lines in sorted((await self._redis.hgetall(self._active)).items())}

    async def create_batch(self, record: Record, lines: int) -> None:
        """Store a new batch."""
        await self._trim_index("batch", record["owner"])
        pipeline = self._redis.pipeline()
        self._add(pipeline, "batch", record)
        await pipeline.hset(self._active, record["id"], lines).execute()

    @asynccontextmanager
    async def lock(self, batch_id: str) -> AsyncIterator[bool]:
        """Yield whether this process is to work on a batch. Each `update` extends that."""
        key = self._key("batch_lock", batch_id)
        is_locked = bool(await self._redis.set(key, "", nx=True, ex=LOCK_SECONDS))
        try:
            yield is_locked
        finally:
            if is_locked:
                await self._redis.delete(key)

    async def update(self, batch_id: str, expected_statuses: str, verb: str, values: list[Any]) -> bool:
        """Run `update.lua`, and return whether the batch had one of the expected statuses."""
        outputs = (self._key("chunks", output_file_id(batch_id, outcome)) for outcome in OUTPUTS)
        keys = [self._key("batch", batch_id), self._key("batch_lines", batch_id), *outputs]
        await self._redis.expire(self._key("batch_lock", batch_id), LOCK_SECONDS)
        return bool(await self._script(keys, [expected_statuses, verb, *values]))

    async def set_fields(self, batch_id: str, expected_statuses: str, **fields: Any) -> bool:
        """Change a batch if it has one of the expected statuses, and return whether it had."""
        values = [value for field in _encode(fields).items() for value in field]
        return await self.update(batch_id, expected_statuses, "set", values)

    async def count_pending(self, batch_id: str) -> int:
        """Return the number of a batch's lines that are in no output file yet."""
        return int(await self._redis.hlen(self._key("batch_lines", batch_id)))

    async def scan_pending(self, batch_id: str) -> list[int]:
        """Return the numbers of those lines, in order."""
        return sorted(map(int, await self._redis.hkeys(self._key("batch_lines", batch_id))))

    async def read_custom_ids(self, batch_id: str, numbers: list[int]) -> list[Any]:
        """Return the `custom_id` of each of these lines, or None for one that is not pending."""
        values = await self._redis.hmget(self._key("batch_lines", batch_id), numbers)
        return [value and json.loads(value) for value in values]

    async def close_batch(self, batch: Record, status: str) -> None:
        """Publish a batch's output files together with its last status, and let them all expire."""
        pipeline = self._redis.pipeline()
        fields: Record = {"status": status, f"{status}_at": int(SYSTEM_CLOCK.time())}
        for outcome, name in OUTPUTS.items():
            if batch[outcome]:
                fields[f"{name}_file_id"] = file_id = output_file_id(batch["id"], outcome)
                about = {"filename": f"{batch['id']}_{name}.jsonl", "purpose": "batch_output"}
                self._add_file(
                    pipeline, {"id": file_id, "owner": batch["owner"], "bytes": batch[f"{outcome}_bytes"], **about}
                )
        key = self._key("batch", batch["id"])
        pipeline.hset(key, mapping=_encode(fields)).expire(key, self._keep_seconds)
        await pipeline.unlink(self._key("batch_lines", batch["id"])).hdel(self._active, batch["id"]).execute()
