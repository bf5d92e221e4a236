"""Chooses a server for each request that a proxy asks about, and counts the request there until its answer has ended.

Speaks Envoy's external processing, as the Endpoint Picker Protocol of the Gateway API Inference Extension describes it. A call is one request.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import Any

from gateway.calls import UNAVAILABLE, Call, Refused
from gateway.messages import ProcessingRequest, ProcessingResponse, read
from gateway.waiting import Waiting
from trimtab import AsyncBalancer, NoEndpoints, TrimtabError
from trimtab.balancer import State, Ticket
from trimtab.integrations.target import SESSION_HEADER, base_of, verdict

PATH = b"/envoy.service.ext_proc.v3.ExternalProcessor/Process"
DESTINATION = "x-gateway-destination-endpoint"
SERVED = "x-gateway-destination-endpoint-served"
SUBSET = "x-gateway-destination-endpoint-subset"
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

    def __init__(self, balancer: AsyncBalancer, waiting: Waiting) -> None:
        super().__init__()
        self._balancer = balancer
        self._waiting = waiting
        self._said: Any = None  # while it waits for a server
        self._ticket: Ticket | None = None
        self._ok: bool | None = None  # no answer: the client gave up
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
        if self._ticket is not None:
            self._ticket.release(self._ok)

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
        return _choice(address(self._ticket.endpoint))

    def _answered(self, said: Any) -> None:
        known = _metadata(said, "envoy.lb").get(SERVED)
        served = "" if known is None else known.string_value
        if served:
            self.connection.names_servers = True
        status = _number(said.response_headers, ":status")
        ok = verdict(status) if status else None
        # A gateway that names servers has answered by itself when it names none.
        self._ok = ok if ok or served or not self.connection.names_servers else None
        if self._ticket is None or served in ("", address(self._ticket.endpoint)):
            return
        # Another server answered: the chosen one could not be reached, or the proxy does not know it yet. Count the request there.
        attempts = _number(said.response_headers, "x-envoy-attempt-count")
        self._ticket.release(ok=False if attempts > 1 else None)
        try:
            self._ticket = self._balancer.pick(exclude=self._all_but({served}))
        except NoEndpoints:
            self._ticket = None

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


@lru_cache(maxsize=4096)
def _choice(destination: str) -> bytes:
    """The answer that sends a request there, as header and as metadata."""
    answer = ProcessingResponse()
    header = answer.request_headers.response.header_mutation.set_headers.add().header
    header.key, header.raw_value = DESTINATION, destination.encode()
    metadata = answer.dynamic_metadata.fields.add(key="envoy.lb").value.struct_value
    metadata.fields.add(key=DESTINATION).value.string_value = destination
    return bytes(answer.SerializeToString())


def _metadata(said: Any, namespace: str) -> dict[str, Any]:
    """What the proxy says of a request under this name."""
    for entry in said.metadata_context.filter_metadata:
        if entry.key == namespace:
            return {field.key: field.value for field in entry.value.fields}
    return {}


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
