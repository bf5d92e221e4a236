"""The gateway as its jobs process sees it: the picker's services, and Envoy's listener for jobs."""

import json
import re
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from http import HTTPStatus

import aiohttp
from multidict import CIMultiDict
from yarl import URL

from trimtab.integrations.streams import ErrorEventScanner, is_event_stream
from trimtab_common.jobs.summary import public_id
from trimtab_gateway.envoy_config.job_routes import CAUSE_HEADER
from trimtab_gateway.envoy_config.request_log import JOB_ID_HEADER
from trimtab_gateway.jobs.aborts import ABORT_ERROR, find_abort_status
from trimtab_gateway.jobs.completion import POLL_TIMEOUT_SECONDS, Get, WorkFailure, await_completion
from trimtab_gateway.jobs.errors import ApiError, invalid, unavailable
from trimtab_gateway.jobs.formats import STREAM_ERROR, StoredRequest, StoredResponse
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.registry import Registry
from trimtab_gateway.jobs.server_pages import TUNNEL_ERROR, ServerPages
from trimtab_gateway.jobs.services import Capacity, Services
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.pool.apps import OPENAPI_PATH, is_html
from trimtab_gateway.request.headers import ACCESS_HEADER, JOB_HEADER, MODELS_HEADER, SERVICE_HEADER
from trimtab_gateway.request.hop_by_hop import HOP_BY_HOP_PATTERN
from trimtab_gateway.request.job_check import CHECK_HEADER, PAGE_STEP, JobCheck

MAX_RESULT_BYTES = 128 << 20
MAX_HEADER_BYTES = 1 << 17
"""More than Envoy lets through."""
_UNSTORED_HEADER = re.compile(
    rf"{HOP_BY_HOP_PATTERN}|content-length|date|proxy-.*|server|set-cookie|trailer"
    rf"|x-envoy-.*|{CAUSE_HEADER}|{CHECK_HEADER}",
    re.IGNORECASE,
)
"""Response headers that describe one transfer, and cookies, which may be credentials."""
_QUERY_TIMEOUT = aiohttp.ClientTimeout(total=40)  # the search for an unknown model takes up to 30 s
_JOB_TIMEOUT = aiohttp.ClientTimeout(sock_connect=5, sock_read=3660)  # Envoy ends a silent response after an hour
_POLL_TIMEOUT = aiohttp.ClientTimeout(total=POLL_TIMEOUT_SECONDS)
_NOT_FOR_POLLS = ("accept", "content-", ACCESS_HEADER, MODELS_HEADER)
"""Prefixes of a job's headers. A poll may read a listing that the job's key may not, and shows its client none."""
_REJECTION_STATUSES = (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.UNSUPPORTED_MEDIA_TYPE)
_RESET_FLAGS = frozenset(("UC", "UR", "UPE"))
"""Envoy's response flags for a connection that broke after the request was sent."""


class ResultTooLarge(Exception):
    """A response is larger than `MAX_RESULT_BYTES`."""


@dataclass(frozen=True, slots=True)
class Reply:
    """What Envoy returned for a job.

    Attributes:
        is_from_server: false for an error of Envoy or the picker.
        was_reset: whether a server closed the connection while it had the request.
        server: its address; empty if none got the request.
        stream_status: the status for which a stream's error event or an abort stands; 0 if there is none.
        check: its engine, and how to tell whether the work was done.
        failure: what that check has found.
        lacks_route: whether it is a rejection, and the server's OpenAPI document lacks the route.
    """

    response: StoredResponse
    is_from_server: bool
    was_reset: bool
    server: str = ""
    stream_status: int = 0
    check: JobCheck | None = None
    failure: WorkFailure | None = None
    lacks_route: bool = False

    @property
    def is_rejection(self) -> bool:
        """Whether a server has refused the route, and not with a page that a proxy could have sent."""
        return self.is_from_server and self.response.status in _REJECTION_STATUSES and not is_html(self.response.body)


