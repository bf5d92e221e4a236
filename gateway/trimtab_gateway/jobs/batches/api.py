"""The routes `/v1/files` and `/v1/batches`."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from aiohttp import BodyPartReader, web
from aiohttp.http import HttpProcessingError

from trimtab._clock import SYSTEM_CLOCK
from trimtab.queue.protocol import MAX_DUE_SECONDS
from trimtab_common.policy.quantity import duration_seconds
from trimtab_gateway.jobs.batches.lines import LineSplitter
from trimtab_gateway.jobs.batches.store import BATCH_PREFIX, FILE_PREFIX, BatchStore, Kind, Record, new_id
from trimtab_gateway.jobs.errors import STORAGE_ERRORS, ApiError, full, invalid, too_large
from trimtab_gateway.jobs.formats import to_json
from trimtab_gateway.jobs.gateway import Gateway
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.submission import CALLER_HEADERS, STALL_SECONDS, kept_headers, owner_of, stalled

MAX_FILE_BYTES = 200 << 20
MAX_LINES = 50_000
"""With the size above, the limits of OpenAI's own service."""
MAX_ACTIVE_BATCHES = 200
"""Each gateway checks every active batch several times a second."""
MAX_METADATA_BYTES = 16_384
MAX_PAGE_SIZE = 10_000
CHUNK_BYTES = 256 << 10
_ENDPOINT = re.compile(r"(/[\w.:~-]+)+/?", re.ASCII)
_BATCH_FIELDS = (
    *("id", "status", "endpoint", "completion_window", "metadata", "errors"),
    *("input_file_id", "output_file_id", "error_file_id", "created_at", "expires_at", "in_progress_at"),
    *("finalizing_at", "completed_at", "failed_at", "expired_at", "cancelling_at", "cancelled_at"),
)

log = logging.getLogger("gateway")


def describe_file(file: Record) -> dict[str, Any]:
    """Return OpenAI's file object."""
    names = ("id", "bytes", "created_at", "expires_at", "filename", "purpose")
    return {"object": "file", "status": "processed", **{name: file[name] for name in names}}


def describe_batch(batch: Record) -> dict[str, Any]:
    """Return OpenAI's batch object."""
    counts = {name: batch[name] for name in ("total", "completed", "failed")}
    return {"object": "batch", **{name: batch.get(name) for name in _BATCH_FIELDS}, "request_counts": counts}


