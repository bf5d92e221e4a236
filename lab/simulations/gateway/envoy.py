"""A model of Envoy with the shipped `envoy.yaml`: its retries, and what it reports to the picker."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from random import Random

from lab.models.servers.calls import HOP_SECONDS, Call, Reply, download
from lab.models.servers.plain import ERROR_PAGE, RESET, Server, State, Work
from lab.simulations.gateway.ext_proc import ExtProcStream, Headers, LocalReply
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.replies import DESTINATION, FAILOVER, MAY_RETRY, REQUEST_ID

MAX_RETRIES = 3
MAX_BACKOFF_SECONDS = 0.025
CONNECT_TIMEOUT_SECONDS = 3.5
IDLE_CONNECTION_SECONDS = 1.0
"""For this long after a host has vanished, a request is written to a pooled connection, and hangs there."""
CONNECT_FAILURE = -1
"""Stands for the status of an attempt on a server that is down."""
REFUSALS = (429, 503)
CAUSES = {CONNECT_FAILURE: "connect failure", RESET: "reset"}


@dataclass(slots=True)
class RoutedCall:
    """A request for which the picker has chosen a server."""

    call: Call
    stream: ExtProcStream
    routing: dict[str, str]
    tried: list[Server] = field(default_factory=list)
    first_attempt: str = ""


class Envoy:
    """The proxy beside one picker.

    Args:
        servers: by address. The mapping may change.

    Attributes:
        count_held: called with 1 when a request reaches the picker, and with -1 when it leaves.
    """

    def __init__(self, picker: Picker, servers: Mapping[str, Server], random: Random) -> None:
        self._picker = picker
        self._servers = servers
        self._random = random
        self._active: Counter[Server] = Counter()
        self.count_held: Callable[[int], None] = lambda _: None

    async def send(self, call: Call) -> Reply:
        """Take a request through the picker to a server."""
        await asyncio.sleep(HOP_SECONDS)
        with closing(ExtProcStream(self._picker)) as stream:
            try:
                return await download(call, await self._forward(await self._route(call, stream)))
            except LocalReply as local:
                return local.reply

    async def _route(self, call: Call, stream: ExtProcStream) -> RoutedCall:
        if call.upload_seconds:
            await stream.upload(call)
        return await self._ask_picker(call, stream)

    async def _ask_picker(self, call: Call, stream: ExtProcStream) -> RoutedCall:
        self.count_held(1)
        try:
            return RoutedCall(call, stream, await stream.route(call))
        finally:
            self.count_held(-1)

    async def _forward(self, request: RoutedCall) -> Reply:
        server = self._servers[request.routing[DESTINATION]]
        while (reply := await self._attempt(request, server)) is None:
            await asyncio.sleep(self._random.uniform(0, MAX_BACKOFF_SECONDS))
            server = self._choose_for_retry(request)
        return reply

    async def _attempt(self, request: RoutedCall, server: Server) -> Reply | None:
        """Return the client's response, or None if the request is to be retried."""
        request.tried.append(server)
        if not await connect(server):
            return await self._conclude(request, CONNECT_FAILURE, {})
        work = server.submit(request.call)
        self._active[server] += 1
        try:
            if request.call.is_websocket:
                await self._report_response(request, 101, {})
                return Reply(await request.stream.wait_for(work.done) or 502, {}, server.address)
            if work.is_error_page:
                return await self._relay_error_page(request, work)
            if work.is_streaming:
                return await self._relay_stream(request, work)
            return await self._conclude(request, await request.stream.wait_for(work.done), work.document)
        finally:
            self._active[server] -= 1
            server.disconnect(work)

    def _should_retry(self, request: RoutedCall, status: int) -> bool:
        if status == CONNECT_FAILURE:
            return len(request.tried) <= MAX_RETRIES
        if len(request.tried) > 1:
            return False
        if status in (RESET, 500):
            return FAILOVER in request.routing
        return status in REFUSALS and request.routing[MAY_RETRY] in ("yes", str(status))

    def _choose_for_retry(self, request: RoutedCall) -> Server:
        """Take the less busy of two random servers, if possible among those that the request has not tried."""
        listed = [
            self._servers[each.address] for service in self._picker.directory for each in service.pool.health.serving()
        ]
        candidates = [server for server in listed if server not in request.tried] or listed or request.tried
        return min(self._random.choices(candidates, k=2), key=self._active.__getitem__)

    async def _conclude(self, request: RoutedCall, status: int, document: dict[str, object]) -> Reply | None:
        if self._should_retry(request, status):
            if len(request.tried) == 1:
                request.first_attempt = "refused" if status in REFUSALS else "failed"
            return None
        cause = CAUSES.get(status, "")
        status = 503 if cause else status
        await self._report_response(request, status, document)
        return Reply(status, document, request.tried[-1].address, cause=cause)

    async def _report_response(self, request: RoutedCall, status: int, document: object, headers: Headers = ()) -> None:
        headers = ((":status", str(status)), ("x-envoy-attempt-count", str(len(request.tried))), *headers)
        body = None if status == 101 else json.dumps(document).encode()
        await request.stream.respond(headers, body, request.tried[-1].address, request.first_attempt)

    async def _relay_error_page(self, request: RoutedCall, work: Work) -> Reply:
        status = await request.stream.wait_for(work.done)
        await self._report_response(request, status, ERROR_PAGE, (("content-type", "text/html"),))
        return Reply(status, {}, request.tried[-1].address)

    async def _relay_stream(self, request: RoutedCall, work: Work) -> Reply:
        request_id = request.routing[REQUEST_ID]
        await self._report_response(request, 200, {}, (("content-type", "text/event-stream"),))
        try:
            await request.stream.wait_for(work.first_token)
        except asyncio.CancelledError:
            self._picker.directory.shared.assignments[request_id].on_unanswered()  # as the access log would
            raise
        first_token_at = asyncio.get_running_loop().time()
        if on_first_token := self._picker.awaiting_first_token.pop(request_id, None):
            on_first_token()
        status = await request.stream.wait_for(work.done)
        return Reply(status or 502, {}, request.tried[-1].address, first_token_at)


async def connect(server: Server) -> bool:
    """Return whether a request can be written to a server, after the time that it takes to find out."""
    if server.state is not State.VANISHED:
        return server.is_up
    if asyncio.get_running_loop().time() - server.changed_at < IDLE_CONNECTION_SECONDS:
        return True
    await asyncio.sleep(CONNECT_TIMEOUT_SECONDS)
    return False