class Gateway:
    """Calls the picker and Envoy.

    Attributes:
        queues: the capacity behind each queue, by its policy, as of the last `refresh`.
    """

    def __init__(self, options: JobOptions, storage: Storage) -> None:
        self.registry = Registry(options, storage)
        self.services = Services(is_standalone=options.is_standalone)
        self._options = options
        self._picker = aiohttp.ClientSession(timeout=_QUERY_TIMEOUT)
        self._envoy = aiohttp.ClientSession(
            connector=aiohttp.UnixConnector(options.envoy_socket, limit=0),
            timeout=_JOB_TIMEOUT,
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("Accept-Encoding", "Content-Type"),
            max_field_size=MAX_HEADER_BYTES,
        )
        self._pages = ServerPages()
        self._needs_key: dict[str, bool] = {}  # for each service
        self.queues: dict[str, Capacity] = {}

    async def close(self) -> None:
        """Close the connections."""
        await self._picker.close()
        await self._envoy.close()

    async def refresh(self) -> None:
        """Read the picker's services."""
        async with self._picker.get(self._options.services_url, raise_for_status=True) as response:
            services = (await response.json())["services"]
        self._needs_key = {service["policy"]: service["needs_key"] for service in services}
        self.services.update(services)
        self.queues = {queue: self.services.capacity(queue) for queue in await self.registry.exchange(self.services)}

    def has_service(self, queue: str) -> bool:
        """Return whether a queue exists, and is no orphan."""
        return queue in self.queues and queue not in self.registry.orphans

    def check_server_keys(self) -> None:
        """Raise `ApiError` if no job could run, because all servers need a key that the gateway lacks."""
        if self._needs_key and all(self._needs_key.values()):
            raise _missing_key()

    async def find_queue(self, request: StoredRequest) -> str:
        """Return the policy in whose queue a request belongs. Raise `ApiError` if it could never run."""
        service = next(iter(self._needs_key), "")
        if len(self._needs_key) > 1 or ACCESS_HEADER in request.headers:
            try:
                service = await self._find_service(request)
            except ApiError as error:
                fleet = self.services.capacity(self._options.home)
                if error.code == "model_not_found" and fleet.has_unhealthy_servers:
                    return self._options.home  # its service is not known yet
                raise
        if self._needs_key.get(service):
            raise _missing_key()
        if self._options.is_standalone and not self.has_service(service):  # it may be newer than the last reading
            with suppress(aiohttp.ClientError, TimeoutError):
                await self.refresh()
            return service if service in self.queues else self._options.home
        if not service:
            raise unavailable("The gateway knows no service yet.")
        if not self.has_service(service):
            raise invalid(f"The service {service} accepts no jobs. Add `jobs: {{}}` to its policy.", "jobs_disabled")
        return service

    async def _find_service(self, request: StoredRequest) -> str:
        """Ask the picker which service would get a request. Raise `ApiError` with its answer if there is none."""
        try:
            response = (await self._post(request, {JOB_HEADER: "find"}, _QUERY_TIMEOUT)).response
            document = json.loads(response.body)
            if response.status == HTTPStatus.OK:
                is_open_choice = self._options.is_standalone and not document["is_certain"]
                return self._options.home if is_open_choice else str(document["policy"])
            raise ApiError(response.status, document["error"]["code"], document["error"]["message"])
        except (aiohttp.ClientError, TimeoutError, ValueError, LookupError, TypeError) as error:
            raise unavailable("The gateway could not find the request's service. Try again.") from error

    async def send(
        self, policy: str, request: StoredRequest, job_id: str, failed_on: str = "", service: str = ""
    ) -> Reply:
        """Run a job of a policy's queue, if possible on another address than `failed_on`, and wait for any task.

        Only `service` gets it, if one is given. May raise `ResultTooLarge`, `aiohttp.ClientError` or `TimeoutError`.
        """
        is_standalone = self._options.is_standalone
        headers = {
            JOB_HEADER: f"run {failed_on}".strip(),
            JOB_ID_HEADER: public_id(job_id, policy, is_standalone=is_standalone),
        }
        if service and not (is_standalone and request.headers.get(SERVICE_HEADER)):
            headers[SERVICE_HEADER] = service
        if request.origin:
            headers["x-forwarded-proto"], _, headers["host"] = request.origin.partition("://")
        reply = await self._post(request, headers, _JOB_TIMEOUT)
        reply = replace(reply, response=replace(reply.response, dropped_headers=request.dropped_headers))
        if reply.check is None or reply.was_reset or not (reply.response.is_success or reply.is_rejection):
            return reply
        stored_headers = request.client | request.headers
        kept = {name: value for name, value in stored_headers.items() if not name.startswith(_NOT_FOR_POLLS)}
        poll = partial(self._poll, kept | headers | {SERVICE_HEADER: reply.check.policy})
        read_document = partial(_read_document, poll, reply.check.engine)
        if reply.is_rejection:
            lacks_route = await self._pages.lacks_route(reply.check.engine, request.target, read_document)
            return replace(reply, lacks_route=lacks_route)
        if await self._pages.is_error_page(request.target, reply.response.body, read_document):
            return replace(reply, response=replace(reply.response, status=HTTPStatus.BAD_GATEWAY, error=TUNNEL_ERROR))
        if failure := await await_completion(reply.check, reply.response.body, poll):
            return replace(reply, response=replace(reply.response, error=failure.message), failure=failure)
        return reply

    async def _poll(self, headers: dict[str, str], target: str, step: str) -> StoredResponse | None:
        """Get a page from a job's server; None unless that has answered. May raise `TimeoutError`."""
        try:
            async with self._envoy.get(
                _url_for(target), headers=headers | {JOB_HEADER: step}, allow_redirects=False, timeout=_POLL_TIMEOUT
            ) as response:
                reply = await _read_reply(response)
        except aiohttp.ClientError:
            return None
        return reply.response if reply.is_from_server and not reply.was_reset else None

    async def _post(self, request: StoredRequest, headers: dict[str, str], limits: aiohttp.ClientTimeout) -> Reply:
        """Send a request to Envoy with further headers, and read the whole response."""
        url = _url_for(request.target)
        data = aiohttp.BytesPayload(request.body)
        async with self._envoy.post(
            url, data=data, headers=request.client | request.headers | headers, allow_redirects=False, timeout=limits
        ) as response:
            return await _read_reply(response)


