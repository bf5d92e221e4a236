"""The HTTP interface of jobs: submit, poll, fetch the result, retry, cancel and erase."""

import asyncio
import re
from collections.abc import Container
from contextlib import nullcontext, suppress
from http import HTTPStatus
from typing import Any
from weakref import WeakValueDictionary

from aiohttp import web
from multidict import CIMultiDict

from trimtab.errors import QueueError
from trimtab.queue import Request as QueueRequest
from trimtab.queue import Status
from trimtab.queue.protocol import MAX_DUE_SECONDS, MAX_PRIORITY
from trimtab_common.jobs.operations import Action, JobOperations, JobRef
from trimtab_common.jobs.summary import PENDING_STATES, batch_of
from trimtab_common.policy.quantity import duration_seconds
from trimtab_gateway.envoy_config.job_routes import JOBS_PATH, MAX_WAIT_SECONDS
from trimtab_gateway.jobs.api.bulk import OperatorApi, open_operations, result_url
from trimtab_gateway.jobs.api.caller import caller_of
from trimtab_gateway.jobs.api.ids import ids_for_key, random_id
from trimtab_gateway.jobs.api.limits import LOOKUP_SHARE, WAITING_SHARE, files_for
from trimtab_gateway.jobs.api.submission import Submissions
from trimtab_gateway.jobs.errors import ApiError, invalid, not_found
from trimtab_gateway.jobs.formats import RESULT_HEAD_BYTES, StoredRequest, StoredResponse
from trimtab_gateway.jobs.gateway import Gateway
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.status import describe_dropped, describe_job
from trimtab_gateway.jobs.storage.room import Work
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.jobs.webhooks.delivery import WEBHOOK_HEADER, Webhooks
from trimtab_gateway.request.headers import KEY_HEADERS, PRIORITY_HEADER, Request
from trimtab_gateway.request.hop_by_hop import HOP_BY_HOP_HEADERS

