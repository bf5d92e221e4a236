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
from trimtab.integrations.target import SESSION_HEADER, base_of
from trimtab_gateway.admission import Waiting
from trimtab_gateway.envoy.protos import ProcessingRequest, ProcessingResponse, namespace_of, read
from trimtab_gateway.grpc.stream import UNAVAILABLE, Call, Refused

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
MARGIN_SECONDS = 10
"""The proxy waits so much longer than a request does here."""
BODIES, TRAILERS = ("request_body", "response_body"), ("request_trailers", "response_trailers")


@lru_cache(maxsize=4096)
def address(endpoint: str) -> str:
    """`http://10.0.0.7:8000` -> `10.0.0.7:8000`, as Envoy names a server; empty if it is no such address."""
    with suppress(TrimtabError, ValueError):
        parts = base_of(endpoint)
        ip_address(parts.hostname or "")
        if parts.scheme == "http":
            return parts.netloc if parts.port else f"{parts.netloc}:80"
    return ""


class Request(Call):
    """One request, from its headers to the end of its answer or of the client's patience."""

    def __init__(self, balancer: AsyncBalancer, waiting: Waiting, in_flight: dict[str, Request]) -> None:
        super().__init__()
        self._in_flight = in_flight
        self._id = ""
        self._balancer = balancer
        self._waiting = waiting
        self._said: Any = None  # while it waits for a server
        self._ticket: Ticket | None = None
        self._status = 0  # of the server's response; 0 if the client gave up first
        self._may_retry = False
        self._scanner: ErrorEventScanner | None = None
        self._awaits_body_end = False
        self._may_be_logged = False
        self._modes: Any = None  # how the proxy sends bodies

    def received(self, message: bytes) -> None:
        """The next part of the request or of its answer."""
        said = read(ProcessingRequest, message)
        if said.HasField("request_headers"):
            if self._waiting.closed or self._balancer.asleep:
                self._wait(said)
            else:
                self.send(self._choose(said))
        elif said.HasField("response_headers"):
            self._answered(said)
            self.send(_ANSWERED)
        else:
            part = next((name for name in BODIES + TRAILERS if said.HasField(name)), None)
            if part in ("response_body", "response_trailers"):
                self._response_continued(said)
            answer = ProcessingResponse()
            if part in BODIES and self._streamed(part):
                getattr(answer, part).response.body_mutation.streamed_response.CopyFrom(getattr(said, part))
            elif part is not None:
                getattr(answer, part).SetInParent()
            self.send(answer.SerializeToString())

    def ended(self) -> None:
        """The answer has ended, or the client has gone."""
        if self._said is not None:
            self._waiting.leave(self)
        if self._may_be_logged:
            asyncio.get_running_loop().call_later(LOG_GRACE_SECONDS, self._release)
        else:
            self._release()

    def _release(self) -> None:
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

    def _response_continued(self, said: Any) -> None:
        """Follow a response body that the proxy sends through the picker, as gateways with an InferencePool do."""
        body = said.response_body
        if body.end_of_stream or said.HasField("response_trailers"):
            self._awaits_body_end = False
        if self._scanner is not None and (status := self._scanner.scan(body.body)):
            self.stream_failed(status)

    def needs_draining(self) -> bool:
        """Return whether the proxy may send bodies through this call, so that closing it would cut the request."""
        modes = self._modes
        if self._said is not None and self._said.HasField("protocol_config"):
            modes = self._said.protocol_config
        return modes is None or bool(modes.request_body_mode or modes.response_body_mode)

    def shed(self, reason: str) -> None:
        """Answer 503 with Retry-After if the request waits for a cold start. A failed call would become a 500."""
        if self._said is None:
            super().shed(reason)
            return
        self._waiting.leave(self)
        self.refuse()
        self.finish()

    def _wait(self, said: Any) -> None:
        if not self._waiting.enter(self):
            self.send(_later(self._waiting.retry_after()))
            return
        self._said, self.paused = said, True
        patience = ProcessingResponse(override_message_timeout={"seconds": int(self._waiting.seconds) + MARGIN_SECONDS})
        self.send(patience.SerializeToString())

    def go_on(self) -> None:
        """There is a server now."""
        said, self._said = self._said, None
        self.resume(lambda: self.send(self._choose(said)))

    def refuse(self) -> None:
        """It has waited for too long."""
        self._said = None
        self.resume(lambda: self.send(_later(self._waiting.retry_after())))

    def _choose(self, said: Any) -> bytes:
        if said.HasField("protocol_config"):
            self._modes = said.protocol_config
        hint = _metadata(said, "envoy.lb.subset_hint").get(SUBSET)
        exclude = () if hint is None else self._all_but({value.string_value for value in hint.list_value.values})
        key = _header(said.request_headers, SESSION_HEADER)
        try:
            self._ticket = self._balancer.pick(exclude=exclude, key=key)
        except NoEndpoints as error:
            if self._balancer.status().state is State.NONE:
                # Not known is not none: the proxy's own choice is better than a refusal. Should it sleep, the proxy keeps the request.
                self._balancer.ask_for_servers()
                raise Refused(UNAVAILABLE, str(error)) from error
            return bytes(_NO_SERVER)
        budget = retry_budget(self._balancer)
        budget.deposit()
        self._may_retry = budget.allows_retry() and has_alternative(self._balancer)
        self._id = token_hex(8)
        self._in_flight[self._id] = self
        return _choice(address(self._ticket.endpoint), self._id, may_retry=self._may_retry)

    def _answered(self, said: Any) -> None:
        known = _metadata(said, "envoy.lb").get(SERVED)
        served = "" if known is None else known.string_value
        if served:
            self.connection.names_servers = True
        status = _number(said.response_headers, ":status")
        # A gateway that names servers has answered by itself when it names none.
        is_from_server = status < HTTPStatus.BAD_REQUEST or served or not self.connection.names_servers
        self._status = status if is_from_server else 0
        self._expect_body(said.response_headers)
        attempts = _number(said.response_headers, "x-envoy-attempt-count")
        if attempts > 1 and self._may_retry:
            retry_budget(self._balancer).withdraw()
        if self._ticket is None or served in ("", address(self._ticket.endpoint)):
            return
        # Another server answered: the chosen one refused or was unreachable, or the proxy does not know it yet.
        self._ticket.release(ok=False if attempts > 1 else None)
        try:
            self._ticket = self._balancer.pick(exclude=self._all_but({served}))
        except NoEndpoints:
            self._ticket = None

    def _expect_body(self, headers: Any) -> None:
        if not HTTPStatus.OK <= self._status < HTTPStatus.MULTIPLE_CHOICES or headers.end_of_stream:
            return
        has_events = is_event_stream(_header(headers, "content-type"))
        if self._streamed("response_body"):
            self._awaits_body_end = self._modes is not None
            self._scanner = ErrorEventScanner() if has_events else None
        else:
            self._may_be_logged = has_events

    def _streamed(self, body: str) -> bool:
        """Whether it must be sent back. Without a word on it, it must, as the Inference Extension demands."""
        return self._modes is None or getattr(self._modes, f"{body}_mode") == FULL_DUPLEX_STREAMED

    def _all_but(self, addresses: set[str]) -> list[str]:
        return [name for name in self._balancer.status().endpoints if address(name) not in addresses]


