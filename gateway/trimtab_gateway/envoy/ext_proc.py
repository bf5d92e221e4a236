"""The endpoint picker: choose a server for each request, and count it as in flight until its response ends.

This implements Envoy's external processing (ext_proc) as specified by the Endpoint Picker Protocol of the Gateway API
Inference Extension. Each gRPC stream carries one HTTP request.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import lru_cache
from http import HTTPStatus
from ipaddress import ip_address
from secrets import token_hex
from typing import Final
from weakref import WeakSet

from trimtab import AsyncBalancer, NoEndpoints, TrimtabError
from trimtab.balancer import State, Ticket
from trimtab.balancer.base import has_alternative, retry_budget
from trimtab.integrations.streams import ErrorEventScanner, is_event_stream
from trimtab.integrations.target import SESSION_HEADER, parse_endpoint
from trimtab_gateway.admission import HoldQueue
from trimtab_gateway.envoy.protos import (
    HeadersResponse,
    HttpHeaders,
    HttpStatus,
    ImmediateResponse,
    ProcessingRequest,
    ProcessingResponse,
    ProtocolConfiguration,
    Value,
    namespace_of,
    parse_message,
)
from trimtab_gateway.grpc.stream import UNAVAILABLE, GrpcError, GrpcStream

PATH = b"/envoy.service.ext_proc.v3.ExternalProcessor/Process"
DESTINATION = "x-gateway-destination-endpoint"
SERVED = "x-gateway-destination-endpoint-served"
SUBSET = "x-gateway-destination-endpoint-subset"
REQUEST_ID = "trimtab-request"
"""Metadata by which Envoy's access log names the request."""
MAY_RETRY = "trimtab-may-retry"
"""Metadata that lets Envoy retry a 429 or 503 once. The picker keeps the retry budget."""
ABORTED_STATUS = 499
"""Status recorded for a response that ends early for an unknown reason. Like any 4xx, it only blames outliers."""
LOG_GRACE_SECONDS = 0.02
"""Time for which a finished event stream stays in flight, because its access log entry may arrive just after."""
FULL_DUPLEX_STREAMED = 4
"""The ext_proc body mode in which the processor must echo each chunk."""
PROXY_TIMEOUT_MARGIN_SECONDS = 10
"""Added to the proxy's timeout for a held request, so that the picker's 503 comes first."""
BODIES: Final = ("request_body", "response_body")
TRAILERS: Final = ("request_trailers", "response_trailers")

_connections_reporting_servers: WeakSet[object] = WeakSet()
"""Connections whose gateway has been seen to report which server answered."""


@lru_cache(maxsize=4096)
def envoy_address(endpoint: str) -> str:
    """Convert an endpoint URL to Envoy's IP:PORT form. Return "" unless it is plain HTTP with an IP address."""
    with suppress(TrimtabError, ValueError):
        parts = parse_endpoint(endpoint)
        ip_address(parts.hostname or "")
        if parts.scheme == "http":
            return parts.netloc if parts.port else f"{parts.netloc}:80"
    return ""