class BatchApi:
    """The handlers. They only read and store; `BatchRunner` does the work."""

    def __init__(self, options: JobOptions, store: BatchStore, gateway: Gateway) -> None:
        self._options = options
        self._store = store
        self._gateway = gateway

    def routes(self) -> list[web.RouteDef]:
        """Return the routes."""
        return [
            web.post("/v1/files{slash:/?}", self._upload),
            web.get("/v1/files{slash:/?}", self._list_files),
            web.get("/v1/files/{id}", self._get_file),
            web.get("/v1/files/{id}/content", self._download),
            web.delete("/v1/files/{id}", self._delete_file),
            web.post("/v1/batches{slash:/?}", self._create_batch),
            web.get("/v1/batches{slash:/?}", self._list_batches),
            web.get("/v1/batches/{id}", self._get_batch),
            web.post("/v1/batches/{id}/cancel", self._cancel_batch),
        ]

    async def _find(self, request: web.Request, kind: Kind) -> Record:
        """Return the file or batch in a request's path."""
        return await self._store.get(kind, request.match_info["id"], owner_of(request, self._options))

    async def _list(self, request: web.Request, kind: Kind, describe: Callable[[Record], Any]) -> web.Response:
        """Return a page of files or batches, by default the newest first."""
        query = request.query
        limit = query.get("limit", "20" if kind == "batch" else str(MAX_PAGE_SIZE))
        if not (re.fullmatch(r"[0-9]{1,9}", limit) and 1 <= int(limit) <= MAX_PAGE_SIZE):
            raise invalid(f"limit must be a number from 1 to {MAX_PAGE_SIZE}.")
        owner = owner_of(request, self._options)
        is_ascending = query.get("order", "").lower() == "asc"
        page: list[Any] = []
        has_more = False
        async for record in self._store.scan(kind, owner, query.get("after", ""), is_ascending=is_ascending):
            if query.get("purpose", "").lower() in ("", record.get("purpose")):
                if has_more := len(page) == int(limit):
                    break
                page.append(describe(record))
        ends = {"first_id": page[0]["id"] if page else None, "last_id": page[-1]["id"] if page else None}
        return web.json_response({"object": "list", "data": page, **ends, "has_more": has_more})

    # Files

    async def _upload(self, request: web.Request) -> web.Response:
        """Store a file, without holding it in memory."""
        _check_size((request.content_length or 0) - CHUNK_BYTES)  # the form adds little to the file
        file: Record = {"id": new_id(FILE_PREFIX), "owner": owner_of(request, self._options), "purpose": "batch"}
        try:
            await self._read_form(request, file)
            return web.json_response(describe_file(await self._store.create_file(file)))
        except BaseException:
            with suppress(*STORAGE_ERRORS):  # the chunks also expire
                await self._store.delete_file(file["id"])
            raise

    async def _read_form(self, request: web.Request, file: Record) -> None:
        """Store the content of a form's file, and describe it in its record."""
        try:
            if request.content_type == "multipart/form-data":
                async with asyncio.timeout(STALL_SECONDS) as timeout:
                    async for part in await request.multipart():
                        if not isinstance(part, BodyPartReader):
                            break
                        if part.name == "file" and "bytes" not in file:
                            await self._read_content(part, file, timeout)
                        elif part.name == "purpose" and (await part.read_chunk()).strip().lower() != b"batch":
                            raise invalid("purpose must be batch, because this gateway stores no other files.")
        except (ValueError, AssertionError, HttpProcessingError) as error:  # aiohttp's parser raises all three
            raise invalid("The body is not a valid multipart form.") from error
        except TimeoutError:
            raise stalled() from None
        if "bytes" not in file:
            raise invalid("Send a form with the field file, as in: curl -F purpose=batch -F file=@requests.jsonl")

    async def _read_content(self, part: BodyPartReader, file: Record, stall: asyncio.Timeout) -> None:
        """Store a file's chunks, and count its bytes and lines."""
        file.update(filename=(part.filename or "file.jsonl")[:255], bytes=0, lines=0)
        splitter = LineSplitter()
        while True:
            chunk = bytearray()
            while len(chunk) < CHUNK_BYTES and not part.at_eof():
                stall.reschedule(asyncio.get_running_loop().time() + STALL_SECONDS)
                chunk += await part.read_chunk(CHUNK_BYTES)
            file["bytes"] += len(chunk)
            file["lines"] += len(splitter.split(bytes(chunk)))
            _check_size(file["bytes"])
            if file["lines"] > MAX_LINES:
                raise too_large(f"A file may have at most {MAX_LINES:,} requests. Split it into several batches.")
            if not chunk:
                return
            await self._store.append(file["id"], bytes(chunk))

    async def _list_files(self, request: web.Request) -> web.Response:
        """List the owner's files."""
        return await self._list(request, "file", describe_file)

    async def _get_file(self, request: web.Request) -> web.Response:
        """Describe a file."""
        return web.json_response(describe_file(await self._find(request, "file")))

    async def _download(self, request: web.Request) -> web.StreamResponse:
        """Send a file's content. If that fails halfway, the client sees that it is shorter than announced."""
        file = await self._find(request, "file")
        response = web.StreamResponse(
            headers={"Content-Type": "application/jsonl", "Content-Disposition": "attachment"}
        )
        response.content_length = file["bytes"]
        await response.prepare(request)
        try:
            async for chunk in self._store.read_chunks(file):
                await response.write(chunk)
        except (ApiError, *STORAGE_ERRORS) as error:
            log.warning("jobs: the download of %s was cut short, and must be repeated: %s", file["id"], error)
            response.force_close()
        except ConnectionError:  # the client has left
            response.force_close()
        return response

    async def _delete_file(self, request: web.Request) -> web.Response:
        """Delete a file."""
        file = await self._find(request, "file")
        await self._store.delete_file(file["id"])
        return web.json_response({"id": file["id"], "object": "file", "deleted": True})

    # Batches

    async def _create_batch(self, request: web.Request) -> web.Response:
        """Store a batch, which is validated in the background."""
        fields, window_seconds = await _parse_batch(request)
        owner = owner_of(request, self._options)
        file = await self._store.get("file", fields["input_file_id"], owner)
        if file["purpose"] != "batch":
            raise invalid("input_file_id must name a file that was uploaded with the purpose batch.")
        self._gateway.check_server_keys()
        active = await self._store.read_active()
        if len(active) >= MAX_ACTIVE_BATCHES:
            raise full(f"{MAX_ACTIVE_BATCHES} batches are in progress, which is the limit.")
        if sum(active.values()) + file["lines"] > self._options.max_backlog:
            raise full(f"The batches in progress may have {self._options.max_backlog:,} lines (--jobs-max-backlog).")
        now = int(SYSTEM_CLOCK.time())
        batch = {
            **fields,
            "id": new_id(BATCH_PREFIX),
            "owner": owner,
            "status": "validating",
            "policy": "",
            "created_at": now,
            "expires_at": now + window_seconds,
            "enqueued_line": 0,
            "is_enqueued": False,
            "total": 0,
            "completed": 0,
            "failed": 0,
            "headers": kept_headers(request, (*CALLER_HEADERS, *self._options.kept_headers)),
        }
        await self._store.create_batch(batch, file["lines"])
        return web.json_response(describe_batch(batch))

    async def _list_batches(self, request: web.Request) -> web.Response:
        """List the owner's batches."""
        return await self._list(request, "batch", describe_batch)

    async def _get_batch(self, request: web.Request) -> web.Response:
        """Describe a batch."""
        return web.json_response(describe_batch(await self._find(request, "batch")))

    async def _cancel_batch(self, request: web.Request) -> web.Response:
        """Have a batch cancelled."""
        batch = await self._find(request, "batch")
        fields = {"status": "cancelling", "cancelling_at": int(SYSTEM_CLOCK.time())}
        await self._store.set_fields(batch["id"], "validating in_progress", **fields)
        batch = await self._find(request, "batch")
        if batch["status"] not in ("cancelling", "cancelled"):
            raise ApiError(
                HTTPStatus.CONFLICT, "batch_ended", f"The batch cannot be cancelled: it is {batch['status']}."
            )
        return web.json_response(describe_batch(batch))