_ANSWERED = ProcessingResponse(response_headers={}).SerializeToString()
_NO_SERVER = ProcessingResponse(
    immediate_response={"status": {"code": 503}, "body": b"no model server is ready\n"}
).SerializeToString()


def _later(seconds: int) -> bytes:
    """The answer that refuses a request, and says when to come back."""
    answer = ProcessingResponse()
    answer.immediate_response.status.code = 503
    answer.immediate_response.body = b"the model is starting; try again in %d s\n" % seconds
    header = answer.immediate_response.headers.set_headers.add().header
    header.key, header.raw_value = "retry-after", b"%d" % seconds
    return bytes(answer.SerializeToString())


def _choice(destination: str, request_id: str, *, may_retry: bool) -> bytes:
    """Return the answer that sends a request to a server."""
    return _choice_template(destination, may_retry=may_retry).replace(_ID_PLACEHOLDER, request_id.encode())


_ID_PLACEHOLDER = b"?" * 16
"""As long as a request id, so that replacing it keeps the serialized message valid."""


@lru_cache(maxsize=4096)
def _choice_template(destination: str, *, may_retry: bool) -> bytes:
    """Return the answer that names the destination as a header and as metadata, without the request's id."""
    answer = ProcessingResponse()
    header = answer.request_headers.response.header_mutation.set_headers.add().header
    header.key, header.raw_value = DESTINATION, destination.encode()
    metadata = answer.dynamic_metadata.fields.add(key="envoy.lb").value.struct_value
    metadata.fields.add(key=DESTINATION).value.string_value = destination
    metadata.fields.add(key=REQUEST_ID).value.string_value = _ID_PLACEHOLDER.decode()
    metadata.fields.add(key=MAY_RETRY).value.string_value = "yes" if may_retry else "no"
    return bytes(answer.SerializeToString())


def _metadata(said: Any, namespace: str) -> dict[str, Any]:
    """What the proxy says of a request under this name."""
    return namespace_of(said.metadata_context, namespace)


def _header(headers: Any, name: str) -> str | None:
    """The first value, whatever the case of its name: Envoy gives lower case, others what the client wrote."""
    for header in headers.headers.headers:
        if header.key.lower() == name:
            return header.raw_value.decode("latin-1") or str(header.value)
    return None


def _number(headers: Any, name: str) -> int:
    """0 if it is absent, or none."""
    text = _header(headers, name) or ""
    return int(text) if text.isdecimal() and len(text) < 10 else 0