class ExtProcStream(GrpcStream):
    """One proxied HTTP request, from its headers until the response ends or the client disconnects."""

    def __init__(self, balancer: AsyncBalancer, hold_queue: HoldQueue, in_flight: dict[str, ExtProcStream]) -> None:
        super().__init__()
        self._in_flight = in_flight
        self._id = ""
        self._balancer = balancer
        self._hold_queue = hold_queue
        self._held_message: ProcessingRequest | None = None  # request headers, during a cold start
        self._ticket: Ticket | None = None
        self._status = 0  # of the server's response; 0 if the client gave up first
        self._may_retry = False
        self._scanner: ErrorEventScanner | None = None
        self._awaits_body_end = False
        self._may_be_logged = False
        self._body_modes: ProtocolConfiguration | None = None  # how the proxy sends bodies

    def on_message(self, data: bytes) -> None:
        """Handle one ext_proc message: route on request headers, record the response status, and pass bodies on."""
        message = parse_message(ProcessingRequest, data)
        if message.HasField("request_headers"):
            if self._hold_queue.is_holding or self._balancer.asleep:
                self._hold(message)
            else:
                self.send(self._pick_endpoint(message))
        elif message.HasField("response_headers"):
            self._on_response_headers(message)
            self.send(_CONTINUE_RESPONSE_HEADERS)
        else:
            part = next((name for name in BODIES + TRAILERS if message.HasField(name)), None)
            if part in ("response_body", "response_trailers"):
                self._on_response_body(message)
            response = ProcessingResponse()
            if part in BODIES and self._is_full_duplex(part):
                getattr(response, part).response.body_mutation.streamed_response.CopyFrom(getattr(message, part))
            elif part is not None:
                getattr(response, part).SetInParent()
            self.send(response.SerializeToString())

    def on_stream_closed(self) -> None:
        """Leave the hold queue and release the in-flight count, after a short grace period for event streams."""
        if self._held_message is not None:
            self._hold_queue.remove(self)
        if self._may_be_logged:
            asyncio.get_running_loop().call_later(LOG_GRACE_SECONDS, self._release_ticket)
        else:
            self._release_ticket()

    def _release_ticket(self) -> None:
        """Stop counting the request as in flight, and report its response status to the balancer."""
        self._in_flight.pop(self._id, None)
        if self._ticket is None:
            return
        if self._awaits_body_end:
            self._ticket.release_with_status(ABORTED_STATUS)
        elif self._status:
            self._ticket.release_with_status(self._status)
        else:
            self._ticket.release(None)

    def stream_failed(self, status: int) -> None:
        """Record `status` as the outcome of a response that failed after its headers reported success."""
        if self._ticket is not None and self._status:
            self._ticket.release_with_status(status)

    def _on_response_body(self, message: ProcessingRequest) -> None:
        """Scan a chunk of the response body for error events, and note whether the body is complete."""
        body = message.response_body
        if body.end_of_stream or message.HasField("response_trailers"):
            self._awaits_body_end = False
        if self._scanner is not None and (status := self._scanner.scan(body.body)):
            self.stream_failed(status)

    def needs_draining(self) -> bool:
        """Return whether the proxy may send bodies through this call, so that closing it would cut the request."""
        modes = self._body_modes
        if self._held_message is not None and self._held_message.HasField("protocol_config"):
            modes = self._held_message.protocol_config
        return modes is None or bool(modes.request_body_mode or modes.response_body_mode)

    def shed(self, reason: str) -> None:
        """Answer 503 with Retry-After if the request waits for a cold start. A failed call would become a 500."""
        if self._held_message is None:
            super().shed(reason)
            return
        self._hold_queue.remove(self)
        self.reject()
        self.finish()

    def _hold(self, message: ProcessingRequest) -> None:
        """Pause the request in the hold queue and extend the proxy's timeout, or answer 503 if the queue is full."""
        if not self._hold_queue.hold(self):
            self.send(_retry_later_response(self._hold_queue.retry_after()))
            return
        self._held_message = message
        self.paused = True
        timeout_override = ProcessingResponse()
        timeout_seconds = int(self._hold_queue.timeout_seconds) + PROXY_TIMEOUT_MARGIN_SECONDS
        timeout_override.override_message_timeout.seconds = timeout_seconds
        self.send(timeout_override.SerializeToString())

    def dispatch(self) -> None:
        """Pick a server for a held request and resume it, now that the cold start is over."""
        message = self._held_message
        self._held_message = None
        if message is not None:
            self.resume(lambda: self.send(self._pick_endpoint(message)))

    def reject(self) -> None:
        """Answer a held request with 503 and Retry-After."""
        self._held_message = None
        self.resume(lambda: self.send(_retry_later_response(self._hold_queue.retry_after())))

    def _pick_endpoint(self, message: ProcessingRequest) -> bytes:
        """Pick a server, honouring the subset hint and session header, and return the serialized ext_proc response.

        The response is a 503 if no server qualifies.

        Raises:
            GrpcError: no ranking is known yet, so the proxy should choose by itself.
        """
        if message.HasField("protocol_config"):
            self._body_modes = message.protocol_config
        hint = _metadata(message, "envoy.lb.subset_hint").get(SUBSET)
        exclude = (
            () if hint is None else self._endpoints_except({value.string_value for value in hint.list_value.values})
        )
        key = _header_value(message.request_headers, SESSION_HEADER)
        try:
            self._ticket = self._balancer.pick(exclude=exclude, key=key)
        except NoEndpoints as error:
            if self._balancer.status().state is State.NONE:
                # Without a ranking, fail open: the proxy picks a server itself, or holds the request if there is none.
                self._balancer.ask_for_servers()
                raise GrpcError(UNAVAILABLE, str(error)) from error
            return bytes(_NO_SERVER)
        budget = retry_budget(self._balancer)
        budget.deposit()
        self._may_retry = budget.allows_retry() and has_alternative(self._balancer)
        self._id = token_hex(8)
        self._in_flight[self._id] = self
        return _routing_response(envoy_address(self._ticket.endpoint), self._id, may_retry=self._may_retry)

    def _on_response_headers(self, message: ProcessingRequest) -> None:
        """Record the response status and any retry, and move the in-flight count if a different server answered."""
        served_value = _metadata(message, "envoy.lb").get(SERVED)
        served = "" if served_value is None else served_value.string_value
        if served:
            _connections_reporting_servers.add(self.connection)
        status = _int_header(message.response_headers, ":status")
        # If a gateway normally reports the server but does not here, it generated the error itself.
        reports_servers = self.connection in _connections_reporting_servers
        is_from_server = status < HTTPStatus.BAD_REQUEST or served or not reports_servers
        self._status = status if is_from_server else 0
        self._expect_body(message.response_headers)
        attempts = _int_header(message.response_headers, "x-envoy-attempt-count")
        if attempts > 1 and self._may_retry:
            retry_budget(self._balancer).withdraw()
        if self._ticket is None or served in ("", envoy_address(self._ticket.endpoint)):
            return
        # Another server answered: the chosen one refused or was unreachable, or the proxy does not know it yet.
        self._ticket.release(ok=False if attempts > 1 else None)
        try:
            self._ticket = self._balancer.pick(exclude=self._endpoints_except({served}))
        except NoEndpoints:
            self._ticket = None

    def _expect_body(self, headers: HttpHeaders) -> None:
        """Prepare to detect failures in the body of a 2xx response, by scanning it or through Envoy's access log."""
        if not HTTPStatus.OK <= self._status < HTTPStatus.MULTIPLE_CHOICES or headers.end_of_stream:
            return
        has_events = is_event_stream(_header_value(headers, "content-type"))
        if self._is_full_duplex("response_body"):
            self._awaits_body_end = self._body_modes is not None
            self._scanner = ErrorEventScanner() if has_events else None
        else:
            self._may_be_logged = has_events

    def _is_full_duplex(self, body: str) -> bool:
        """Return whether chunks of this body must be echoed to the proxy. That is the Inference Extension's default."""
        return self._body_modes is None or getattr(self._body_modes, f"{body}_mode") == FULL_DUPLEX_STREAMED

    def _endpoints_except(self, addresses: set[str]) -> list[str]:
        """Return the balancer's endpoints whose IP:PORT is not in `addresses`."""
        return [name for name in self._balancer.status().endpoints if envoy_address(name) not in addresses]


