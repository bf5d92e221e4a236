"""The proxy, as one request's handler sees it: the ext_proc messages that it sends, and the replies that it gets."""

from binascii import a2b_base64
from collections.abc import Mapping
from functools import partial
from http import HTTPStatus
from typing import Final, NamedTuple, NoReturn, Self

from trimtab_gateway.envoy import replies
from trimtab_gateway.envoy.body_modes import FULL_DUPLEX_STREAMED, STREAMED, BodyModes, announced_modes
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import (
    ProcessingRequest,
    ProcessingResponse,
    header_map,
    metadata_string,
    namespace_of,
    parse_message,
)
from trimtab_gateway.grpc.call import Call, Fragment
from trimtab_gateway.grpc.stream import INTERNAL, GrpcError
from trimtab_gateway.request.answer import NO_ROOM_FOR_BODY, Answer, WaitExpired
from trimtab_gateway.request.headers import TENANT_HEADER, Request, as_integer
from trimtab_gateway.request.proxy_buffers import UNKNOWN_SERVICE
from trimtab_gateway.runtime import http_status
from trimtab_gateway.services.lookup import Destination
from trimtab_gateway.services.outcomes import Facts

PROXY_TIMEOUT_SECONDS = 3600
"""How long the proxy is asked to wait for a held request. Envoy ignores more than its `max_message_timeout`."""
MAX_TOTAL_WAIT_SECONDS = PROXY_TIMEOUT_SECONDS - 30
"""Limit on all waits of a request together. The margin lets even a busy picker refuse it before the proxy sends it."""
SERVED = "x-gateway-destination-endpoint-served"
SUBSET = "x-gateway-destination-endpoint-subset"
FIRST_ATTEMPT = "trimtab-first-attempt"
"""Metadata in which `attempts.lua` says why Envoy has retried: `refused` or `failed`."""
REPORTS_ACTIVITY = "trimtab-reports-activity"
"""Metadata in which `responses.lua` confirms that it will report the activity of a response's body."""
IS_COMPLETE = "trimtab-is-complete"
"""Metadata in which `responses.lua` says that the server has sent the whole body after these headers."""
ERROR_HEADER = "x-trimtab-error"
"""Marks Envoy's own 502 or 503 after a failed connection, for which it still reports the server that it has tried."""
UPLOAD_NAMESPACE = "trimtab.upload"
"""Metadata in which the bundled Envoy notes a request's arrival, client and cookies, and its body or that body's id."""
_BODIES: Final = ("request_body", "response_body")
_LATER_PARTS: Final = ("request_body", "response_body", "request_trailers", "response_trailers", "response_headers")
_ASSUMED_MODES = BodyModes()
_CONNECTION_ERRORS = frozenset({HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE})


class ResponseHeaders(NamedTuple):
    """The beginning of a response.

    Attributes:
        served_by: the server's IP:PORT; empty if the proxy does not say.
        is_from_server: False for an error that the proxy has made itself.
        follows_failure: whether the proxy has retried after a 500 or a connection error, and not after a refusal.
    """

    headers: Mapping[str, str]
    status: int
    served_by: str
    is_from_server: bool
    has_body: bool
    follows_failure: bool


