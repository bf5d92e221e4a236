"""Receives Envoy's access log of responses that failed after their headers.

Envoy logs only these responses, so a successful response costs nothing here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from trimtab import AsyncBalancer
from trimtab_gateway.envoy.ext_proc import REQUEST_ID, SERVED, Request, address
from trimtab_gateway.envoy.protos import StreamAccessLogsMessage, namespace_of, read
from trimtab_gateway.grpc.stream import Followers, Following

PATH = b"/envoy.service.accesslog.v3.AccessLogService/StreamAccessLogs"
CUT_STATUS = 502
"""What a stream counts as when the server has cut it."""


class FailedStreams(Following):
    """One Envoy worker's log. `requests` are those in flight, by the id that the picker has put into their metadata."""

    def __init__(self, followers: Followers, balancer: AsyncBalancer, requests: Mapping[str, Request]) -> None:
        super().__init__(followers)
        self._balancer = balancer
        self._requests = requests

    def ask(self, message: bytes) -> None:
        """Count each logged response against its server."""
        for entry in read(StreamAccessLogsMessage, message).http_logs.log_entry:
            metadata = entry.common_properties.metadata
            error_event = _text(metadata, "trimtab", "error_event")
            status = int(error_event) if error_event.isdecimal() and len(error_event) == 3 else CUT_STATUS
            request = self._requests.get(_text(metadata, "envoy.lb", REQUEST_ID))
            if request is not None:
                request.stream_failed(status)
            elif error_event == "500":  # too late for its ticket, but a failure all the same
                self._record_failure(_text(metadata, "envoy.lb", SERVED))

    def _record_failure(self, server: str) -> None:
        for endpoint in self._balancer.status().endpoints:
            if server and address(endpoint) == server:
                self._balancer.record(endpoint, 0.0, ok=False)

    def look(self) -> None:
        """Do nothing: a log gets no answers."""


def _text(metadata: Any, namespace: str, key: str) -> str:
    value = namespace_of(metadata, namespace).get(key)
    return "" if value is None else str(value.string_value)