DEADLINE_HEADER = "x-trimtab-deadline"
RESTARTED_STATES = ("failed", "cancelled", "expired")
"""A job in one of these states starts again if its `Idempotency-Key` is repeated."""
_TRANSFER_HEADERS = (*HOP_BY_HOP_HEADERS, "content-length", "trailer")
_WAIT = re.compile(r"""(?:^|[\s,;])wait\s*[=:]\s*"?([0-9]{1,9})""", re.IGNORECASE)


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
        self._submission_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._lookups = asyncio.Semaphore(files_for(LOOKUP_SHARE))
        self._waiters = asyncio.Semaphore(files_for(WAITING_SHARE))

    def routes(self) -> list[web.RouteDef]:
        """Return the routes. The last takes any POST, because Envoy sends only those that ask for a job."""
        return [
            *OperatorApi(self._options, self._storage, self._gateway, self._webhooks).routes(),
            web.get(f"{JOBS_PATH}/{{id}}", self._get),
            web.get(f"{JOBS_PATH}/{{id}}/result", self._get_result),
            web.delete(f"{JOBS_PATH}/{{id}}", self._delete),
            web.post(f"{JOBS_PATH}/{{id}}/retry", self._retry),
            web.post(f"{JOBS_PATH}/{{id}}/cancel", self._cancel),
            web.post("/{path:(?!trimtab/jobs|v1/files|v1/batches)[\\s\\S]*}", self._submit),
        ]

    async def _submit(self, request: web.Request) -> web.Response:
        """Store a request, and answer 202."""
        webhook = self._webhooks.check_url(request.headers.get(WEBHOOK_HEADER, ""))
        priority = _parse_priority(request)
        deadline = _parse_deadline(request)
        with self._submissions.buffer() as body:
            stored = await self._submissions.read(request, body, webhook)
            job = await self._store(request, stored, priority, deadline)
        dropped = describe_dropped(stored.dropped_headers)
        del stored, body  # the wait may be long
        await self._wait(request, job)
        document = await self._describe(request, job) | dropped
        if any(name in request.headers for name in KEY_HEADERS):
            document["warning"] = "Your API key is not stored. If the servers need one, use --server-keys-file."
        headers = {"Location": f"{JOBS_PATH}/{document['id']}", "Preference-Applied": "respond-async"}
        return web.json_response(document, status=HTTPStatus.ACCEPTED, headers=headers)

    async def _store(
        self, request: web.Request, stored: StoredRequest, priority: int, deadline: float | None
    ) -> JobRef:
        """Enqueue a job. Its owner is part of its id in the queue, so each tenant has its own idempotency keys."""
        owner = caller_of(request, self._options).tenant
        key = request.headers.get("Idempotency-Key", "").strip().strip('"')
        tokens = await ids_for_key(self._storage, key) if key else [random_id()]
        queue_ids = [f"{token}@{owner}" if owner else token for token in tokens]
        operations = self._open(request)
        async with self._submission_locks.setdefault(queue_ids[0], asyncio.Lock()):
            # On Kubernetes, a job's id names its policy, so each policy has its own keys.
            policy = "" if self._options.is_standalone else await self._gateway.find_queue(stored)
            earlier = await self._find_states([policy] if policy else [*self._gateway.queues], queue_ids) if key else {}
            original = next((each for each, state in earlier.items() if state not in RESTARTED_STATES), None)
            queue_id = next((each.queue_id for each in earlier), queue_ids[0])
            job = original or JobRef(policy or await self._gateway.find_queue(stored), queue_id)
            if not original:
                await self._storage.durability.require(job.policy)
            if job in earlier:
                await self._webhooks.announce_pending(job.policy, [job.queue_id])
            if earlier.get(job) == "expired":  # the queue itself restarts only failed and cancelled requests
                await operations.apply(Action.ERASE, [job])
            following = self._webhooks.follow(*job, operations.public_id(job), stored.webhook)
            work = Work.RESULT if original else Work.SUBMISSION  # a repetition keeps no room
            with self._storage.bodies.writing(work) as writer:
                payload = await writer.pack(*job, stored)
                lane = self._storage.lane_of(stored, priority=priority)
                entry = QueueRequest(payload, job.queue_id, priority, deadline, lane=lane, digest=stored.digest)
                async with following if stored.webhook else nullcontext():
                    await self._storage.index(job.policy).enqueue([entry], owner)
            await operations.apply(Action.ERASE, earlier.keys() - {job})
        return job

    async def _find_states(self, policies: list[str], queue_ids: list[str]) -> dict[JobRef, str]:
        """Return the state of each job that has one of these ids in one of these queues."""
        replies = await asyncio.gather(*(self._storage.jobs(policy).statuses(queue_ids) for policy in policies))
        return {
            JobRef(policy, status.id): status.state
            for policy, statuses in zip(policies, replies, strict=True)
            for status in filter(None, statuses)
        }

    async def _get(self, request: web.Request) -> web.Response:
        """Describe a job."""
        job = await self._find(request)
        await self._wait(request, job)
        return web.json_response(await self._describe(request, job))

    async def _get_result(self, request: web.Request) -> web.StreamResponse:
        """Return the server's response, or an error that says why there is none."""
        job = await self._find(request)
        _refuse_line(job)
        await self._wait(request, job)
        status = await self._read_status(job, result_bytes=None)
        if status.state in PENDING_STATES:
            message = f"The job is {status.state}. Try again, or wait for it with the header Prefer: wait=60."
            raise ApiError(HTTPStatus.CONFLICT, "job_pending", message, retry_after_seconds=1)
        if status.result is not None:
            response = StoredResponse.unpack(status.result)
            return await self._storage.bodies.respond(request, response, _download_headers(response))
        if status.state == "failed":
            raise ApiError(HTTPStatus.BAD_GATEWAY, "job_failed", f"The job failed: {status.reason}.")
        raise ApiError(HTTPStatus.GONE, f"job_{status.state}", f"The job has no result: it is {status.state}.")

    async def _retry(self, request: web.Request) -> web.Response:
        """Run a failed job again."""
        job = await self._find(request)
        _refuse_line(job)
        if not await self._open(request).apply(Action.RETRY, [job]):
            message = "Only a failed job whose request is still stored can be retried. Submit it again instead."
            raise ApiError(HTTPStatus.CONFLICT, "job_not_retryable", message)
        return web.json_response(await self._describe(request, job))

    async def _cancel(self, request: web.Request) -> web.Response:
        """Cancel a job. Unlike `DELETE`, this can be repeated, and never erases a result."""
        job = await self._find(request)
        await self._discard(request, Action.CANCEL, job)
        document = await self._describe(request, job)
        if document["status"] != "cancelled":
            raise ApiError(HTTPStatus.CONFLICT, "job_ended", f"The job has already {document['status']}.")
        return web.json_response(document)

    async def _delete(self, request: web.Request) -> web.Response:
        """Cancel a pending job, or erase one that has ended."""
        job = await self._find(request)
        document = await self._describe(request, job)
        if document["status"] in PENDING_STATES:
            await self._discard(request, Action.CANCEL, job)
            return web.json_response({**await self._describe(request, job), "deleted": False})
        _refuse_line(job)
        await self._discard(request, Action.ERASE, job)
        return web.json_response({**document, "deleted": True})

    async def _discard(self, request: web.Request, action: Action, job: JobRef) -> None:
        """Cancel or erase a job, and free its space."""
        await self._open(request).apply(action, [job])
        await self._storage.bodies.release(job.policy, [job.queue_id])

    def _open(self, request: web.Request, skipped: Container[str] = ()) -> JobOperations:
        """Return the caller's view of the jobs."""
        caller = caller_of(request, self._options)
        return open_operations(self._options, self._storage, self._gateway, self._webhooks, caller, skipped=skipped)

    async def _find(self, request: web.Request) -> JobRef:
        """Return the job in a request's path, preferring the caller's own. Raise `ApiError` if the caller has none."""
        tenant = caller_of(request, self._options).tenant
        search = (request.match_info["id"], request.query.get("tenant"))
        async with self._lookups:
            dormant = frozenset(self._storage.dormant)
            owner_by_job = await self._open(request, skipped=dormant).find(*search)
            if dormant and tenant not in owner_by_job.values():
                owner_by_job = await self._open(request).find(*search)
        own_jobs = [job for job, owner in owner_by_job.items() if owner == tenant]
        if not owner_by_job:
            raise not_found("job")
        if not own_jobs and len(set(owner_by_job.values())) > 1:
            message = "Several tenants have a job with this id. Add ?tenant=NAME."
            raise ApiError(HTTPStatus.CONFLICT, "ambiguous_job", message)
        return min(own_jobs or owner_by_job)

    async def _describe(self, request: web.Request, job: JobRef) -> dict[str, Any]:
        """Describe a job as a list does. A batch's line is read from the index, because it leaves the queue."""
        operations = self._open(request)
        if batch_of(job.queue_id):
            rows = await self._storage.index(job.policy).read_rows([job.queue_id])
            if not rows:
                raise not_found("job")
            return {**operations.describe(job.policy, rows[0]), "result_url": None}
        job_id = operations.public_id(job)
        owner = job.queue_id.partition("@")[2]
        url = result_url(job_id, owner, caller_of(request, self._options))
        about = {"service": job.policy, "tenant": owner or None, "batch": None, "result_url": url}
        status = await self._read_status(job)
        payload = b"" if status.result else await self._storage.read_payload(*job)
        return describe_job(job_id, status, payload) | about

    async def _read_status(self, job: JobRef, result_bytes: int | None = RESULT_HEAD_BYTES) -> Status:
        """Return a job's status. Raise `ApiError` if it is unknown."""
        (status,) = await self._storage.jobs(job.policy).statuses([job.queue_id], result_bytes=result_bytes)
        if status is None:
            raise not_found("job")
        return status

    async def _wait(self, request: web.Request, job: JobRef) -> None:
        """Wait until a job ends, or for the time in `Prefer: wait` (RFC 7240). Return at once if too many wait."""
        match = _WAIT.search(",".join(request.headers.getall("Prefer", ())))
        if match is None or self._waiters.locked():
            return

        async def wait_for_end() -> None:
            """Wait for any outcome, which the status then describes."""
            with suppress(QueueError):
                await self._storage.jobs(job.policy).wait(job.queue_id, min(int(match[1]), MAX_WAIT_SECONDS))

        waits = [asyncio.create_task(wait_for_end()), asyncio.create_task(self._stopping.wait())]
        try:
            async with self._waiters:
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()


def _refuse_line(job: JobRef) -> None:
    """Raise `ApiError` for a batch's line."""
    if batch_of(job.queue_id):
        message = "A line's outcome is in its batch's output or error file. To run it again, submit a new batch."
        raise ApiError(HTTPStatus.CONFLICT, "batch_line", message)


def _download_headers(response: StoredResponse) -> CIMultiDict[str]:
    """Return the server's headers, as those of an attachment. CORS is left to the gateway, which knows the reader."""
    headers = CIMultiDict(
        (name, value)
        for name, value in response.headers.items()
        if name.lower() not in _TRANSFER_HEADERS and not name.lower().startswith("access-control-")
    )
    parts = headers.get("Content-Disposition", "").split(";")
    parameters = parts if "=" in parts[0] else parts[1:]
    headers["Content-Disposition"] = ";".join(["attachment", *parameters])
    return headers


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
        seconds = duration_seconds(text, needs_unit=False)
        if 0 < seconds <= MAX_DUE_SECONDS:
            return seconds
    raise invalid(f"Invalid {DEADLINE_HEADER}; expected a duration such as 90s or 2h.", "invalid_deadline")
