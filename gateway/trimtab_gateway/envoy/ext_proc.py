"""Chooses a server for each request that a proxy asks about, and counts the request there until its answer has ended.

Speaks Envoy's external processing, as the Endpoint Picker Protocol of the Gateway API Inference Extension describes it. A call is one request.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import lru_cache
from http import HTTPStatus
from ipaddress import ip_address
from secrets import token_hex
from typing import Any

from trimtab import AsyncBalancer, NoEndpoints, TrimtabError
from trimtab.balancer import State, Ticket
from trimtab.balancer.base import has_alternative, retry_budget
from trimtab.integrations.streams import ErrorEventScanner, is_event_stream
from trimtab.integrations.target import SESSION_HEADER, parse_endpoint
from trimtab_gateway.admission import HoldQueue
from trimtab_gateway.envoy.protos import ProcessingRequest, ProcessingResponse, namespace_of, parse_message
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
"""What a stream counts as if it ends early and the proxy does not say why. Like any 4xx, that blames only an outlier."""
LOG_GRACE_SECONDS = 0.02
"""How long an ended event stream stays in flight. If Envoy had the whole response early, its log entry comes just after the end."""
FULL_DUPLEX_STREAMED = 4
PROXY_TIMEOUT_MARGIN_SECONDS = 10
"""The proxy waits so much longer than a request does here."""
BODIES, TRAILERS = ("request_body", "response_body"), ("request_trailers", "response_trailers")


@lru_cache(maxsize=4096)
def envoy_address(endpoint: str) -> str:
    """`http://10.0.0.7:8000` -> `10.0.0.7:8000`, as Envoy names a server; empty if it is no such address."""
    with suppress(TrimtabError, ValueError):
        parts = parse_endpoint(endpoint)
        ip_address(parts.hostname or "")
        if parts.scheme == "http":
            return parts.netloc if parts.port else f"{parts.netloc}:80"
    return ""


class ExtProcStream(GrpcStream):
    """One request, from its headers to the end of its answer or of the client's patience."""

    def __init__(self, balancer: AsyncBalancer, hold_queue: HoldQueue, in_flight: dict[str, ExtProcStream]) -> None:
        super().__init__()
        self._in_flight = in_flight
        self._id = ""
        self._balancer = balancer
        self._hold_queue = hold_queue
        self._held_message: Any = None  # while it waits for a server
        self._ticket: Ticket | None = None
        self._status = 0  # of the server's response; 0 if the client gave up first
        self._may_retry = False
        self._scanner: ErrorEventScanner | None = None
        self._awaits_body_end = False
        self._may_be_logged = False
        self._body_modes: Any = None  # how the proxy sends bodies

    def on_message(self, data: bytes) -> None:
        """The next part of the request or of its answer."""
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
        """The answer has ended, or the client has gone."""
        if self._held_message is not None:
            self._hold_queue.remove(self)
        if self._may_be_logged:
            asyncio.get_running_loop().call_later(LOG_GRACE_SECONDS, self._release_ticket)
        else:
            self._release_ticket()

    def _release_ticket(self) -> None:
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
        """Count the response as one with this status, although its headers said otherwise."""
        if self._ticket is not None and self._status:
            self._ticket.release_with_status(status)

    def _on_response_body(self, message: Any) -> None:
        """Follow a response body that the proxy sends through the picker, as gateways with an InferencePool do."""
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

    def _hold(self, message: Any) -> None:
        if not self._hold_queue.hold(self):
            self.send(_retry_later_response(self._hold_queue.retry_after()))
            return
        self._held_message, self.paused = message, True
        timeout_override = ProcessingResponse(
            override_message_timeout={"seconds": int(self._hold_queue.timeout_seconds) + PROXY_TIMEOUT_MARGIN_SECONDS}
        )
        self.send(timeout_override.SerializeToString())

    def dispatch(self) -> None:
        """There is a server now."""
        message, self._held_message = self._held_message, None
        self.resume(lambda: self.send(self._pick_endpoint(message)))

    def reject(self) -> None:
        """It has waited for too long."""
        self._held_message = None
        self.resume(lambda: self.send(_retry_later_response(self._hold_queue.retry_after())))

    def _pick_endpoint(self, message: Any) -> bytes:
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
                # Not known is not none: the proxy's own choice is better than a refusal. Should it sleep, the proxy keeps the request.
                self._balancer.ask_for_servers()
                raise GrpcError(UNAVAILABLE, str(error)) from error
            return bytes(_NO_SERVER)
        budget = retry_budget(self._balancer)
        budget.deposit()
        self._may_retry = budget.allows_retry() and has_alternative(self._balancer)
        self._id = token_hex(8)
        self._in_flight[self._id] = self
        return _routing_response(envoy_address(self._ticket.endpoint), self._id, may_retry=self._may_retry)

    def _on_response_headers(self, message: Any) -> None:
        served_value = _metadata(message, "envoy.lb").get(SERVED)
        served = "" if served_value is None else served_value.string_value
        if served:
            self.connection.names_servers = True
        status = _int_header(message.response_headers, ":status")
        # A gateway that names servers has answered by itself when it names none.
        is_from_server = status < HTTPStatus.BAD_REQUEST or served or not self.connection.names_servers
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

    def _expect_body(self, headers: Any) -> None:
        if not HTTPStatus.OK <= self._status < HTTPStatus.MULTIPLE_CHOICES or headers.end_of_stream:
            return
        has_events = is_event_stream(_header_value(headers, "content-type"))
        if self._is_full_duplex("response_body"):
            self._awaits_body_end = self._body_modes is not None
            self._scanner = ErrorEventScanner() if has_events else None
        else:
            self._may_be_logged = has_events

    def _is_full_duplex(self, body: str) -> bool:
        """Whether it must be sent back. Without a word on it, it must, as the Inference Extension demands."""
        return self._body_modes is None or getattr(self._body_modes, f"{body}_mode") == FULL_DUPLEX_STREAMED

    def _endpoints_except(self, addresses: set[str]) -> list[str]:
        return [name for name in self._balancer.status().endpoints if envoy_address(name) not in addresses]


