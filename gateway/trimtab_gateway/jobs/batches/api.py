"""The routes `/v1/files` and `/v1/batches`."""

import asyncio
import json
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from typing import Any

from aiohttp import web

from trimtab.errors import IdReused
from trimtab_common.jobs.records import BATCH_PREFIX, FILE_PREFIX, Kind, Record
from trimtab_gateway.jobs.api.caller import authorize_listing, caller_of
from trimtab_gateway.jobs.api.own_headers import split_own_headers
from trimtab_gateway.jobs.api.submission import (
    CALLER_HEADERS,
    STALL_SECONDS,
    check_header_size,
    client_of,
    kept_headers,
    origin_of,
    stalled,
)
from trimtab_gateway.jobs.batches.contents import Contents
from trimtab_gateway.jobs.batches.fields import describe_batch, describe_file, parse_batch_options, parse_file_options
from trimtab_gateway.jobs.batches.store import BatchStore
from trimtab_gateway.jobs.batches.uploads import read_form
from trimtab_gateway.jobs.batches.validation import Validator
from trimtab_gateway.jobs.errors import STORAGE_ERRORS, ApiError, invalid, not_found
from trimtab_gateway.jobs.gateway import Gateway
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.webhooks.delivery import WEBHOOK_HEADER, Webhooks
from trimtab_gateway.request.headers import PRIORITY_HEADER, Request

MAX_PAGE_SIZE = 10_000
_NOT_FOR_LINES = ("accept", "content-encoding", "content-type", "traceparent", "tracestate", "x-request-id")
"""These describe only the call that creates a batch. vLLM also refuses two requests with one id."""

log = logging.getLogger("gateway")


