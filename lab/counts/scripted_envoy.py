"""Sends the picker the HTTP/2 frames of successful requests. The simulator's Envoy would leave out the gRPC server."""

import asyncio
from base64 import b64encode
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any, cast

from lab.clients.http2 import encode_request_headers, for_each_frame, grpc_message
from lab.counts.workloads import Workload
from lab.models.servers.calls import Call, Reply
from lab.models.servers.plain import Server
from trimtab_gateway.envoy import first_token
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import FirstToken, ProcessingRequest, ProcessingResponse
from trimtab_gateway.envoy.proxy import SERVED, UPLOAD_NAMESPACE
from trimtab_gateway.envoy.replies import DESTINATION, REQUEST_ID
from trimtab_gateway.grpc.connection import GrpcServer
from trimtab_gateway.grpc.frames import FRAME_HEADER, MAX_FRAME_BYTES, PREFACE, Flag, FrameKind
from trimtab_gateway.grpc.writer import MESSAGE_PREFIX
from trimtab_gateway.server import grpc_methods
from trimtab_gateway.stages import ext_proc

INLINE_BODY_BYTES = 8192
"""As in `uploads.lua`."""


class ScriptedEnvoy:
    """One connection to the picker, and that connection's transport."""

    def __init__(self, picker: Picker, servers: Sequence[Server], workload: Workload) -> None:
        self._clock = picker.directory.shared.clock
        self._servers = {server.address: server for server in servers}
        self._workload = workload
        self._stream_ids = count(1, 2)
        self._replies: defaultdict[int, asyncio.Queue[ProcessingResponse]] = defaultdict(asyncio.Queue)
        self._connection = GrpcServer(grpc_methods(picker)).create_connection()
        self._connection.connection_made(cast("asyncio.Transport", self))
        self._connection.data_received(PREFACE)
        self._send_frame(FrameKind.SETTINGS, Flag.ACK, 0, b"")
        self._send_frame(FrameKind.WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4, "big"))

    async def send_in_turn(self, calls: Sequence[Call]) -> None:
        """Send each request when the previous one has ended."""
        for call in calls:
            await self.send(call)

    async def send(self, call: Call) -> Reply:
        """Take a request through the picker to a server."""
        stream = self._open(ext_proc.PATH)
        routing = await self._route(stream, call)
        address = routing[DESTINATION]
        work = self._servers[address].submit(call)
        await (work.first_token if call.stream else work.done)
        headers = {":status": "200", "x-envoy-attempt-count": "1"}
        headers |= {"content-type": "text/event-stream"} if call.stream else _describe_json(b"{}")
        reply = await self._ask(stream, _build_head("response_headers", headers, "envoy.lb", {SERVED: address}))
        if reply.mode_override.response_body_mode:
            await self._ask(stream, {"response_body": {"body": b"{}", "end_of_stream": True}})
        if call.stream:
            report = grpc_message(FirstToken(request_id=routing[REQUEST_ID]).SerializeToString())
            self._send_frame(FrameKind.DATA, Flag.END_STREAM, self._open(first_token.PATH), report)
        status = await work.done
        self._send_frame(FrameKind.DATA, Flag.END_STREAM, stream, b"")
        return Reply(status, {}, address)

    async def _route(self, stream: int, call: Call) -> dict[str, str]:
        body = self._workload.build_body(call.number)
        headers = {":method": "POST", ":path": call.path, **_describe_json(body), **dict(call.headers)}
        upload: dict[str, str | float] = {"client": "127.0.0.1", "sent_ms": 1000 * self._clock.time()}
        if len(body) <= INLINE_BODY_BYTES and call.path.startswith("/v1/"):
            upload["body"] = b64encode(body).decode()
        reply = await self._ask(stream, _build_head("request_headers", headers, UPLOAD_NAMESPACE, upload))
        if reply.mode_override.request_body_mode:
            reply = await self._ask(stream, {"request_body": {"body": body, "end_of_stream": True}})
        (routing,) = (each.value for each in reply.dynamic_metadata.fields if each.key == "envoy.lb")
        return {field.key: field.value.string_value for field in routing.struct_value.fields}

    def _open(self, path: bytes) -> int:
        stream = next(self._stream_ids)
        self._send_frame(FrameKind.HEADERS, Flag.END_HEADERS, stream, encode_request_headers(path))
        return stream

    async def _ask(self, stream: int, fields: Mapping[str, Any]) -> ProcessingResponse:
        data = grpc_message(ProcessingRequest(**fields).SerializeToString())
        for start in range(0, len(data), MAX_FRAME_BYTES):
            self._send_frame(FrameKind.DATA, 0, stream, data[start : start + MAX_FRAME_BYTES])
        return await self._replies[stream].get()

    def _send_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        """Pack the frame here, because a call of the picker's own `frame` would be counted."""
        self._connection.data_received(FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload)

    def write(self, data: bytes) -> None:
        """Receive the picker's frames."""
        for_each_frame(data, self._on_frame)

    def _on_frame(self, kind: int, _flags: int, stream: int, payload: bytes) -> None:
        if kind == FrameKind.DATA:
            reply = ProcessingResponse.FromString(payload[MESSAGE_PREFIX.size :])
            if not reply.HasField("override_message_timeout"):
                self._replies[stream].put_nowait(reply)

    def close(self) -> None:
        """End the connection."""
        self._connection.connection_lost(None)


def _describe_json(body: bytes) -> dict[str, str]:
    return {"content-type": "application/json", "content-length": str(len(body))}


def _build_head(
    part: str, headers: Mapping[str, str], namespace: str, metadata: Mapping[str, str | float]
) -> dict[str, Any]:
    """Return the fields of a message with headers, and with one namespace of metadata."""
    pairs = [{"key": name, "raw_value": value.encode()} for name, value in headers.items()]
    fields = [
        {"key": name, "value": {"string_value" if isinstance(value, str) else "number_value": value}}
        for name, value in metadata.items()
    ]
    context = {"filter_metadata": [{"key": namespace, "value": {"fields": fields}}]}
    return {part: {"headers": {"headers": pairs}}, "metadata_context": context, "protocol_config": {}}
