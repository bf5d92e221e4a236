"""Envoy's end of an ext_proc stream. It passes serialized messages to the real handler, without HTTP/2."""

import asyncio
import json
from base64 import b64encode
from collections import deque
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, cast

from lab.models.servers.calls import Call, Reply
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import ProcessingRequest, ProcessingResponse, ProtocolConfiguration, UploadSize
from trimtab_gateway.envoy.proxy import FIRST_ATTEMPT, SERVED, UPLOAD_NAMESPACE
from trimtab_gateway.grpc.call import Call as GrpcCall
from trimtab_gateway.stages import ext_proc

type Headers = tuple[tuple[str, str], ...]
ROUTING_NAMESPACE = "envoy.lb"
UPLOAD_REPORT_SECONDS = 15
"""As in `uploads.lua`."""
FROM_SERVER = "via_upstream"
"""The details of a response that the picker has got from a server."""


class LocalReply(Exception):
    """The picker has answered the request by itself."""

    def __init__(self, reply: Reply) -> None:
        self.reply = reply


class ExtProcStream:
    """One request's stream. Each of its coroutines may raise `LocalReply`."""

    def __init__(self, picker: Picker) -> None:
        self._picker = picker
        self._transport = _Transport()
        self._call = GrpcCall(partial(ext_proc.handle, picker))
        self._call.connection = cast("Any", self._transport)

    @property
    def has_unread_reply(self) -> bool:
        """Whether the picker has sent a message that no coroutine has taken."""
        return bool(self._transport.replies)

    async def upload(self, call: Call) -> None:
        """Show the picker the headers of a request with `upload_seconds`, and report its body's arrival."""
        upload_id = str(id(self))
        message = ProcessingRequest.FromString(_encode_request_head(call, call.encode().encode()))
        fields = message.metadata_context.filter_metadata.add(key=UPLOAD_NAMESPACE).value.fields
        fields.add(key="id").value.string_value = upload_id
        fields.add(key="reports_end")
        self._call.on_message(message.SerializeToString())
        remaining_seconds = call.upload_seconds
        while remaining_seconds > 0:
            await asyncio.sleep(min(remaining_seconds, UPLOAD_REPORT_SECONDS))
            remaining_seconds -= UPLOAD_REPORT_SECONDS
            if on_report := self._picker.uploads.get(upload_id):
                on_report(UploadSize(is_complete=remaining_seconds <= 0))

    async def route(self, call: Call) -> dict[str, str]:
        """Show the picker a request, and return the routing metadata once it has chosen a server."""
        body = call.encode().encode() if call.method == "POST" else b""
        encode = _encode_whole_request if call.inputs else _encode_request_head
        reply = await (self._next_reply() if call.upload_seconds else self._ask(encode(call, body)))
        if reply.mode_override.request_body_mode:
            reply = await self._ask(_encode_body("request_body", body))
        routing = next(each for each in reply.dynamic_metadata.fields[:] if each.key == ROUTING_NAMESPACE)
        return {field.key: field.value.string_value for field in routing.value.struct_value.fields[:]}

    async def respond(self, headers: Headers, body: bytes | None, served_by: str, first_attempt: str) -> None:
        """Show the picker a response, and the cause of any retry. A WebSocket's body is None."""
        body_bytes = None if body is None else len(body)
        reply = await self._ask(_encode_head("response_headers", headers, body_bytes, served_by, first_attempt))
        if body is not None and reply.mode_override.response_body_mode:
            await self._ask(_encode_body("response_body", body))

    async def wait_for(self, status: asyncio.Future[int]) -> int:
        """Wait for a server, while the picker may still end the request."""
        status.add_done_callback(self._transport.wake)
        while not status.done():
            await self._transport.wait()
            if self._transport.replies:
                self._take_reply()
        return status.result()

    def close(self) -> None:
        """End the stream, as Envoy does after the response or when the client leaves."""
        self._call.on_stream_closed()

    async def _ask(self, message: bytes) -> ProcessingResponse:
        if not self._transport.replies:
            self._call.on_message(message)
        return await self._next_reply()

    async def _next_reply(self) -> ProcessingResponse:
        while not self._transport.replies:
            await self._transport.wait()
        return self._take_reply()

    def _take_reply(self) -> ProcessingResponse:
        reply = self._transport.replies.popleft()
        if reply.HasField("immediate_response"):
            answer = reply.immediate_response
            cause = "" if answer.details == FROM_SERVER else answer.details or "picker"
            raise LocalReply(Reply(answer.status.code, json.loads(answer.body or "{}"), cause=cause))
        return reply


class _Transport:
    """Stands in for the gRPC connection of one call."""

    def __init__(self) -> None:
        self.replies: deque[ProcessingResponse] = deque()
        self._news: asyncio.Future[None] | None = None

    async def wait(self) -> None:
        if not self.replies:
            self._news = asyncio.Future()
            await self._news

    def wake(self, *_: object) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    def send(self, _call: GrpcCall, data: bytes) -> None:
        reply = ProcessingResponse.FromString(data)
        if not reply.HasField("override_message_timeout"):
            self.replies.append(reply)
            self.wake()

    def resume(self, call: GrpcCall, action: Callable[[], None]) -> None:
        call.paused = False
        action()

    def replenish(self, *_: object) -> None:
        """Do nothing, because there is no flow control."""

    expect = replenish

    def finish(self, *_: object) -> None:
        """Do nothing, because Envoy closes the stream."""


def _encode_request_head(call: Call, body: bytes) -> bytes:
    headers = ((":method", call.method), (":path", call.path), *call.headers)
    return _encode_head("request_headers", headers, None if call.is_websocket else len(body))


def _encode_whole_request(call: Call, body: bytes) -> bytes:
    """Add what `uploads.lua` and `combine.lua` show of a small request under /v1/."""
    message = ProcessingRequest.FromString(_encode_request_head(call, body))
    lines = [b"%b:%b" % (each.key.encode(), each.raw_value) for each in message.request_headers.headers.headers]
    fields = message.metadata_context.filter_metadata.add(key=UPLOAD_NAMESPACE).value.fields
    fields.add(key="headers").value.string_value = b64encode(b"\n".join(lines)).decode()
    fields.add(key="body").value.string_value = b64encode(body).decode()
    return message.SerializeToString()


@lru_cache(maxsize=1024)
def _encode_head(
    part: str, headers: Headers, body_bytes: int | None, served_by: str = "", first_attempt: str = ""
) -> bytes:
    if body_bytes and "content-type" not in dict(headers):
        headers += (("content-type", "application/json"), ("content-length", str(body_bytes)))
    pairs = [{"key": name, "raw_value": value.encode()} for name, value in headers]
    fields: dict[str, Any] = {part: {"headers": {"headers": pairs}, "end_of_stream": body_bytes == 0}}
    message = ProcessingRequest(**fields, protocol_config=ProtocolConfiguration())
    if served_by:
        routing = message.metadata_context.filter_metadata.add(key=ROUTING_NAMESPACE)
        routing.value.fields.add(key=SERVED).value.string_value = served_by
        routing.value.fields.add(key=FIRST_ATTEMPT).value.string_value = first_attempt
    return message.SerializeToString()


def _encode_body(part: str, body: bytes) -> bytes:
    fields: dict[str, Any] = {part: {"body": body, "end_of_stream": True}}
    return ProcessingRequest(**fields).SerializeToString()