_CONTINUE_RESPONSE_HEADERS = ProcessingResponse(response_headers={}).SerializeToString()
_NO_SERVER = ProcessingResponse(
    immediate_response={"status": {"code": 503}, "body": b"no model server is ready\n"}
).SerializeToString()


def _retry_later_response(seconds: int) -> bytes:
    """The answer that refuses a request, and says when to come back."""
    response = ProcessingResponse()
    response.immediate_response.status.code = 503
    response.immediate_response.body = b"the model is starting; try again in %d s\n" % seconds
    header = response.immediate_response.headers.set_headers.add().header
    header.key, header.raw_value = "retry-after", b"%d" % seconds
    return bytes(response.SerializeToString())


def _routing_response(destination: str, request_id: str, *, may_retry: bool) -> bytes:
    """Return the answer that sends a request to a server."""
    return _routing_template(destination, may_retry=may_retry).replace(_ID_PLACEHOLDER, request_id.encode())


_ID_PLACEHOLDER = b"?" * 16
"""As long as a request id, so that replacing it keeps the serialized message valid."""


@lru_cache(maxsize=4096)
def _routing_template(destination: str, *, may_retry: bool) -> bytes:
    """Return the answer that names the destination as a header and as metadata, without the request's id."""
    response = ProcessingResponse()
    header = response.request_headers.response.header_mutation.set_headers.add().header
    header.key, header.raw_value = DESTINATION, destination.encode()
    metadata = response.dynamic_metadata.fields.add(key="envoy.lb").value.struct_value
    metadata.fields.add(key=DESTINATION).value.string_value = destination
    metadata.fields.add(key=REQUEST_ID).value.string_value = _ID_PLACEHOLDER.decode()
    metadata.fields.add(key=MAY_RETRY).value.string_value = "yes" if may_retry else "no"
    return bytes(response.SerializeToString())


def _metadata(message: Any, namespace: str) -> dict[str, Any]:
    """What the proxy says of a request under this name."""
    return namespace_of(message.metadata_context, namespace)


def _header_value(headers: Any, name: str) -> str | None:
    """The first value, whatever the case of its name: Envoy gives lower case, others what the client wrote."""
    for header in headers.headers.headers:
        if header.key.lower() == name:
            return header.raw_value.decode("latin-1") or str(header.value)
    return None


def _int_header(headers: Any, name: str) -> int:
    """0 if it is absent, or none."""
    text = _header_value(headers, name) or ""
    return int(text) if text.isdecimal() and len(text) < 10 else 0
