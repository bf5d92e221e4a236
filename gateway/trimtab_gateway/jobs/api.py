"""The HTTP interface of jobs: submit, poll, fetch the result, cancel and erase."""

from __future__ import annotations

import asyncio
import re
import secrets
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from hashlib import sha256
from http import HTTPStatus
from typing import Any

from aiohttp import web

from trimtab.errors import QueueError
from trimtab.queue import Status
from trimtab.queue.protocol import MAX_DUE_SECONDS, MAX_PRIORITY
from trimtab_common.policy.quantity import duration_seconds
from trimtab_gateway.envoy_config.job_routes import JOBS_PATH, MAX_WAIT_SECONDS
from trimtab_gateway.jobs.errors import ApiError, invalid, not_found
from trimtab_gateway.jobs.formats import RESULT_HEAD_BYTES, StoredResponse
from trimtab_gateway.jobs.gateway import Gateway
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.status import PENDING_STATES, describe_job
from trimtab_gateway.jobs.storage import Storage
from trimtab_gateway.jobs.submission import Submissions, owner_of
from trimtab_gateway.jobs.webhooks import Webhooks
from trimtab_gateway.request.headers import KEY_HEADERS, PRIORITY_HEADER, Request

WEBHOOK_HEADER = "x-trimtab-webhook"
DEADLINE_HEADER = "x-trimtab-deadline"
_JOB_ID = re.compile(r"(job_[0-9a-f]{32})(?:\.([^.]+)\.(.+))?")
_WAIT = re.compile(r"""(?:^|[\s,;])wait\s*[=:]\s*"?([0-9]{1,9})""", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class _JobName:
    """Where a job is stored. Its owner is part of `queue_id`, so no other tenant can name it."""

    public_id: str
    policy: str
    queue_id: str


class JobApi:
    """The handlers.

    Args:
        stopping: ends all waits, so that they do not delay a shutdown.
    """

    def __init__(
        self, options: JobOptions, storage: Storage, gateway: Gateway, webhooks: Webhooks, stopping: asyncio.Event
    ) -> None:
        self._options = options
        self._storage = storage
        self._gateway = gateway
        self._webhooks = webhooks
        self._stopping = stopping
        self._submissions = Submissions(options)

    def routes(self) -> list[web.RouteDef]:
        """Return the routes. The last takes any POST, because Envoy sends only those that ask for a job."""
        return [
            web.get(f"{JOBS_PATH}/{{id}}", self._get),
            web.get(f"{JOBS_PATH}/{{id}}/result", self._get_result),
            web.delete(f"{JOBS_PATH}/{{id}}", self._delete),
            web.post("/{path:(?!trimtab/jobs|v1/files|v1/batches)[\\s\\S]*}", self._submit),
        ]

    async def _submit(self, request: web.Request) -> web.Response:
        """Store a request, and answer 202."""
        webhook = self._webhooks.check_url(request.headers.get(WEBHOOK_HEADER, ""))
        priority = _parse_priority(request)
        deadline = _parse_deadline(request)
        with self._submissions.buffer() as body:
            stored = await self._submissions.read(request, body, webhook)
            policy = await self._gateway.find_queue(stored)
            job = self._name(request, policy, _new_token(request))
            following = self._webhooks.follow(policy, job.queue_id, job.public_id, webhook)
            async with following if webhook else nullcontext():
                queue = self._storage.jobs(policy)
                await queue.enqueue(stored.pack(), id=job.queue_id, priority=priority, deadline=deadline)
        del stored, body  # the wait may be long
        document = await self._describe(request, job)
        if any(name in request.headers for name in KEY_HEADERS):
            document["warning"] = "Your API key is not stored. If the servers need one, use --server-keys-file."
        headers = {"Location": f"{JOBS_PATH}/{job.public_id}", "Preference-Applied": "respond-async"}
        return web.json_response(document, status=HTTPStatus.ACCEPTED, headers=headers)

    async def _get(self, request: web.Request) -> web.Response:
        """Describe a job."""
        return web.json_response(await self._describe(request, self._find(request)))

    async def _get_result(self, request: web.Request) -> web.Response:
        """Return the server's response, or an error that says why there is none."""
        job = self._find(request)
        await self._wait(request, job)
        status = await self._read_status(job, result_bytes=None)
        if status.state in PENDING_STATES:
            message = f"The job is {status.state}. Try again, or wait for it with the header Prefer: wait=60."
            raise ApiError(HTTPStatus.CONFLICT, "job_pending", message, retry_after_seconds=1)
        if status.state == "failed":
            raise ApiError(HTTPStatus.BAD_GATEWAY, "job_failed", f"The job failed: {status.reason}.")
        if status.state != "succeeded":
            raise ApiError(HTTPStatus.GONE, f"job_{status.state}", f"The job has no result: it is {status.state}.")
        response = StoredResponse.unpack(status.result or b"")
        headers = {**response.headers, "Content-Disposition": "attachment"}
        return web.Response(status=response.status, headers=headers, body=response.body)

    async def _delete(self, request: web.Request) -> web.Response:
        """Cancel a pending job, or erase one that has ended."""
        job = self._find(request)
        queue = self._storage.jobs(job.policy)
        status = await self._read_status(job)
        if status.state in PENDING_STATES:
            await queue.cancel(job.queue_id)
            status = await self._read_status(job)
            return web.json_response({**describe_job(job.public_id, status), "deleted": False})
        await queue.delete(job.queue_id)
        return web.json_response({**describe_job(job.public_id, status), "deleted": True})

    def _name(self, request: web.Request, policy: str, token: str) -> _JobName:
        """Return the names of a job of the request's owner."""
        owner = owner_of(request, self._options)
        public_id = token if self._options.is_standalone else f"{token}.{policy.replace('/', '.')}"
        return _JobName(public_id, policy, f"{token}@{owner}" if owner else token)

    def _find(self, request: web.Request) -> _JobName:
        """Return the names of the job in a request's path. Raise `ApiError` if it cannot be one of this gateway."""
        match = _JOB_ID.fullmatch(request.match_info["id"].lower())
        if match is None:
            raise not_found("job")
        policy = f"{match[2]}/{match[3]}" if match[2] else self._options.home
        if policy not in self._gateway.queues:
            raise not_found("job")
        return self._name(request, policy, match[1])

    async def _describe(self, request: web.Request, job: _JobName) -> dict[str, Any]:
        """Describe a job, after waiting for its end for as long as the request prefers."""
        await self._wait(request, job)
        return describe_job(job.public_id, await self._read_status(job))

    async def _read_status(self, job: _JobName, result_bytes: int | None = RESULT_HEAD_BYTES) -> Status:
        """Return a job's status. Raise `ApiError` if it is unknown."""
        (status,) = await self._storage.jobs(job.policy).statuses([job.queue_id], result_bytes=result_bytes)
        if status is None:
            raise not_found("job")
        return status

    async def _wait(self, request: web.Request, job: _JobName) -> None:
        """Wait until a job ends, or for the time in `Prefer: wait` (RFC 7240)."""
        match = _WAIT.search(",".join(request.headers.getall("Prefer", ())))
        if match is None:
            return

        async def wait_for_end() -> None:
            """Wait for any outcome, which the status then describes."""
            with suppress(QueueError):
                await self._storage.jobs(job.policy).wait(job.queue_id, min(int(match[1]), MAX_WAIT_SECONDS))

        waits = [asyncio.create_task(wait_for_end()), asyncio.create_task(self._stopping.wait())]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()


def _new_token(request: web.Request) -> str:
    """Return a new job's id: random, or the same for each request with one `Idempotency-Key`."""
    key = request.headers.get("Idempotency-Key", "").strip().strip('"')
    digits = sha256(key.encode(errors="surrogateescape")).hexdigest()[:32] if key else secrets.token_hex(16)
    return f"job_{digits}"


def _parse_priority(request: web.Request) -> int:
    """Return a job's priority among jobs. Raise `ApiError` if it is invalid."""
    priority = Request({PRIORITY_HEADER: request.headers.get(PRIORITY_HEADER, "")}, has_body=False).priority
    if priority is None:
        raise invalid(f"Invalid {PRIORITY_HEADER}; expected high, normal, low or an integer.", "invalid_priority")
    return min(max(priority, -MAX_PRIORITY), MAX_PRIORITY)


def _parse_deadline(request: web.Request) -> float | None:
    """Return the seconds after which a job is not started, if there is a limit. Raise `ApiError` if it is invalid."""
    text = request.headers.get(DEADLINE_HEADER, "").strip()
    if not text:
        return None
    with suppress(ValueError):
        seconds = duration_seconds(f"{text}s" if text.replace(".", "", 1).isdecimal() else text)
        if 0 < seconds <= MAX_DUE_SECONDS:
            return seconds
    raise invalid(f"Invalid {DEADLINE_HEADER}; expected a duration such as 90s or 2h.", "invalid_deadline")
