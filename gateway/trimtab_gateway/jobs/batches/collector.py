"""Moves the outcomes of a batch's lines from their queues into its output files. Every step can be repeated."""

from typing import Any

from trimtab.queue import Status
from trimtab.queue.protocol import MAX_BATCH
from trimtab_common.jobs.records import Record, lines_by_queue
from trimtab_common.jobs.summary import PENDING_STATES
from trimtab_gateway.jobs.batches.output import Entry, error_entry, result_entry
from trimtab_gateway.jobs.batches.store import BatchStore
from trimtab_gateway.jobs.formats import StoredResponse
from trimtab_gateway.jobs.storage.bodies import BodyLost
from trimtab_gateway.jobs.storage.store import Storage

LINES_PER_STEP = 100
PREVIEW_BYTES = 64 << 10
"""A step reads this much of each result, and larger ones singly. Together, these two bound its memory."""
MAX_MOVE_BYTES = 1 << 20
"""Results move once they add up to this size. They are in Redis twice meanwhile, and smaller moves cost more calls."""

type LineError = tuple[str, str]
"""The code and message for a line without a response."""
CANCELLED = ("batch_cancelled", "The batch was cancelled before this request had a response.")
EXPIRED = ("batch_expired", "The completion window ended before this request had a response.")
INPUT_DELETED = ("file_not_found", "The input file was deleted before this line was read.")
_LINE_CANCELLED = ("request_cancelled", "The request was cancelled before it had a response.")
_LOST = ("result_lost", "The response was deleted or expired before the batch could collect it.")


class Collector:
    """Records each line once, and deletes its job."""

    def __init__(self, store: BatchStore, storage: Storage) -> None:
        self._store = store
        self._storage = storage

    async def collect(self, policy: str, batch_id: str, job_ids: list[str]) -> None:
        """Record lines whose end their queue has reported."""
        numbers = sorted(int(job_id.rpartition(".")[2]) for job_id in job_ids)
        batch = await self._store.read("batch", batch_id) or {}
        error = _LINE_CANCELLED
        if batch.get("cancelling_at"):
            error = CANCELLED
        elif self._store.clock.time() >= batch.get("expires_at", 0):
            error = EXPIRED
        unknown = await self._collect_from(policy, batch_id, numbers, error)
        await self._record_errors(batch_id, unknown, _LOST)
        await self._storage.index(policy).refresh(f"{batch_id}.{number}" for number in unknown)

    async def collect_all(self, batch: Record, error: LineError) -> None:
        """Record each line that is neither queued nor running, with this error if it has no outcome of its own."""
        numbers = await self._store.list_pending(batch["id"])
        for policy in lines_by_queue(batch):
            numbers = await self._collect_from(policy, batch["id"], numbers, error)
        await self._record_errors(batch["id"], numbers, error)
        await self._storage.bodies.sweep()

    async def _collect_from(self, policy: str, batch_id: str, numbers: list[int], error: LineError) -> list[int]:
        """Record those of these lines that have ended in a queue, and return those that it does not know."""
        unknown = []
        for start in range(0, len(numbers), LINES_PER_STEP):
            group = numbers[start : start + LINES_PER_STEP]
            ids = [f"{batch_id}.{number}" for number in group]
            statuses = await self._storage.jobs(policy).statuses(ids, result_bytes=PREVIEW_BYTES)
            ended = {}
            for number, status in zip(group, statuses, strict=True):
                if status is None:
                    unknown.append(number)
                elif status.state not in PENDING_STATES:
                    ended[number] = status
            if ended:
                await self._storage.index(policy).record({status.id: status for status in ended.values()})
                await self._collect_ended(policy, batch_id, ended, error)
        return unknown

    async def _collect_ended(self, policy: str, batch_id: str, ended: dict[int, Status], error: LineError) -> None:
        """Move the outcomes of ended lines, a bounded size at a time."""
        custom_ids = await self._store.read_custom_ids(batch_id, list(ended))
        entries = {}
        size = 0
        for number, custom_id in custom_ids.items():
            entries[number] = await self._build_entry(policy, ended[number], custom_id, error)
            size += len(entries[number].data)
            if size >= MAX_MOVE_BYTES:
                await self._move(policy, batch_id, entries, size)
                entries = {}
                size = 0
        if entries:
            await self._move(policy, batch_id, entries, size)
        await self._storage.jobs(policy).delete_many(ended[number].id for number in ended.keys() - custom_ids.keys())

    async def _move(self, policy: str, batch_id: str, entries: dict[int, Entry], size: int) -> None:
        """Store lines of this total size, and delete their jobs."""
        queue = self._storage.jobs(policy)
        await self._store.record(batch_id, entries)
        await self._storage.index(policy).charge(size)
        await queue.delete_many(f"{batch_id}.{number}" for number in entries)

    async def _build_entry(self, policy: str, status: Status, custom_id: Any, error: LineError) -> Entry:
        """Return the entry for an ended job. May raise `UnknownFormat`."""
        result = status.result
        if result and len(result) >= PREVIEW_BYTES:
            (whole,) = await self._storage.jobs(policy).statuses([status.id], result_bytes=None)
            result = whole.result if whole else None
            error = _LOST
        if result is None:
            if status.state == "failed":
                error = ("request_failed", f"The request failed: {status.reason}.")
            elif status.last_error:
                error = (
                    error[0],
                    f"The request was {status.state} after attempt {status.attempts}. Last error: {status.last_error}",
                )
            return error_entry(status.id, custom_id, *error)
        response = StoredResponse.unpack(result)
        try:
            return result_entry(status.id, custom_id, await self._storage.bodies.load(response), response.file)
        except BodyLost:
            return error_entry(status.id, custom_id, *_LOST)

    async def _record_errors(self, batch_id: str, numbers: list[int], error: LineError) -> None:
        """Record lines that have no job."""
        for start in range(0, len(numbers), MAX_BATCH):
            custom_ids = await self._store.read_custom_ids(batch_id, numbers[start : start + MAX_BATCH])
            entries = {number: error_entry(f"{batch_id}.{number}", name, *error) for number, name in custom_ids.items()}
            await self._store.record(batch_id, entries)