_CONTINUE_RESPONSE_HEADERS = ProcessingResponse(response_headers=HeadersResponse()).SerializeToString()
_NO_SERVER = ProcessingResponse(
    immediate_response=ImmediateResponse(status=HttpStatus(code=503), body=b"no model server is ready\n")
).SerializeToString()


def _retry_later_response(seconds: int) -> bytes:
    """Serialize an ext_proc response that rejects the request with 503 and a Retry-After of `seconds`."""
    response = ProcessingResponse()
    response.immediate_response.status.code = 503
    response.immediate_response.body = b"the model is starting; try again in %d s\n" % seconds
    header = response.immediate_response.headers.set_headers.add().header
    header.key = "retry-after"
    header.raw_value = b"%d" % seconds
    return bytes(response.SerializeToString())


def _routing_response(destination: str, request_id: str, *, may_retry: bool) -> bytes:
    """Serialize the ext_proc response that routes a request to `destination`."""
    return _routing_template(destination, may_retry=may_retry).replace(_ID_PLACEHOLDER, request_id.encode())


_ID_PLACEHOLDER = b"?" * 16
"""As long as a request id, so that replacing it keeps the serialized message valid."""


@lru_cache(maxsize=4096)
def _routing_template(destination: str, *, may_retry: bool) -> bytes:
    """Serialize a routing response for `destination` with a placeholder for the request id, so it can be cached."""
    response = ProcessingResponse()
    header = response.request_headers.response.header_mutation.set_headers.add().header
    header.key = DESTINATION
    header.raw_value = destination.encode()
    metadata = response.dynamic_metadata.fields.add(key="envoy.lb").value.struct_value
    metadata.fields.add(key=DESTINATION).value.string_value = destination
    metadata.fields.add(key=REQUEST_ID).value.string_value = _ID_PLACEHOLDER.decode()
    metadata.fields.add(key=MAY_RETRY).value.string_value = "yes" if may_retry else "no"
    return bytes(response.SerializeToString())


def _metadata(message: ProcessingRequest, namespace: str) -> dict[str, Value]:
    """Return the dynamic metadata that the proxy attached to a message under this namespace."""
    return namespace_of(message.metadata_context, namespace)


def _header_value(headers: HttpHeaders, name: str) -> str | None:
    """Return the first value of an HTTP header, or None. `name` is lower case and is matched case-insensitively."""
    for header in headers.headers.headers:
        if header.key.lower() == name:
            return header.raw_value.decode("latin-1") or str(header.value)
    return None


def _int_header(headers: HttpHeaders, name: str) -> int:
    """Return an HTTP header's value as an integer, or 0 if it is absent or not a number."""
    text = _header_value(headers, name) or ""
    return int(text) if text.isdecimal() and len(text) < 10 else 0
