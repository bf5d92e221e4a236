"""Creates files and batches in Redis, and advances the batches. `Records` describes the keys.

Only creating one needs free memory.
"""

import json
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.jobs.records import UNFINISHED, VERSION, Kind, Record, Records, UnknownFormat, lines_by_queue
from trimtab_gateway.jobs.batches.fields import MAX_EXPIRY_SECONDS
from trimtab_gateway.jobs.batches.output import Entry
from trimtab_gateway.jobs.formats import to_json
from trimtab_gateway.jobs.storage.store import Storage


def _encode(record: Record) -> list[bytes | str]:
    """Return the fields and values of a hash, in turn."""
    return [each for name, value in record.items() for each in (name, value if name == "status" else to_json(value))]


class BatchStore(Records):
    """Also writes the records.

    Attributes:
        keep_seconds: how long a result is kept.
    """

    def __init__(self, storage: Storage, keep_seconds: float, clock: Clock = SYSTEM_CLOCK) -> None:
        super().__init__(storage.redis, storage.key, storage.index, clock)
        self._storage = storage
        self.keep_seconds = int(keep_seconds)
        self._create_script = self._redis.register_script(Path(__file__).with_name("create.lua").read_bytes())
        self._update_script = self._redis.register_script(Path(__file__).with_name("update.lua").read_bytes())

    def new_id(self, prefix: str) -> str:
        """Return an id that cannot be guessed, and that sorts by its time of creation."""
        return f"{prefix}{int(self.clock.time() * 1e6):014x}{secrets.token_hex(12)}"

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
        seconds = seconds or self.keep_seconds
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

    async def close_batch(self, batch: Record, status: str) -> None:
        """Publish a batch's output files together with its last status, unless its status has changed."""
        file_seconds = batch.get("output_seconds") or max(MAX_EXPIRY_SECONDS, self.keep_seconds)
        awaits_download = int(not batch.get("output_seconds"))
        now = int(self.clock.time())
        await self.update(
            batch["id"], batch["status"], "close", status, now, file_seconds, batch["owner"], awaits_download
        )

    async def retire_batch(self, batch: Record) -> None:
        """Let an ended batch expire, but not before its output files."""
        seconds = max(batch.get("output_seconds") or 0, self.keep_seconds)
        now = int(self.clock.time())
        await self.update(batch["id"], batch["status"], "retire", seconds, batch.get("idempotency_key", ""), now)

    async def forget_batch(self, batch_id: str) -> None:
        """Stop checking a batch whose record has gone."""
        await self._redis.hdel(self._key("open_batches"), batch_id)