async def _read_document(get: Get, engine: str) -> bytes:
    """Return an engine's 2xx answer at the path of its OpenAPI document; empty if it gives none."""
    try:
        response = await get(OPENAPI_PATH, f"{PAGE_STEP} - {engine}")
    except TimeoutError, ResultTooLarge:
        return b""
    return response.body if response is not None and response.is_success else b""


def _url_for(target: str) -> URL:
    """Return the URL of a path and query, which keep their encoding."""
    path, _, query = target.partition("?")
    return URL.build(scheme="http", host="localhost", path=path, query_string=query, encoded=True)


async def _read_reply(response: aiohttp.ClientResponse) -> Reply:
    """Read a whole response. May raise `ResultTooLarge`."""
    flags, details, server, *_ = [*response.headers.get(CAUSE_HEADER, "").split(" "), "", ""]
    was_reset = not _RESET_FLAGS.isdisjoint(flags.split(","))
    scanner = ErrorEventScanner() if is_event_stream(response.headers.get("Content-Type")) else None
    stream_status = 0
    body = bytearray()
    try:
        async for chunk in response.content.iter_any():
            body += chunk
            if max(len(body), response.content_length or 0) > MAX_RESULT_BYTES:
                raise ResultTooLarge(f"the response is larger than {MAX_RESULT_BYTES >> 20} MiB")
            if scanner is not None:
                stream_status = stream_status or scanner.scan(chunk) or 0
    except aiohttp.ClientPayloadError:
        was_reset = True
    if "ndjson" in response.headers.get("Content-Type", "") and _ends_with_error(body):  # as in Ollama's own API
        stream_status = HTTPStatus.INTERNAL_SERVER_ERROR
    if response.status >= HTTPStatus.BAD_REQUEST:
        stream_status = 0
    headers = CIMultiDict(each for each in response.headers.items() if not _UNSTORED_HEADER.fullmatch(each[0]))
    error = STREAM_ERROR if stream_status else ""
    stored = StoredResponse(response.status, headers, bytes(body), error)
    if stored.is_success and (stream_status := find_abort_status(stored.body)):
        stored = replace(stored, error=ABORT_ERROR)
    check = JobCheck.unpack(response.headers.get(CHECK_HEADER, ""))
    return Reply(stored, details == "via_upstream", was_reset, server.strip("-"), stream_status, check)


def _ends_with_error(lines: bytearray) -> bool:
    """Return whether the last of some lines of JSON is an error."""
    return lines.startswith((b'{"error":"', b'{"error": "'), lines.rfind(b"\n", 0, -1) + 1)


def _missing_key() -> ApiError:
    """Build the error for servers that would refuse a job."""
    message = (
        "The servers need an API key, and a job never stores its client's key. "
        "Give the gateway the servers' key with --server-keys-file."
    )
    return invalid(message, "server_key_required")
