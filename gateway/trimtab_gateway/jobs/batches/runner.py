"""Takes each batch through its stages. Every step can be repeated, so any gateway continues after a crash."""

from __future__ import annotations

from collections.abc import AsyncIterator
from http import HTTPStatus
from typing import Any

from trimtab._clock import SYSTEM_CLOCK
from trimtab.errors import QueueFull
from trimtab.queue import Request, Status
from trimtab.queue.protocol import MAX_BATCH
from trimtab_gateway.jobs.batches.lines import BadLine, Line, LineSplitter, format_error, format_result, parse_line
from trimtab_gateway.jobs.batches.store import BatchStore, Record
from trimtab_gateway.jobs.errors import ApiError, unavailable
from trimtab_gateway.jobs.formats import StoredRequest, StoredResponse, UnknownFormat, to_json
from trimtab_gateway.jobs.gateway import Gateway
from trimtab_gateway.jobs.status import PENDING_STATES
from trimtab_gateway.jobs.storage import Storage

MAX_REPORTED_ERRORS = 100
RESULTS_PER_STEP = 50
"""Bounds the memory for results on their way into an output file, and how long that blocks Redis."""
_STOP_MESSAGES = {
    "cancelled": "The batch was cancelled before this request had a response.",
    "expired": "The completion window ended before this request had a response.",
}


def request_for(batch: Record, body: bytes) -> StoredRequest:
    """Return the request for a line's body."""
    return StoredRequest(batch["endpoint"], {**batch["headers"], "content-type": "application/json"}, body)


