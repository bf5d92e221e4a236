"""The gateway as its jobs process sees it: the picker's services, and Envoy's listener for jobs."""

from __future__ import annotations

import json
from dataclasses import dataclass
from http import HTTPStatus

import aiohttp
from yarl import URL

from trimtab_gateway.envoy_config.job_routes import CAUSE_HEADER
from trimtab_gateway.jobs.errors import ApiError, invalid, unavailable
from trimtab_gateway.jobs.formats import RESULT_HEADERS, StoredRequest, StoredResponse
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.request.headers import ACCESS_HEADER, JOB_HEADER, SERVICE_HEADER

MAX_RESULT_BYTES = 128 << 20
_QUERY_TIMEOUT = aiohttp.ClientTimeout(total=40)  # the search for an unknown model takes up to 30 s
_JOB_TIMEOUT = aiohttp.ClientTimeout(sock_connect=5, sock_read=3660)  # Envoy ends a silent response after an hour
_RESET_FLAGS = frozenset(("UC", "UR", "UPE"))
"""Envoy's response flags for a connection that broke after the request was sent."""


class ResultTooLarge(Exception):
    """A response is larger than `MAX_RESULT_BYTES`."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """The servers behind one queue.

    Attributes:
        job_slots: how many jobs keep them busy.
    """

    servers: int = 0
    healthy_servers: int = 0
    job_slots: int = 0

    @property
    def has_unhealthy_servers(self) -> bool:
        """Whether a server is down, so that its models may be unknown."""
        return self.healthy_servers < self.servers


@dataclass(frozen=True, slots=True)
class Reply:
    """What Envoy returned for a job.

    Attributes:
        is_from_server: false for an error of Envoy or the picker.
        was_reset: whether a server closed the connection while it had the request.
    """

    response: StoredResponse
    is_from_server: bool
    was_reset: bool


class Gateway:
    """Calls the picker and Envoy.

    Attributes:
        queues: the capacity behind each queue, by its policy, as of the last `refresh`.
    """

    def __init__(self, options: JobOptions) -> None:
        self._options = options
        self._picker = aiohttp.ClientSession(timeout=_QUERY_TIMEOUT)
        self._envoy = aiohttp.ClientSession(
            connector=aiohttp.UnixConnector(options.envoy_socket, limit=0),
            timeout=_JOB_TIMEOUT,
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("Accept-Encoding", "Content-Type"),
        )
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
        groups = {service["policy"]: [service] for service in services if service["accepts_jobs"]}
        if self._options.has_one_queue:
            groups = {self._options.home: services}
        self.queues = {
            policy: Capacity(*(sum(service[name] for service in group) for name in Capacity.__slots__))
            for policy, group in groups.items()
        }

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
                only_queue = self.queues.get(self._options.home, Capacity())
                if error.code == "model_not_found" and only_queue.has_unhealthy_servers:
                    return self._options.home
                raise
        if self._needs_key.get(service):
            raise _missing_key()
        if self._options.has_one_queue:
            return self._options.home
        if not service:
            raise unavailable("The gateway knows no service yet.")
        if service not in self.queues:
            raise invalid(f"The service {service} accepts no jobs. Add `jobs: {{}}` to its policy.", "jobs_disabled")
        return service

    async def _find_service(self, request: StoredRequest) -> str:
        """Ask the picker which service would get a request. Raise `ApiError` with its answer if there is none."""
        try:
            response = (await self._post(request, {JOB_HEADER: "find"}, _QUERY_TIMEOUT)).response
            document = json.loads(response.body)
            if response.status == HTTPStatus.OK:
                return str(document["policy"])
            raise ApiError(response.status, document["error"]["code"], document["error"]["message"])
        except (aiohttp.ClientError, TimeoutError, ValueError, LookupError, TypeError) as error:
            raise unavailable("The gateway could not find the request's service. Try again.") from error

    async def send(self, policy: str, request: StoredRequest) -> Reply:
        """Run a job of a policy's queue. May raise `ResultTooLarge`, `aiohttp.ClientError` or `TimeoutError`."""
        service = {} if self._options.has_one_queue else {SERVICE_HEADER: policy}
        return await self._post(request, {**service, JOB_HEADER: "run"}, _JOB_TIMEOUT)

    async def _post(self, request: StoredRequest, headers: dict[str, str], limits: aiohttp.ClientTimeout) -> Reply:
        """Send a request to Envoy with further headers, and read the whole response."""
        path, _, query = request.target.partition("?")
        url = URL.build(scheme="http", host="localhost", path=path, query_string=query, encoded=True)
        data = aiohttp.BytesPayload(request.body)
        async with self._envoy.post(
            url, data=data, headers=request.headers | headers, allow_redirects=False, timeout=limits
        ) as response:
            body = bytearray()
            async for chunk in response.content.iter_any():
                body += chunk
                if max(len(body), response.content_length or 0) > MAX_RESULT_BYTES:
                    raise ResultTooLarge(f"the response is larger than {MAX_RESULT_BYTES >> 20} MiB")
        kept = {name: response.headers[name] for name in RESULT_HEADERS if name in response.headers}
        flags, _, details = response.headers.get(CAUSE_HEADER, "").partition(" ")
        was_reset = not _RESET_FLAGS.isdisjoint(flags.split(","))
        return Reply(StoredResponse(response.status, kept, bytes(body)), details == "via_upstream", was_reset)


def _missing_key() -> ApiError:
    """Build the error for servers that would refuse a job."""
    message = (
        "The servers need an API key, and a job never stores its client's key. "
        "Give the gateway the servers' key with --server-keys-file."
    )
    return invalid(message, "server_key_required")