class Proxy:
    """One ext_proc call. Within this context manager, the proxy is asked for more time whenever the handler waits.

    Attributes:
        request: available after `receive_request`.
        phase: the message whose answer routes the request.
        upload_id: the name under which the proxy reports the size of the body; empty if it does not.
        reports_upload_end: whether it is also going to report that the body is complete, or fills its buffer.
        inline_body: a small body that has come with the headers; empty if there is none.
        whole_request: all headers and the body, if `combine.lua` has sent them.
        may_route_alone: whether it is the bundled Envoy, and would no longer send this request to the picker.
    """

    request: Request

    def __init__(self, picker: Picker, call: Call) -> None:
        self.picker = picker
        self.call = call
        self.modes = _ASSUMED_MODES
        self.phase: replies.Phase = "request_headers"
        self.upload_id = ""
        self.inline_body = b""
        self.whole_request: tuple[bytes, bytes] | None = None
        self.may_route_alone = self.reports_upload_end = False
        self.facts = Facts()
        self._extended_phase: replies.Phase | None = None

    def __enter__(self) -> Self:
        self.call.on_pause = self.extend_timeout
        self.call.must_drain = True
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self.picker.wait_deadlines.pop(self._expire_wait, None)
        facts = self.facts
        if facts.outcomes is None or (not facts.status and isinstance(error, GrpcError)):  # the proxy goes on alone
            return
        shared = self.picker.directory.shared
        assignment = facts.assignment
        ended_at = shared.clock.monotonic() if assignment is None else assignment.worked_until
        record = partial(facts.outcomes.record, self.request, facts, ended_at)
        if assignment is not None and assignment.status and assignment.id in shared.assignments:
            assignment.on_finished = record  # Envoy may still report that the stream has failed
        else:
            record()

    @property
    def sees_first_token(self) -> bool:
        """Whether the picker will learn when a stream's first token passes."""
        return not self.picker.has_outdated_envoy or self.modes.must_echo("response_body")

    # Receiving

    async def receive_request(self) -> Request:
        """Wait for the request's headers, and parse them."""
        while not (message := self.parse(await self.call.receive())).HasField("request_headers"):
            self.pass_on(message)
        if message.HasField("protocol_config"):
            config = message.protocol_config
            self.modes = announced_modes(config.request_body_mode, config.response_body_mode)
            self.call.must_drain = bool(self.modes.request or self.modes.response)  # bodies pass through this call
        head = message.request_headers  # each access to a submessage builds an object
        metadata = message.metadata_context
        headers = header_map(head.headers)
        upload = namespace_of(metadata, UPLOAD_NAMESPACE)
        may_have_hint = len(metadata.filter_metadata) > bool(upload)
        subset = _subset_hint(message) if may_have_hint else None
        self.request = request = Request(headers, not head.end_of_stream, subset)
        request.pool_ips = self.picker.directory.inference_pools.ips_for(self.call.authority)
        if "id" in upload:
            self.upload_id = upload["id"].string_value
            has_ended = not request.has_body or self.upload_id in self.picker.unclaimed_upload_ends
            self.reports_upload_end = "reports_end" in upload and not (has_ended or self.modes.request)
        if "body" in upload:
            body = a2b_base64(upload["body"].string_value)
            if len(body) == request.content_length:  # otherwise a later filter has changed it, such as a decompressor
                self.inline_body = body
        if "headers" in upload:
            body = (
                a2b_base64(upload["combinable_body"].string_value) if "combinable_body" in upload else self.inline_body
            )
            self.whole_request = a2b_base64(upload["headers"].string_value), body
        request.client_address = upload["client"].string_value if "client" in upload else _forwarded_for(headers)
        request.cookies = upload["cookies"].string_value if "cookies" in upload else headers.get("cookie", "")
        if self.picker.directory.shared.has_authenticated_tenants:
            request.owner = request.tenant
        self.facts.arrived_at = self.picker.directory.shared.clock.monotonic()
        if "sent_ms" in upload:
            now = self.picker.directory.shared.clock.time()
            lag_seconds = now - upload["sent_ms"].number_value / 1000
            self.picker.bypass.record_wait(lag_seconds)
            self.facts.arrived_at -= max(lag_seconds, 0.0)
            self.may_route_alone = self.picker.bypass.may_skip(request)
        return request

    @staticmethod
    def parse(data: bytes | Fragment) -> ProcessingRequest:
        """Decode a message. Fragments arrive only while `BodyTransfer` waits for a body, which handles them."""
        if isinstance(data, Fragment):
            raise GrpcError(INTERNAL, "an unexpected part of a message")
        return parse_message(ProcessingRequest, data)

    def read_response_headers(self, message: ProcessingRequest) -> ResponseHeaders:
        """Parse the response's headers, and note whether this proxy reports the server."""
        head = message.response_headers
        headers = header_map(head.headers)
        self.facts.status = status = as_integer(headers.get(":status", ""))
        served_by = metadata_string(message.metadata_context, "envoy.lb", SERVED)
        if served_by and self.call.connection not in self.picker.reporting_servers:
            self.picker.reporting_servers.add(self.call.connection)
        # If a gateway normally reports the server but does not here, it generated the error itself.
        is_own_error = (
            status >= http_status.BAD_REQUEST
            and not served_by
            and self.call.connection in self.picker.reporting_servers
        )
        if status in _CONNECTION_ERRORS:
            self.facts.is_unreachable = is_own_error or ERROR_HEADER in headers
        may_be_retry = headers.get("x-envoy-attempt-count") != "1"
        has_failed = may_be_retry and metadata_string(message.metadata_context, "envoy.lb", FIRST_ATTEMPT) == "failed"
        return ResponseHeaders(headers, status, served_by, not is_own_error, not head.end_of_stream, has_failed)

    def shows_activity(self, message: ProcessingRequest) -> bool:
        """Return whether the picker will learn that the body after these response headers keeps arriving."""
        is_reported = bool(metadata_string(message.metadata_context, "envoy.lb", REPORTS_ACTIVITY))
        return is_reported or (self.modes.are_announced and self.modes.response in (STREAMED, FULL_DUPLEX_STREAMED))

    @staticmethod
    def has_whole_response(message: ProcessingRequest) -> bool:
        """Return whether the proxy has the whole body after these response headers."""
        return bool(metadata_string(message.metadata_context, "envoy.lb", IS_COMPLETE))

    # Replying

    def pass_on(self, message: ProcessingRequest) -> None:
        """Let a part of the request or the response continue unchanged."""
        if message.HasField("request_headers"):
            raise GrpcError(INTERNAL, "a second request on one call")
        part = next((name for name in _LATER_PARTS if message.HasField(name)), "")
        response = ProcessingResponse()
        if part in _BODIES and self.modes.must_echo(part):
            getattr(response, part).response.body_mutation.streamed_response.CopyFrom(getattr(message, part))
        elif part:
            getattr(response, part).SetInParent()
        self.call.send(response.SerializeToString())

    async def pass_on_all(self) -> NoReturn:
        """Let everything else continue, until the proxy ends the call."""
        while True:
            self.pass_on(self.parse(await self.call.receive()))

    def route_to(self, destination: Destination, address: str, rank: int | None = None) -> replies.Route:
        """Describe the route to a server. The path is changed in the answer to the headers."""
        pool = self.picker.directory.pool_for(destination.service, self.request)
        target = destination.target if self.phase == "request_headers" else ""
        return replies.Route(address, pool, target, rank)

    def answer(self, answer: Answer) -> None:
        """Send one of the gateway's own responses, with the CORS headers that the servers give to its origin."""
        self.facts.status = answer.status
        self.facts.answer = answer
        reply = replies.json_response(answer)
        if origin := self.request.origin:
            reply = replies.with_headers(reply, self.picker.allowed_origins.headers_for(origin))
        self.call.send(reply + self.describe())
        if answer is NO_ROOM_FOR_BODY:
            self.call.finish()  # stops the rest of the body

    def describe(self, *, is_metered: bool = False) -> bytes:
        """Serialize what the proxy needs to log the request, and to time and count its tokens if it is metered."""
        shared = self.picker.directory.shared
        if not shared.describes_requests:
            return b""
        facts = self.facts
        fields: dict[str, str | int] = {"policy": facts.policy, "model": self.request.model}
        if facts.assignment is not None:
            fields["server"] = facts.assignment.engine.name
            fields["chosen_by"] = facts.assignment.chosen_by or ""
        if facts.combined_inputs:
            fields["batch_size"] = facts.combined_inputs
        if facts.prefill_server is not None:
            fields["prefill_server"] = facts.prefill_server
        if facts.policy != UNKNOWN_SERVICE:
            wait_ended_at = shared.clock.monotonic() if facts.assignment is None else facts.routed_at
            wait_seconds = wait_ended_at - facts.arrived_at
            fields["wait_ms"] = wait_ms = round(1000 * wait_seconds)
            fields["waited_for"] = self.request.reasons.waited_for(wait_seconds) or ""
            if is_metered:
                fields["arrived_ms"] = int(1000 * shared.clock.time()) - wait_ms
        if shared.has_authenticated_tenants:
            fields["tenant"] = self.request.headers.get(TENANT_HEADER, "").encode("latin-1").decode(errors="replace")
        return replies.describe(fields)

    # The proxy's timeout

    def extend_timeout(self) -> None:
        """Ask the proxy for the longest wait, because Envoy accepts only one extension for each message."""
        if self._extended_phase != self.phase:
            self._extended_phase = self.phase
            deadline = self.picker.directory.shared.clock.monotonic() + MAX_TOTAL_WAIT_SECONDS
            self.picker.wait_deadlines.setdefault(self._expire_wait, deadline)
            self.call.send(replies.extend_timeout(PROXY_TIMEOUT_SECONDS))

    def restart_timeout(self) -> None:
        """Forget the request's waits, now that it is routed. The response's headers have a timeout of their own."""
        if self._extended_phase is not None:
            self._extended_phase = None
            self.picker.wait_deadlines.pop(self._expire_wait, None)

    def _expire_wait(self) -> None:
        """Interrupt the request if it still waits. Each stage has a shorter limit, but their sum may be longer."""
        if self.call.paused:
            self.call.interrupt(WaitExpired())


def _forwarded_for(headers: Mapping[str, str]) -> str:
    """Return the client's address as another gateway has seen it."""
    return headers.get("x-forwarded-for", "").rpartition(",")[2].strip()


def _subset_hint(message: ProcessingRequest) -> frozenset[str] | None:
    """Return the addresses to which the proxy restricts a request, given as a list or separated by commas."""
    hint = namespace_of(message.metadata_context, "envoy.lb.subset_hint").get(SUBSET)
    if hint is None:
        return None
    texts = [hint.string_value, *(value.string_value for value in hint.list_value.values)]
    return frozenset(address.strip() for text in texts for address in text.split(","))
