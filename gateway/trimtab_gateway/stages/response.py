"""Follows a routed request's response through ext_proc, and reports its outcome to the scheduler."""

from collections.abc import Mapping

from trimtab.integrations.responses_api import ResponseIdScanner
from trimtab.integrations.streams import ErrorEventScanner, is_event_stream
from trimtab_gateway.envoy.body_modes import BodyModes
from trimtab_gateway.envoy.protos import ProcessingRequest, header_map
from trimtab_gateway.envoy.proxy import ResponseHeaders
from trimtab_gateway.envoy.token_events import FirstTokenScanner
from trimtab_gateway.request.headers import as_integer
from trimtab_gateway.runtime import http_status
from trimtab_gateway.runtime.tasks import release_later
from trimtab_gateway.scheduling.assignment import Assignment, failure_of
from trimtab_gateway.scheduling.metrics import Failure

LOG_GRACE_SECONDS = 0.02
"""Time for which a finished request's outcome stays open, if its access log entry may arrive just after."""
_HTTP_STATUS_BY_GRPC_STATUS = {"0": 200, "2": 500, "8": 429, "13": 500, "14": 503, "15": 500}
"""OK, and the gRPC statuses that blame the server. Any other counts like a 400."""


class ResponseTracker:
    """The response to one assigned request.

    Args:
        tracks_id: whether later requests may refer to the response.
        awaits_token: whether admission needs to know when the first token passes.
    """

    def __init__(
        self, assignment: Assignment, modes: BodyModes, *, is_llm: bool, tracks_id: bool, awaits_token: bool
    ) -> None:
        self.assignment = assignment
        self._modes = modes
        self._is_llm = is_llm
        self._tracks_id = tracks_id
        self._token_scanner = FirstTokenScanner() if awaits_token else None
        self._error_scanner: ErrorEventScanner | None = None
        self._id_scanner: ResponseIdScanner | None = None
        self._has_events = self._awaits_body_end = self._has_bytes = self._may_be_logged = False

    @property
    def is_success(self) -> bool:
        """Whether the server has answered with a 2xx status."""
        return http_status.OK <= self.assignment.status < http_status.MULTIPLE_CHOICES

    @property
    def awaits_id_report(self) -> bool:
        """Whether the proxy, which passes on the body by itself, is going to report the response's id."""
        return self._tracks_id and self.is_success and self._id_scanner is None

    def on_headers(self, head: ResponseHeaders) -> None:
        """Report the status, which is 0 if the proxy made the response, and prepare to detect failures in the body."""
        headers = head.headers
        status = head.status if head.is_from_server else 0
        attempts = as_integer(headers.get("x-envoy-attempt-count", ""))
        self.assignment.on_response(status, head.served_by, attempts, follows_failure=head.follows_failure)
        self._check_grpc_status(headers)
        if self.is_success and head.has_body:
            self._has_events = is_event_stream(headers.get("content-type"))
            if self._modes.must_echo("response_body"):
                self._awaits_body_end = self._modes.are_announced
                self._error_scanner = ErrorEventScanner() if self._has_events else None
                self._id_scanner = ResponseIdScanner() if self._tracks_id else None
            else:
                self._may_be_logged = self._has_events
        self._has_bytes = not (self._awaits_body_end or self._may_be_logged)

    def on_body_or_trailers(self, message: ProcessingRequest) -> bool:
        """Scan a part of the response for errors, tokens and its id, and return whether it has the first token."""
        chunk = message.response_body
        self._has_bytes = True
        if message.HasField("response_trailers"):
            self._check_grpc_status(header_map(message.response_trailers.trailers))
        if chunk.end_of_stream or message.HasField("response_trailers"):
            self._awaits_body_end = False
        if self._error_scanner is not None and (status := self._error_scanner.scan(chunk.body)):
            self.assignment.on_stream_failure(status, Failure.ERROR_EVENT)
        if self._id_scanner is not None and (response_id := self._id_scanner.scan(chunk.body)):
            self.assignment.on_response_id(response_id)
        if self._token_scanner is None or not self.is_success:
            return False
        if self._has_events and not self._token_scanner.scan(chunk.body):
            return False
        self._token_scanner = None
        return True

    def on_closed(self) -> None:
        """Stop counting the request, and record its outcome after a short grace period for its access log entry."""
        if self._may_be_logged:
            self.assignment.release_load()
            release_later(LOG_GRACE_SECONDS, self.assignment.finish)
            return
        if not self._has_bytes and self._is_llm:
            self.assignment.on_unanswered()
        self.assignment.finish(is_complete=not self._awaits_body_end)

    def _check_grpc_status(self, fields: Mapping[str, str]) -> None:
        """Report a failed gRPC call, whose HTTP status is 200."""
        status = _HTTP_STATUS_BY_GRPC_STATUS.get(fields.get("grpc-status", "0"), http_status.BAD_REQUEST)
        if status != http_status.OK:
            self.assignment.on_stream_failure(status, failure_of(status))