def _check_size(size: int) -> None:
    """Raise `ApiError` if a file has too many bytes."""
    if size > MAX_FILE_BYTES:
        raise too_large(f"A file may have at most {MAX_FILE_BYTES >> 20} MiB. Split it into several batches.")


async def _parse_batch(request: web.Request) -> tuple[Record, int]:
    """Return the fields of a new batch, and its completion window in seconds. Raise `ApiError` if one is invalid."""
    try:
        async with asyncio.timeout(STALL_SECONDS):
            given = await request.json()
        fields = {name: given[name].strip() for name in ("input_file_id", "endpoint")}
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise invalid("Send a JSON object with input_file_id, endpoint and completion_window.") from error
    except TimeoutError:
        raise stalled() from None
    fields["endpoint"] = f"/{fields['endpoint'].removeprefix('/')}"
    if len(fields["endpoint"]) > MAX_METADATA_BYTES or not _ENDPOINT.fullmatch(fields["endpoint"]):
        raise invalid("endpoint must be a path, such as /v1/chat/completions.")
    fields["metadata"] = given.get("metadata")
    if not isinstance(fields["metadata"], dict | None) or len(to_json(fields["metadata"])) > MAX_METADATA_BYTES:
        raise invalid(f"metadata must be an object of at most {MAX_METADATA_BYTES >> 10} KiB.")
    fields["completion_window"] = given.get("completion_window", "24h")
    with suppress(ValueError):
        if 1 <= (seconds := duration_seconds(fields["completion_window"])) <= MAX_DUE_SECONDS:
            return fields, int(seconds)
    raise invalid("completion_window must be a duration, such as 24h.")
