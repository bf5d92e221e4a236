"""Envoy's external processing (ext_proc), in the Gateway API Inference Extension's Endpoint Picker Protocol.

Each gRPC stream carries one HTTP request through three stages: parse (`request`), admit (`admission`), and pick a
server (`scheduling`). A prompt reaches the picker in one of two ways. Inference Extension gateways stream every body
through it, so it collects the chunks before it answers the headers. The bundled Envoy sends one only when asked.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Final
from weakref import WeakSet

from trimtab.balancer.base import RESPONSE_RECORD_POLL_SECONDS, RESPONSE_RECORD_WAIT_SECONDS
from trimtab.balancer.prompt import MAX_BODY_BYTES, Prompt
from trimtab.integrations.responses_api import ResponseIdScanner
from trimtab.integrations.streams import ErrorEventScanner, is_event_stream
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.envoy import replies
from trimtab_gateway.envoy.protos import (
    HttpHeaders,
    ProcessingRequest,
    ProcessingResponse,
    ProtocolConfiguration,
    namespace_of,
    parse_message,
)
from trimtab_gateway.grpc.stream import INTERNAL, UNAVAILABLE, GrpcError, GrpcStream
from trimtab_gateway.request.body import BodyBudget, BodyCollector
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.metrics import Failure
from trimtab_gateway.scheduling.scheduler import Assignment, NoRanking, Scheduler

PATH = b"/envoy.service.ext_proc.v3.ExternalProcessor/Process"
SERVED = "x-gateway-destination-endpoint-served"
SUBSET = "x-gateway-destination-endpoint-subset"
LOG_GRACE_SECONDS = 0.02
"""Time for which a finished request stays in flight if its access log entry may arrive just after."""
STREAMED = 1
"""The body mode in which the proxy routes a request without waiting for the answer to its body."""
FULL_DUPLEX_STREAMED = 4
"""The body mode in which the processor must echo each chunk."""
PROXY_TIMEOUT_MARGIN_SECONDS = 10
"""Added to the proxy's timeout for a held request, so that the picker's answer comes first."""
UPLOAD_SECONDS = 10.0
"""How long a streamed body may take to arrive. A slower one is routed by load, which frees its memory."""
UNANNOUNCED_BODY_SECONDS = 0.15
"""The same if the proxy does not state its body mode, and so may send no body. It is below Envoy's default timeout."""
MESSAGE_OVERHEAD_BYTES = 1 << 16
"""Room for what an ext_proc message holds besides a body."""
BODIES: Final = ("request_body", "response_body")
TRAILERS: Final = ("request_trailers", "response_trailers")

_NO_REQUEST = Request({}, has_body=False)

log = logging.getLogger("gateway")


@dataclass(slots=True)
class Picker:
    """What all ext_proc streams of a process share.

    Attributes:
        names_server: whether responses get a header that names their server.
        reporting_servers: the connections whose proxy has been seen to report which server answered.
        withholding_bodies: the connections whose proxy has ignored a request for a body.
    """

    scheduler: Scheduler
    hold_queue: HoldQueue
    names_server: bool = False
    body_budget: BodyBudget = field(default_factory=BodyBudget)
    reporting_servers: WeakSet[object] = field(default_factory=WeakSet)
    withholding_bodies: WeakSet[object] = field(default_factory=WeakSet)
    has_warned: bool = False

    def warn_about_proxy(self) -> None:
        """Warn once that the proxy's configuration prevents cache-aware routing."""
        if not self.has_warned:
            self.has_warned = True
            log.warning(
                "%s: the proxy does not send prompts, so requests are routed by load; update its ext_proc filter "
                "from manifests/components/gateway/envoy.yaml (allow_mode_override and allowed_headers)",
                self.scheduler.balancer.policy,
            )