class BatchRunner:
    """Validates batches, enqueues their lines, collects the results, and ends them."""

    def __init__(self, store: BatchStore, storage: Storage, gateway: Gateway) -> None:
        self._store = store
        self._storage = storage
        self._gateway = gateway

    async def advance_all(self) -> bool:
        """Take the next step of each batch that has one. One that fails does not hold up the others."""
        errors = []
        for batch_id in await self._store.read_active():
            try:
                await self._advance(batch_id)
            except (ApiError, UnknownFormat, QueueFull) as error:
                errors.append(unavailable(f"{batch_id}: {error}"))
        if errors:
            raise errors[0]
        return False

    async def _advance(self, batch_id: str) -> None:
        """Take a batch's next step, unless it only waits for its jobs, or another gateway is working on it."""
        batch = await self._store.read("batch", batch_id)
        if batch is None:
            return
        is_expired = SYSTEM_CLOCK.time() >= batch["expires_at"]
        is_fed = batch["status"] == "in_progress" and batch["is_enqueued"]
        if is_fed and not is_expired and await self._store.count_pending(batch_id):
            return
        async with self._store.lock(batch_id) as is_locked:
            batch = await self._store.read("batch", batch_id) if is_locked else None
            if batch is None:
                return
            if batch["status"] == "validating":
                await self._validate(batch)
            elif batch["status"] == "cancelling":
                await self._end(batch, "cancelled")
            elif batch["status"] != "in_progress":
                return
            elif batch["completed"] + batch["failed"] == batch["total"]:
                await self._store.close_batch(batch, "completed")
            elif is_expired:
                await self._end(batch, "expired")
            elif not batch["is_enqueued"]:
                await self._enqueue(batch)

    async def _read_lines(self, batch: Record) -> AsyncIterator[list[tuple[int, str]]]:
        """Yield the numbered lines of the input file, in groups. Raise `ApiError` if it has been deleted."""
        splitter = LineSplitter()
        file = await self._store.get("file", batch["input_file_id"], batch["owner"])
        async for chunk in self._store.read_chunks(file):
            lines = splitter.split(chunk)
            for start in range(0, len(lines), MAX_BATCH):
                yield lines[start : start + MAX_BATCH]
        if lines := splitter.split(b""):
            yield lines

    async def _validate(self, batch: Record) -> None:
        """Check all lines and register them as pending, or fail the batch with the numbers of the bad ones."""
        errors: list[dict[str, Any]] = []
        line_of: dict[str | int, int] = {}  # by custom_id
        policy_of: dict[str, str] = {}  # by model
        try:
            async for lines in self._read_lines(batch):
                pending: list[Any] = []
                for number, text in lines:
                    try:
                        line = parse_line(text, batch["endpoint"])
                        _check_unique(line, number, line_of)
                        await self._check_model(batch, line, policy_of)
                        pending += (number, to_json(line.custom_id))
                    except BadLine as error:
                        errors.append(error.describe(number))
                        if len(errors) == MAX_REPORTED_ERRORS:
                            return await self._fail(batch, errors)
                if pending and not await self._store.update(batch["id"], "validating", "register", pending):
                    return None
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            errors = [BadLine("file_not_found", "The input file was deleted.").describe(None)]
        if errors or not line_of:
            return await self._fail(batch, errors or [BadLine("empty_file", "The file has no lines.").describe(None)])
        fields = {
            "total": len(line_of),
            "policy": next(iter(policy_of.values())),
            "in_progress_at": int(SYSTEM_CLOCK.time()),
        }
        await self._store.set_fields(batch["id"], "validating", status="in_progress", **fields)
        return None

    async def _check_model(self, batch: Record, line: Line, policy_of: dict[str, str]) -> None:
        """Find the queue for a line's model. Raise `BadLine` if there is none, or it is not that of the first line."""
        if line.model not in policy_of:
            try:
                policy_of[line.model] = await self._gateway.find_queue(request_for(batch, line.body))
            except ApiError as error:
                if error.status >= HTTPStatus.TOO_MANY_REQUESTS:
                    raise
                raise BadLine(error.code, str(error), "body.model") from error
        if policy_of[line.model] != next(iter(policy_of.values())):
            raise BadLine("mismatched_model", "all models of a batch must belong to one service.", "body.model")

    async def _fail(self, batch: Record, errors: list[dict[str, Any]]) -> None:
        """End a batch that is invalid."""
        if await self._store.set_fields(batch["id"], "validating", errors={"object": "list", "data": errors}):
            await self._store.close_batch(batch, "failed")

    async def _enqueue(self, batch: Record) -> None:
        """Enqueue the lines that are not in the queue yet."""
        policy = batch["policy"]
        due_seconds = batch["expires_at"] - SYSTEM_CLOCK.time()  # the same for all lines, which keeps their order
        try:
            async for lines in self._read_lines(batch):
                requests = []
                for number, text in lines:
                    if number > batch["enqueued_line"]:
                        payload = request_for(batch, parse_line(text, batch["endpoint"]).body).pack()
                        requests.append(Request(payload, f"{batch['id']}.{number}", due=due_seconds))
                if requests:
                    await self._storage.follow(policy, *(str(request.id) for request in requests))
                    await self._storage.jobs(policy).enqueue_many(requests)
                    if not await self._store.set_fields(batch["id"], "in_progress", enqueued_line=lines[-1][0]):
                        return
        except ApiError:
            await self._record_all(batch, ("file_not_found", "The input file was deleted before this line was read."))
        await self._store.set_fields(batch["id"], "in_progress", is_enqueued=True)

    async def _end(self, batch: Record, status: str) -> None:
        """Cancel a batch's jobs, and publish what it has."""
        if batch["policy"]:
            numbers = await self._store.scan_pending(batch["id"])
            ids = [f"{batch['id']}.{number}" for number in reversed(numbers)]  # or each cancellation starts the next
            await self._storage.jobs(batch["policy"]).cancel_many(ids)
            await self._record_all(batch, (f"batch_{status}", _STOP_MESSAGES[status]))
        await self._store.close_batch(await self._store.read("batch", batch["id"]) or batch, status)

    async def _record_all(self, batch: Record, error: tuple[str, str]) -> None:
        """Record each pending line whose job has ended or does not exist."""
        numbers = await self._store.scan_pending(batch["id"])
        await self._record(batch["policy"], batch["id"], numbers, error)

    async def collect(self, policy: str, batch_id: str, job_ids: list[str]) -> None:
        """Move the results of a batch's ended jobs into its output files."""
        numbers = sorted(int(job_id.rpartition(".")[2]) for job_id in job_ids)
        batch = await self._store.read("batch", batch_id) or {}
        status = "cancelled" if batch.get("cancelling_at") else "expired"
        await self._record(policy, batch_id, numbers, (f"batch_{status}", _STOP_MESSAGES[status]))

    async def _record(self, policy: str, batch_id: str, numbers: list[int], error: tuple[str, str]) -> None:
        """Write the outcomes of these lines, with this error for one that has none, and delete their results."""
        queue = self._storage.jobs(policy)
        for start in range(0, len(numbers), RESULTS_PER_STEP):
            group = numbers[start : start + RESULTS_PER_STEP]
            ids = [f"{batch_id}.{number}" for number in group]
            statuses = await queue.statuses(ids, result_bytes=None)
            custom_ids = await self._store.read_custom_ids(batch_id, group)
            values: list[Any] = []
            ended = []
            for number, job_id, custom_id, status in zip(group, ids, custom_ids, statuses, strict=True):
                if status is None or status.state not in PENDING_STATES:
                    ended.append(job_id)
                    values += (number, *_format_outcome(job_id, custom_id, status, error))
            await self._store.update(batch_id, "in_progress cancelling", "record", values)
            await queue.delete_many(ended)


def _check_unique(line: Line, number: int, line_of: dict[str | int, int]) -> None:
    """Note the number of a line's `custom_id`. Raise `BadLine` if an earlier line has it."""
    if (first := line_of.setdefault(line.custom_id, number)) != number:
        raise BadLine("duplicate_custom_id", f"line {first} has the same custom_id.", "custom_id")


def _format_outcome(job_id: str, custom_id: Any, status: Status | None, error: tuple[str, str]) -> tuple[int, bytes]:
    """Return 1 if a line has succeeded or else 0, and its output."""
    if status is not None and status.state == "succeeded":
        response = StoredResponse.unpack(status.result or b"")
        return int(response.is_success), format_result(job_id, custom_id, response)
    if status is not None and status.state == "failed":
        error = ("request_failed", f"The request failed: {status.reason}.")
    return 0, format_error(job_id, custom_id, *error)
