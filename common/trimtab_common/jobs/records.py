"""Reads and deletes the files and batches in Redis, for the gateway's API and for `trimtab queue`.

All of it works while Redis is full. The keys begin with `trimtab:{HOME}:`, and belong to no policy:

file:ID, batch:ID            hash: the record. `status` is text, and all other values are JSON
KIND_index:OWNER, owners     an owner's ids, and the set of the owners
chunks:FILE, results:FILE    a file's content: a list of chunks, and then a hash of `RawLine`s by their number
batch_lines:ID               hash: the `custom_id` of each line that is in no output file yet, by its number
open_batches                 hash: the number of lines of each batch that has a step left
idempotency:KEY              the id that was created with this key
"""

import json
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import suppress
from importlib.resources import files
from typing import Any, Literal

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.jobs.index import JobIndex

VERSION = 1
"""Of jobs, results, files and batches. A reader ignores fields that it does not know, so adding one keeps it."""
FILE_PREFIX = "file-"
BATCH_PREFIX = "batch_"
UNFINISHED = ("validating", "in_progress", "cancelling")
IDS_PER_CALL = 100
"""Read from each index at once. More save round trips in long lists, and are wasted in short ones."""
_RELEASE_SCRIPT = files(__package__).joinpath("release.lua").read_bytes()

type Kind = Literal["file", "batch"]
type Record = dict[str, Any]
"""A stored file or batch."""


class UnknownFormat(ValueError):
    """The data was not stored by this release or an earlier one."""


def home_key(home: str, *parts: str) -> str:
    """Return the name of a key that belongs to no policy."""
    return ":".join((f"trimtab:{{{home}}}", *parts))


def output_file_ids(batch_id: str) -> list[str]:
    """Return the ids of a batch's output file and error file."""
    return [f"{FILE_PREFIX}{batch_id.removeprefix(BATCH_PREFIX)}{name}" for name in ("output", "error")]


def lines_by_queue(batch: Record) -> dict[str, int]:
    """Return the number of a batch's lines in each policy's queue. It is empty until the batch is validated."""
    return batch.get("lines_by_queue") or ({batch["policy"]: batch["total"]} if batch["policy"] else {})


def _decode(fields: dict[bytes, bytes]) -> Record:
    """Parse a hash. May raise `UnknownFormat`."""
    if fields.get(b"version") != b"%d" % VERSION:
        raise UnknownFormat("a later release stored it; upgrade this gateway")
    return {name.decode(): value.decode() if name == b"status" else json.loads(value) for name, value in fields.items()}


class Records:
    """The files and batches of one home. A gateway then sweeps the large bodies of those that are deleted.

    Args:
        redis: an asyncio client for the home's keys, which returns bytes.
        key: returns the name of one of those keys.
        open_index: returns the index of a policy's jobs.
    """

    def __init__(
        self, redis: Any, key: Callable[..., str], open_index: Callable[[str], JobIndex], clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self.clock = clock
        self._redis = redis
        self._key = key
        self._open_index = open_index

    async def read(self, kind: Kind, object_id: str) -> Record | None:
        """Return a file or a batch, or None if there is none."""
        fields = await self._redis.hgetall(self._key(kind, object_id)) if object_id.isascii() else None
        return _decode(fields) if fields else None

    async def scan(
        self, kind: Kind, owners: Collection[str] | None, after: str, *, is_ascending: bool
    ) -> AsyncIterator[Record]:
        """Yield the files or batches of these owners, or of all, after an id. Expired ones leave the index."""
        if owners is None:
            owners = [owner.decode() for owner in await self._redis.smembers(self._key("owners"))]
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

    async def release_output(self, file: Record, keep_seconds: int) -> None:
        """Keep an output file and its batch only this long, unless the batch has set an expiry."""
        if file.get("is_unfetched"):
            key = self._key("file", file["id"])
            await self._redis.eval(_RELEASE_SCRIPT, 1, key, int(self.clock.time()), keep_seconds)

    async def discard_file(self, file_id: str) -> None:
        """Remove a file, or the chunks of an upload."""
        await self._redis.unlink(*(self._key(kind, file_id) for kind in ("file", "chunks", "results")))

    async def delete_file(self, file: Record, keep_seconds: int) -> None:
        """Delete a file. With a batch's last output file, its lines leave the list of jobs, and it expires."""
        await self.release_output(file, keep_seconds)
        await self.discard_file(file["id"])
        if file["purpose"] != "batch_output":
            return
        batch = await self.read("batch", file["filename"].rpartition("_")[0])
        if batch is None:
            return
        has_output = await self._redis.exists(*(self._key("file", each) for each in output_file_ids(batch["id"])))
        for policy in lines_by_queue(batch):
            await self._open_index(policy).charge(-file["bytes"])
            if not has_output:
                await self._open_index(policy).forget_batch(batch["id"])

    async def delete_batch(self, batch: Record, keep_seconds: int) -> None:
        """Delete a batch that has ended, and its output files. Other batches may use its input file."""
        for file_id in output_file_ids(batch["id"]):
            if file := await self.read("file", file_id):
                await self.delete_file(file, keep_seconds)
        idempotency_key = self._key("idempotency", batch.get("idempotency_key", ""))
        await self._redis.unlink(self._key("batch", batch["id"]), idempotency_key)