class BatchApi:
    """The handlers. They only read and store; `BatchRunner` does the work."""

    def __init__(
        self, options: JobOptions, store: BatchStore, contents: Contents, gateway: Gateway, webhooks: Webhooks
    ) -> None:
        self._options = options
        self._store = store
        self._contents = contents
        self._gateway = gateway
        self._webhooks = webhooks
        self._validator = Validator(store, contents, gateway)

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

    async def _find(self, request: web.Request, kind: Kind, object_id: str = "") -> Record:
        """Return a file or batch, by default the one in the path. Raise `ApiError` unless the caller may see it."""
        record = await self._store.read(kind, request.match_info.get("id", object_id))
        if record is None or not caller_of(request, self._options).covers(record["owner"]):
            raise not_found(kind)
        return record

    async def _list(self, request: web.Request, kind: Kind, describe: Callable[[Record], Any]) -> web.Response:
        """Return a page of files or batches, by default the newest first."""
        query = request.query
        limit = query.get("limit", "20" if kind == "batch" else str(MAX_PAGE_SIZE))
        if not (re.fullmatch(r"[0-9]{1,9}", limit) and 1 <= int(limit) <= MAX_PAGE_SIZE):
            raise invalid(f"limit must be a number from 1 to {MAX_PAGE_SIZE}.")
        order = query.get("order", "").strip().lower()
        if order not in ("", "asc", "desc"):
            raise invalid("order must be asc or desc.")
        owners = authorize_listing(request, self._options).owners
        page: list[Any] = []
        has_more = False
        async for record in self._store.scan(kind, owners, query.get("after", ""), is_ascending=order == "asc"):
            if query.get("purpose", "").lower() in ("", record.get("purpose")):
                if has_more := len(page) == int(limit):
                    break
                page.append(describe(record))
        ends = {"first_id": page[0]["id"] if page else None, "last_id": page[-1]["id"] if page else None}
        return web.json_response({"object": "list", "data": page, **ends, "has_more": has_more})

    # Files

    async def _upload(self, request: web.Request) -> web.Response:
        """Store a file, without holding it in memory."""
        await self._store.require_durability()
        owner = caller_of(request, self._options).tenant
        file: Record = {"id": self._store.new_id(FILE_PREFIX), "owner": owner, "purpose": "batch"}
        stored: Record = {}
        with self._contents.bodies.writing() as writer:
            try:
                form = await read_form(request, file, partial(self._contents.write, writer, file))
                seconds = parse_file_options(form, self._options.keep_seconds)
                file["idempotency_key"] = _idempotency_key(request, owner, file["digest"], file["filename"], seconds)
                stored = await self._store.create_file(file, seconds)
            finally:
                if stored.get("id") != file["id"]:
                    with suppress(*STORAGE_ERRORS):  # the chunks also expire
                        await self._store.discard_file(file["id"])
        return web.json_response(describe_file(stored))

    async def _list_files(self, request: web.Request) -> web.Response:
        """List the caller's files."""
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
        if request.method == "HEAD":
            return response
        try:
            async for chunk in self._contents.read(file):
                await response.write(chunk)
        except (ApiError, *STORAGE_ERRORS) as error:
            log.warning("jobs: the download of %s was cut short, and must be repeated: %s", file["id"], error)
            response.force_close()
        except ConnectionError:  # the client has left
            response.force_close()
        else:
            if request.transport and not request.transport.is_closing():
                with suppress(*STORAGE_ERRORS):  # the file then keeps its longer life
                    await self._store.release_output(file, self._store.keep_seconds)
        return response

    async def _delete_file(self, request: web.Request) -> web.Response:
        """Delete a file."""
        file = await self._find(request, "file")
        await self._contents.delete(file)
        return web.json_response({"id": file["id"], "object": "file", "deleted": True})

    # Batches

    async def _create_batch(self, request: web.Request) -> web.Response:
        """Store a batch, which is validated in the background."""
        batch = await self._parse_batch(request)
        stored = await self._store.find_batch(batch["idempotency_key"])
        if stored is None:
            file = await self._find(request, "file", batch["input_file_id"])
            if file["purpose"] != "batch":
                raise invalid("input_file_id must name a file that was uploaded with the purpose batch.")
            await self._store.require_durability()
            self._gateway.check_server_keys()
            self._contents.bodies.check_room()
            await self._validator.check_limits(batch, file["lines"], self._options.max_backlog)
            stored = await self._store.create_batch(batch, file["lines"])
        if stored["digest"] != batch["digest"]:
            raise IdReused((stored["id"],))
        return web.json_response(describe_batch(stored))

    async def _parse_batch(self, request: web.Request) -> Record:
        """Return the record of a new batch. Raise `ApiError` if the request is invalid."""
        _refuse_job_options(request)
        fields = parse_batch_options(await _read_json(request), self._options.keep_seconds)
        fields["webhook"] = self._webhooks.check_url(request.headers.get(WEBHOOK_HEADER, ""))
        fields["headers"] = kept_headers(request, (*CALLER_HEADERS, *self._options.kept_headers))
        own = split_own_headers(request.headers.items(), (*fields["headers"], *_NOT_FOR_LINES))
        client = own.kept | client_of(request)
        check_header_size(fields["endpoint"], client | fields["headers"])
        owner = caller_of(request, self._options).tenant
        now = int(self._store.clock.time())
        return {
            **fields,
            "id": self._store.new_id(BATCH_PREFIX),
            "owner": owner,
            "origin": origin_of(request),
            "client": client,
            "dropped_headers": own.dropped,
            "idempotency_key": _idempotency_key(request, owner),
            "digest": _digest(fields),
            "status": "validating",
            "policy": "",
            "created_at": now,
            "expires_at": now + fields["window_seconds"],
            "enqueued_line": 0,
            "is_enqueued": False,
            "total": 0,
            "completed": 0,
            "failed": 0,
        }

    async def _list_batches(self, request: web.Request) -> web.Response:
        """List the caller's batches."""
        return await self._list(request, "batch", describe_batch)

    async def _get_batch(self, request: web.Request) -> web.Response:
        """Describe a batch."""
        return web.json_response(describe_batch(await self._find(request, "batch")))

    async def _cancel_batch(self, request: web.Request) -> web.Response:
        """Have a batch cancelled."""
        batch = await self._find(request, "batch")
        fields = {"status": "cancelling", "cancelling_at": int(self._store.clock.time())}
        await self._store.set_fields(batch["id"], "validating in_progress", **fields)
        batch = await self._find(request, "batch")
        if batch["status"] not in ("cancelling", "cancelled"):
            raise ApiError(
                HTTPStatus.CONFLICT, "batch_ended", f"The batch cannot be cancelled: it is {batch['status']}."
            )
        return web.json_response(describe_batch(batch))


def _refuse_job_options(request: web.Request) -> None:
    """Raise `ApiError` for a header of single jobs that a batch cannot honour."""
    if request.headers.get("X-Trimtab-Deadline", "").strip():
        raise invalid("A batch takes no X-Trimtab-Deadline; use completion_window.", "invalid_deadline")
    priority = Request({PRIORITY_HEADER: request.headers.get(PRIORITY_HEADER, "")}, has_body=False).priority
    if priority is None or priority > 0:
        raise invalid("A batch has the lowest priority; use a shorter completion_window.", "invalid_priority")


async def _read_json(request: web.Request) -> Any:
    """Return a request's body, or None if it is not JSON. Raise `ApiError` if it stalls."""
    try:
        async with asyncio.timeout(STALL_SECONDS):
            return await request.json()
    except ValueError, LookupError, RecursionError:
        return None
    except TimeoutError:
        raise stalled() from None


def _digest(value: Any) -> str:
    """Return a hash of a JSON value that does not depend on the order of its fields."""
    return sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:32]


def _idempotency_key(request: web.Request, *scope: Any) -> str:
    """Return a name for a request's `Idempotency-Key` within a scope, or "" if it has none."""
    key = request.headers.get("Idempotency-Key", "").strip().strip('"')
    return key and _digest([key, *scope])
