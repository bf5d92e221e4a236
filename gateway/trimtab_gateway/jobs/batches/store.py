"""The records of files and batches in Redis. Only creating one needs free memory.

file:ID, batch:ID            hash: the record. `status` is text, and all other values are JSON
KIND_index:OWNER, owners     an owner's ids, and the set of the owners
chunks:FILE, results:FILE    a file's content: a list of chunks, and then a hash of `RawLine`s by their number
batch_lines:ID               hash: the `custom_id` of each line that is in no output file yet, by its number
open_batches                 hash: the number of lines of each batch that has a step left
idempotency:KEY              the id that was created with this key
"""

import json
import secrets
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Literal

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_gateway.jobs.batches.fields import MAX_EXPIRY_SECONDS, Record
from trimtab_gateway.jobs.batches.output import Entry
from trimtab_gateway.jobs.formats import VERSION, UnknownFormat, to_json
from trimtab_gateway.jobs.storage.store import Storage

FILE_PREFIX = "file-"
BATCH_PREFIX = "batch_"
UNFINISHED = ("validating", "in_progress", "cancelling")
IDS_PER_CALL = 100
"""Read from each index at once. More save round trips in long lists, and are wasted in short ones."""

type Kind = Literal["file", "batch"]


def output_file_ids(batch_id: str) -> list[str]:
    """Return the ids of a batch's output file and error file."""
    return [f"{FILE_PREFIX}{batch_id.removeprefix(BATCH_PREFIX)}{name}" for name in ("output", "error")]


def lines_by_queue(batch: Record) -> dict[str, int]:
    """Return the number of a batch's lines in each policy's queue. It is empty until the batch is validated."""
    return batch.get("lines_by_queue") or ({batch["policy"]: batch["total"]} if batch["policy"] else {})


def _encode(record: Record) -> list[bytes | str]:
    """Return the fields and values of a hash, in turn."""
    return [each for name, value in record.items() for each in (name, value if name == "status" else to_json(value))]


def _decode(fields: dict[bytes, bytes]) -> Record:
    """Parse a hash. May raise `UnknownFormat`."""
    if fields.get(b"version") != b"%d" % VERSION:
        raise UnknownFormat("a later release stored it; upgrade this gateway")
    return {name.decode(): value.decode() if name == b"status" else json.loads(value) for name, value in fields.items()}


