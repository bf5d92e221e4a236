"""The serialized ext_proc responses that the picker sends. Frequent ones are cached."""

from __future__ import annotations

from functools import lru_cache
from typing import Literal

from trimtab_gateway.envoy.protos import HeadersResponse, HttpStatus, ImmediateResponse, ProcessingResponse

DESTINATION = "x-gateway-destination-endpoint"
SERVER_HEADER = "x-trimtab-server"
REQUEST_ID = "trimtab-request"
"""Metadata by which Envoy's access log names the request."""
MAY_RETRY = "trimtab-may-retry"
"""Metadata that lets Envoy retry a 429 or 503 once. The picker keeps the retry budget."""
REPORT = "report"
"""Metadata that asks Envoy to log a client that hangs up (`hang-up`), and also the response's id (`response-id`)."""
BUFFERED_PARTIAL = 3
"""The body mode in which the proxy sends the body in one message. Unlike BUFFERED, it never answers 413."""
ECHO_CHUNK_BYTES = 1 << 16
"""A collected body is returned to the proxy in chunks of this size, as Envoy's documentation recommends."""

Phase = Literal["request_headers", "request_body"]
Report = Literal["", "hang-up", "response-id"]

CONTINUE_RESPONSE_HEADERS = ProcessingResponse(response_headers=HeadersResponse()).SerializeToString()
NO_SERVER = ProcessingResponse(
    immediate_response=ImmediateResponse(status=HttpStatus(code=503), body=b"no model server is ready\n")
).SerializeToString()

_SEND = 1
_ID_PLACEHOLDER = b"?" * 16
"""As long as a request id, so that replacing it keeps the serialized message valid."""


def retry_later(seconds: int) -> bytes:
    """Reject the request with 503 and a Retry-After of `seconds`."""
    response = ProcessingResponse()
    response.immediate_response.status.code = 503
    response.immediate_response.body = b"the model is starting; try again in %d s\n" % seconds
    header = response.immediate_response.headers.set_headers.add().header
    header.key = "retry-after"
    header.raw_value = b"%d" % seconds
    return response.SerializeToString()


def extend_timeout(seconds: int) -> bytes:
    """Ask the proxy to wait this long for the answer to its last message."""
    response = ProcessingResponse()
    response.override_message_timeout.seconds = seconds
    return response.SerializeToString()


def route(phase: Phase, destination: str, request_id: str, *, may_retry: bool, report: Report) -> bytes:
    """Route the request to `destination`, in answer to its headers or its body."""
    return _route_template(phase, destination, may_retry, report).replace(_ID_PLACEHOLDER, request_id.encode())


@lru_cache(maxsize=4096)
def _route_template(phase: Phase, destination: str, may_retry: bool, report: Report) -> bytes:
    """Serialize a routing response with a placeholder for the request id, so that it can be cached."""
    metadata = {REQUEST_ID: _ID_PLACEHOLDER.decode(), MAY_RETRY: "yes" if may_retry else "no"}
    response = _with_destination(phase, destination, metadata)
    if report:
        # Not in envoy.lb: Envoy's Lua filter crashes on reading a namespace with an unset value, as "" would be.
        namespace = response.dynamic_metadata.fields.add(key="trimtab").value.struct_value
        namespace.fields.add(key=REPORT).value.string_value = report
    return response.SerializeToString()


@lru_cache(maxsize=4096)
def request_body(fallback_destination: str) -> bytes:
    """Ask the proxy for the request's body, and name the server to use if the picker never gets or answers it."""
    response = _with_destination("request_headers", fallback_destination, {})
    mode = response.mode_override
    mode.request_body_mode = BUFFERED_PARTIAL
    mode.response_header_mode = _SEND
    mode.response_trailer_mode = _SEND  # keeps the call open until the response has ended
    return response.SerializeToString()


def _with_destination(phase: Phase, destination: str, metadata: dict[str, str]) -> ProcessingResponse:
    """Build a response that names the destination both in a header and in dynamic metadata."""
    response = ProcessingResponse()
    header = getattr(response, phase).response.header_mutation.set_headers.add().header
    header.key = DESTINATION
    header.raw_value = destination.encode()
    namespace = response.dynamic_metadata.fields.add(key="envoy.lb").value.struct_value
    for key, value in {DESTINATION: destination, **metadata}.items():
        namespace.fields.add(key=key).value.string_value = value
    return response


def echo_request_body(body: bytes, *, is_complete: bool) -> list[bytes]:
    """Return a collected request body to a proxy that streams it through the picker."""
    replies = []
    for start in range(0, max(len(body), is_complete), ECHO_CHUNK_BYTES):
        response = ProcessingResponse()
        chunk = response.request_body.response.body_mutation.streamed_response
        chunk.body = body[start : start + ECHO_CHUNK_BYTES]
        chunk.end_of_stream = is_complete and start + ECHO_CHUNK_BYTES >= len(body)
        replies.append(response.SerializeToString())
    return replies


@lru_cache(maxsize=4096)
def name_server(address: str) -> bytes:
    """Continue the response, with a header that names the server that sent it."""
    response = ProcessingResponse()
    header = response.response_headers.response.header_mutation.set_headers.add().header
    header.key = SERVER_HEADER
    header.raw_value = address.encode()
    return response.SerializeToString()