class ExtProcStream(GrpcStream):
    """One proxied HTTP request, from its headers until the response ends or the client disconnects."""

    _request = _NO_REQUEST
    _body_modes: ProtocolConfiguration | None = None  # how the proxy sends bodies; None if it does not say
    _collector: BodyCollector | None = None  # while a streamed prompt arrives
    _timer: asyncio.TimerHandle | None = None
    _assignment: Assignment | None = None
    _error_scanner: ErrorEventScanner | None = None
    _id_scanner: ResponseIdScanner | None = None
    _is_held = False  # during a cold start
    _has_asked_for_body = False
    _awaits_body_end = False
    _has_response_bytes = False
    _may_be_logged = False

    def __init__(self, picker: Picker) -> None:
        super().__init__()
        self._picker = picker
        self._scheduler = picker.scheduler
        self._hold_queue = picker.hold_queue

    def on_message(self, data: bytes) -> None:
        """Handle one ext_proc message: route on the request's headers or prompt, and track the response."""
        message = parse_message(ProcessingRequest, data)
        if message.HasField("request_headers"):
            self._on_request_headers(message)
        elif message.HasField("response_headers"):
            self._on_response_headers(message)
        elif self._has_asked_for_body and message.HasField("request_body"):
            self._has_asked_for_body = False
            self.max_message_bytes = None
            self._schedule("request_body", message.request_body.body)
        elif self._collector is not None:
            self._collect(self._collector, message)
        else:
            self._pass_on(message)

    # Parsing and admission

    def _on_request_headers(self, message: ProcessingRequest) -> None:
        """Parse the request's headers, then hold the request during a cold start or let it go on."""
        if self._request is not _NO_REQUEST:
            raise GrpcError(INTERNAL, "a second request on one call")
        if message.HasField("protocol_config"):
            self._body_modes = message.protocol_config
        hint = namespace_of(message.metadata_context, "envoy.lb.subset_hint").get(SUBSET)
        subset = None if hint is None else frozenset(value.string_value for value in hint.list_value.values)
        headers = message.request_headers
        self._request = Request(_header_map(headers), not headers.end_of_stream, subset)
        if not self._hold_queue.must_wait():
            self._on_admitted()
        elif self._hold_queue.hold(self):
            self._is_held = self.paused = True
            self.send(replies.extend_timeout(int(self._hold_queue.timeout_seconds) + PROXY_TIMEOUT_MARGIN_SECONDS))
        else:
            self.send(replies.retry_later(self._hold_queue.retry_after()))

    def dispatch(self) -> None:
        """Resume a held request, now that the cold start is over."""
        if self._is_held:
            self._is_held = False
            self.resume(self._on_admitted)

    def reject(self) -> None:
        """Answer a held request with 503 and Retry-After."""
        self._is_held = False
        self.resume(lambda: self.send(replies.retry_later(self._hold_queue.retry_after())))

    def shed(self, reason: str) -> None:
        """Answer 503 with Retry-After if the request waits for a cold start. A failed call would become a 500."""
        if not self._is_held:
            super().shed(reason)
            return
        self._hold_queue.remove(self)
        self.reject()
        self.finish()

    def _on_admitted(self) -> None:
        """Get the request's prompt if routing needs it and the proxy can deliver it; otherwise route at once."""
        if not self._wants_prompt():
            self._schedule("request_headers", None)
        elif self._is_full_duplex("request_body"):
            self._collector = BodyCollector(self._picker.body_budget)
            seconds = UNANNOUNCED_BODY_SECONDS if self._body_modes is None else UPLOAD_SECONDS
            self._resume_after(seconds, partial(self._end_collection, is_complete=False))
        elif (fallback := self._scheduler.suggest(self._request)) is None:
            self._schedule("request_headers", None)
        else:
            self._has_asked_for_body = True
            self.max_message_bytes = MAX_BODY_BYTES + MESSAGE_OVERHEAD_BYTES
            self.send(replies.request_body(fallback))

    def _wants_prompt(self) -> bool:
        """Return whether the request has a prompt that routing needs, and that can arrive before it is routed."""
        request = self._request
        if not self._scheduler.is_prefix_aware:
            return False
        is_too_late = self._body_modes is not None and self._body_modes.request_body_mode == STREAMED
        if is_too_late or ":path" not in request.headers or self.connection in self._picker.withholding_bodies:
            self._picker.warn_about_proxy()
            return False
        return request.calls_generation_api and request.is_body_readable

    def on_oversized_message(self) -> None:
        """End the call without an error, so that the proxy sends a body that is too large to the fallback server."""
        self._scheduler.metrics.unread_prompts += 1
        self.finish()

    def _collect(self, collector: BodyCollector, message: ProcessingRequest) -> None:
        """Keep a chunk of a streamed prompt, and route the request once it is complete or too large."""
        chunk = message.request_body
        if not message.HasField("request_body"):  # trailers end the body
            self._end_collection(is_complete=True, last_message=message)
        elif not collector.add(chunk.body) or chunk.end_of_stream:
            self._end_collection(is_complete=chunk.end_of_stream)

    def _end_collection(self, *, is_complete: bool, last_message: ProcessingRequest | None = None) -> None:
        """Route the request by the body that has been collected, then return that body to the proxy."""
        body = self._stop_collecting()

        def echo() -> None:
            """Return the body, and answer the message that ended it."""
            for reply in replies.echo_request_body(body, is_complete=is_complete and last_message is None):
                self.send(reply)
            if last_message is not None:
                self._pass_on(last_message)

        self._schedule("request_headers", body if is_complete else None, echo)

    def _stop_collecting(self) -> bytes:
        """Cancel the upload's timeout, and return the body that has been collected."""
        if self._timer is not None:
            self._timer.cancel()
        collector = self._collector
        self._collector = None
        return b"" if collector is None else collector.take()

    def _resume_after(self, seconds: float, action: Callable[[], None]) -> None:
        """Run `action` on this stream after a delay, unless the stream closes first."""
        self._timer = asyncio.get_running_loop().call_later(seconds, self.resume, action)

    # Scheduling

    def _schedule(self, phase: replies.Phase, body: bytes | None, then: Callable[[], None] | None = None) -> None:
        """Route the request, after a short wait if it refers to a response that another gateway has yet to report."""
        prompt, parse_seconds = self._scheduler.read_prompt(self._request, body)

        def route(remaining_seconds: float) -> None:
            """Answer the proxy, or try again shortly."""
            if remaining_seconds > 0.0 and self._scheduler.should_wait_for(prompt):
                self.paused = True
                remaining_seconds -= RESPONSE_RECORD_POLL_SECONDS
                self._resume_after(RESPONSE_RECORD_POLL_SECONDS, partial(route, remaining_seconds))
            elif self._route(phase, prompt, parse_seconds) and then is not None:
                then()

        if prompt is not None and self._scheduler.should_wait_for(prompt):
            self.send(replies.extend_timeout(PROXY_TIMEOUT_MARGIN_SECONDS))
        route(RESPONSE_RECORD_WAIT_SECONDS if prompt is not None else 0.0)

    def _route(self, phase: replies.Phase, prompt: Prompt | None, parse_seconds: float) -> bool:
        """Send the proxy a server for the request and return True, or send a 503 and return False.

        Raises:
            GrpcError: no ranking is known yet. The proxy then picks a server itself, or holds the request.
        """
        try:
            assignment = self._scheduler.assign(self._request, prompt, parse_seconds)
        except NoRanking as error:
            raise GrpcError(UNAVAILABLE, str(error)) from error
        if assignment is None:
            fell_asleep = self._scheduler.balancer.asleep  # while the body was arriving
            self.send(replies.retry_later(self._hold_queue.retry_after()) if fell_asleep else replies.NO_SERVER)
            return False
        self._assignment = assignment
        report: replies.Report = ""
        if self._scheduler.is_llm:
            report = "response-id" if self._tracks_response_id() else "hang-up"
        self.send(
            replies.route(phase, assignment.address, assignment.id, may_retry=assignment.may_retry, report=report)
        )
        return True

    def _tracks_response_id(self) -> bool:
        """Return whether later requests may refer to this one's response, and can then be routed to its server."""
        return self._scheduler.is_prefix_aware and self._request.creates_response

    # The response

    def _on_response_headers(self, message: ProcessingRequest) -> None:
        """Report the response's status and server to the scheduler, and let the response continue."""
        headers = _header_map(message.response_headers)
        status = _as_integer(headers.get(":status", ""))
        served_value = namespace_of(message.metadata_context, "envoy.lb").get(SERVED)
        served_by = "" if served_value is None else served_value.string_value
        if served_by:
            self._picker.reporting_servers.add(self.connection)
        # If a gateway normally reports the server but does not here, it generated the error itself.
        reports_servers = self.connection in self._picker.reporting_servers
        is_from_server = status < HTTPStatus.BAD_REQUEST or served_by or not reports_servers
        if self._has_asked_for_body and status < HTTPStatus.BAD_REQUEST:
            self._picker.withholding_bodies.add(self.connection)
        assignment = self._assignment
        if assignment is not None:
            attempts = _as_integer(headers.get("x-envoy-attempt-count", ""))
            assignment.on_response(status if is_from_server else 0, served_by, attempts)
            if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES and not message.response_headers.end_of_stream:
                self._expect_body(has_events=is_event_stream(headers.get("content-type")))
        self._has_response_bytes = not (self._awaits_body_end or self._may_be_logged)
        if self._picker.names_server and assignment is not None and is_from_server:
            self.send(replies.name_server(assignment.address))
        else:
            self.send(replies.CONTINUE_RESPONSE_HEADERS)

    def _expect_body(self, *, has_events: bool) -> None:
        """Prepare to detect failures in the body of a 2xx response, by scanning it or through Envoy's access log."""
        if self._is_full_duplex("response_body"):
            self._awaits_body_end = self._body_modes is not None
            self._error_scanner = ErrorEventScanner() if has_events else None
            self._id_scanner = ResponseIdScanner() if self._tracks_response_id() else None
        else:
            self._may_be_logged = has_events

    def _pass_on(self, message: ProcessingRequest) -> None:
        """Let a body chunk or trailers continue unchanged, after scanning those of the response."""
        part = next((name for name in BODIES + TRAILERS if message.HasField(name)), None)
        if part in ("response_body", "response_trailers"):
            self._scan_response(message)
        response = ProcessingResponse()
        if part in BODIES and self._is_full_duplex(part):
            getattr(response, part).response.body_mutation.streamed_response.CopyFrom(getattr(message, part))
        elif part is not None:
            getattr(response, part).SetInParent()
        self.send(response.SerializeToString())

    def _scan_response(self, message: ProcessingRequest) -> None:
        """Scan a chunk of the response body for error events and the response's id, and note whether it is the last."""
        chunk = message.response_body
        self._has_response_bytes = True
        if chunk.end_of_stream or message.HasField("response_trailers"):
            self._awaits_body_end = False
        if self._assignment is None:
            return
        if self._error_scanner is not None and (status := self._error_scanner.scan(chunk.body)):
            self._assignment.on_stream_failure(status, Failure.ERROR_EVENT)
        if self._id_scanner is not None and (response_id := self._id_scanner.scan(chunk.body)):
            self._assignment.on_response_id(response_id)

    def on_stream_closed(self) -> None:
        """Free what the request holds, and stop counting it, after a short grace period for its access log entry."""
        if self._is_held:
            self._hold_queue.remove(self)
        self._stop_collecting()
        assignment = self._assignment
        if assignment is None:
            return
        if self._may_be_logged:
            asyncio.get_running_loop().call_later(LOG_GRACE_SECONDS, assignment.finish)
            return
        if not self._has_response_bytes and self._scheduler.is_llm:
            assignment.on_unanswered()
        assignment.finish(is_complete=not self._awaits_body_end)

    def needs_draining(self) -> bool:
        """Return whether the proxy may send bodies through this call, so that closing it would cut the request."""
        modes = self._body_modes
        return modes is None or bool(modes.request_body_mode or modes.response_body_mode)

    def _is_full_duplex(self, body: str) -> bool:
        """Return whether chunks of this body must be echoed to the proxy. That is the Inference Extension's default."""
        return self._body_modes is None or getattr(self._body_modes, f"{body}_mode") == FULL_DUPLEX_STREAMED


def _header_map(headers: HttpHeaders) -> dict[str, str]:
    """Return the first value of each HTTP header, by its lower-case name."""
    return {
        header.key.lower(): header.raw_value.decode("latin-1") or header.value
        for header in reversed(headers.headers.headers)
    }


def _as_integer(text: str) -> int:
    """Return a header's value as an integer, or 0 if it is not a number."""
    return int(text) if text.isdecimal() and len(text) < 10 else 0