class BatchStore:
    """Reads and writes the records."""

    def __init__(self, storage: Storage, keep_seconds: float, clock: Clock = SYSTEM_CLOCK) -> None:
        self.clock = clock
        self._storage = storage
        self._redis = storage.redis
        self._key = storage.key
        self._keep_seconds = int(keep_seconds)
        self._create_script = self._redis.register_script(Path(__file__).with_name("create.lua").read_bytes())
        self._update_script = self._redis.register_script(Path(__file__).with_name("update.lua").read_bytes())
        self._charge_script = Path(__file__).with_name("charge.lua").read_bytes()
        self._release_script = Path(__file__).with_name("release.lua").read_bytes()

    def new_id(self, prefix: str) -> str:
        """Return an id that cannot be guessed, and that sorts by its time of creation."""
        return f"{prefix}{int(self.clock.time() * 1e6):014x}{secrets.token_hex(12)}"

    async def read(self, kind: Kind, object_id: str) -> Record | None:
        """Return a file or a batch, or None if there is none."""
        fields = await self._redis.hgetall(self._key(kind, object_id)) if object_id.isascii() else None
        return _decode(fields) if fields else None

    # Lists

    async def scan(
        self, kind: Kind, owners: Collection[str] | None, after: str, *, is_ascending: bool
    ) -> AsyncIterator[Record]:
        """Yield the files or batches of these owners, or of all, after an id. Expired ones leave the index."""
        if owners is None:
            owners = await self._storage.read_set("owners")
        while True:
            index_of: dict[bytes, str] = {}
            for index in (self._key(f"{kind}_index", owner) for owner in owners):
                if is_ascending:
                    ids = await self._redis.zrangebylex(index, f"({after}" if after else "-", "+", 0, IDS_PER_CALL)
                else:
                    ids = await self._redis.zrevrangebylex(index, f"({after}" if after else "+", "-", 0, IDS_PER_CALL)
                index_of |= dict.fromkeys(ids, index)
            if not index_of:
                return
            for object_id in sorted(index_of, reverse=not is_ascending)[:IDS_PER_CALL]:
                after = object_id.decode()
                if record := await self.read(kind, after):
                    yield record
                else:
                    await self._redis.zrem(index_of[object_id], object_id)

    async def read_active(self) -> dict[str, int]:
        """Return the number of lines of each batch that has a step left, oldest first."""
        active = await self._redis.hgetall(self._key("open_batches"))
        return {name.decode(): int(lines) for name, lines in sorted(active.items())}

    async def read_unfinished(self) -> list[Record]:
        """Return the batches that have not ended, oldest first."""
        batches = []
        for batch_id in await self.read_active():
            with suppress(UnknownFormat):  # the runner reports it
                batches.append(await self.read("batch", batch_id))
        return [batch for batch in batches if batch and batch["status"] in UNFINISHED]

    async def read_progress(self) -> list[dict[str, Any]]:
        """Describe the unfinished batches for the dashboard."""
        names = ("id", "status", "model", "total", "completed", "failed", "created_at", "expires_at")
        return [
            {
                **{name: batch.get(name) for name in names},
                "tenant": batch["owner"],
                "services": [*lines_by_queue(batch)],
            }
            for batch in await self.read_unfinished()
        ]

    # Creating

    async def require_durability(self) -> None:
        """Raise `ApiError` if a crash of Redis would lose a new file or batch."""
        await self._storage.durability.require(self._storage.home)

    async def find_batch(self, idempotency_key: str) -> Record | None:
        """Return the batch that was created with this key, if any."""
        batch_id = idempotency_key and await self._redis.get(self._key("idempotency", idempotency_key))
        return await self.read("batch", batch_id.decode()) if batch_id else None

    async def create_file(self, file: Record, seconds: int | None) -> Record:
        """Finish an upload, and return the file or an earlier one with its idempotency key."""
        seconds = seconds or self._keep_seconds
        now = int(self.clock.time())
        return await self._create("file", {**file, "created_at": now, "expires_at": now + seconds}, seconds)

    async def create_batch(self, batch: Record, lines: int) -> Record:
        """Store a batch, and return it or an earlier one with its idempotency key."""
        return await self._create("batch", batch, lines)

    async def _create(self, kind: Kind, record: Record, argument: int) -> Record:
        """Run `create.lua`, after removing expired ids from the index, which would grow until it is listed."""
        with suppress(UnknownFormat):  # that entry has not expired either
            async for _ in self.scan(kind, [record["owner"]], "", is_ascending=True):
                break
        arguments = [record["owner"], record["idempotency_key"], argument, *_encode({"version": VERSION, **record})]
        while True:  # an earlier record may expire before it is read
            stored_id = (await self._create_script([self._key(kind, record["id"])], arguments)).decode()
            if stored := record if stored_id == record["id"] else await self.read(kind, stored_id):
                return stored

    # Advancing a batch

    async def update(self, batch_id: str, expected_statuses: str, verb: str, *arguments: Any) -> bool:
        """Run a verb of `update.lua`, and return whether the batch had one of the expected statuses."""
        return bool(await self._update_script([self._key("batch", batch_id)], [expected_statuses, verb, *arguments]))

    @asynccontextmanager
    async def lock(self, batch_id: str) -> AsyncIterator[bool]:
        """Yield whether this process is to work on a batch. Setting fields and registering lines extend that."""
        is_locked = await self.update(batch_id, " ".join(UNFINISHED), "lock")
        try:
            yield is_locked
        finally:
            if is_locked:
                await self._redis.delete(self._key("batch_lock", batch_id))

    async def extend_lock(self, batch_id: str) -> None:
        """Keep a batch's lock during work that stores nothing."""
        await self.update(batch_id, " ".join(UNFINISHED), "extend")

    async def set_fields(self, batch_id: str, expected_statuses: str, **fields: Any) -> bool:
        """Change a batch if it has one of the expected statuses, and return whether it had."""
        return await self.update(batch_id, expected_statuses, "set", *_encode(fields))

    async def count_failure(self, batch_id: str, error: str) -> None:
        """Note that a run of one of a batch's lines has failed."""
        await self.update(batch_id, "in_progress", "count_failure", json.dumps(error))

    async def list_pending(self, batch_id: str) -> list[int]:
        """Return the numbers of the lines that are in no output file yet, in order."""
        return sorted(map(int, await self._redis.hkeys(self._key("batch_lines", batch_id))))

    async def read_custom_ids(self, batch_id: str, numbers: list[int]) -> dict[int, Any]:
        """Return the `custom_id` of each of these lines that is pending."""
        values = await self._redis.hmget(self._key("batch_lines", batch_id), numbers) if numbers else []
        return {number: json.loads(value) for number, value in zip(numbers, values, strict=True) if value}

    async def record(self, batch_id: str, entries: dict[int, Entry]) -> None:
        """Add lines to the output files and the counters, unless they have been added."""
        summaries = []
        for number, entry in entries.items():
            outcome = "completed" if entry.is_success else "failed"
            increments = {outcome: 1, f"{outcome}_bytes": entry.size, **entry.tokens}
            summaries.append((str(number), outcome, entry.is_formatted, increments))
        data = (entry.data for entry in entries.values())
        await self.update(batch_id, "in_progress cancelling", "record", to_json(summaries), *data)

    async def charge_queue(self, policy: str, size: int) -> None:
        """Count bytes of output towards a queue's pause on a full Redis. A negative size gives them back."""
        prefix = self._storage.jobs(policy).protocol.keys.prefix
        await self._storage.client(policy).eval(self._charge_script, 1, prefix, size)

    async def close_batch(self, batch: Record, status: str) -> None:
        """Publish a batch's output files together with its last status, unless its status has changed."""
        file_seconds = batch.get("output_seconds") or max(MAX_EXPIRY_SECONDS, self._keep_seconds)
        awaits_download = int(not batch.get("output_seconds"))
        now = int(self.clock.time())
        await self.update(
            batch["id"], batch["status"], "close", status, now, file_seconds, batch["owner"], awaits_download
        )

    async def release_output(self, file: Record) -> None:
        """Keep an output file and its batch only as long as a result, unless the batch has set an expiry."""
        if file.get("is_unfetched"):
            key = self._key("file", file["id"])
            await self._redis.eval(self._release_script, 1, key, int(self.clock.time()), self._keep_seconds)

    async def retire_batch(self, batch: Record) -> None:
        """Let an ended batch expire, but not before its output files."""
        seconds = max(batch.get("output_seconds") or 0, self._keep_seconds)
        now = int(self.clock.time())
        await self.update(batch["id"], batch["status"], "retire", seconds, batch.get("idempotency_key", ""), now)

    async def forget_batch(self, batch_id: str) -> None:
        """Stop checking a batch whose record has gone."""
        await self._redis.hdel(self._key("open_batches"), batch_id)
