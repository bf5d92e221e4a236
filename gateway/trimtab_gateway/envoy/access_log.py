"""Receives Envoy's access log of responses that failed after their headers.

Envoy logs only these responses, so a successful response costs nothing here.
"""

from __future__ import annotations

from collections.abc import Mapping

from trimtab import AsyncBalancer
from trimtab_gateway.envoy.ext_proc import REQUEST_ID, SERVED, ExtProcStream, envoy_address
from trimtab_gateway.envoy.protos import Metadata, StreamAccessLogsMessage, namespace_of, parse_message
from trimtab_gateway.grpc.stream import WatchRegistry, WatchStream

PATH = b"/envoy.service.accesslog.v3.AccessLogService/StreamAccessLogs"
TRUNCATED_STATUS = 502
"""The HTTP status recorded for a response stream that the server cut short."""


class AccessLogStream(WatchStream):
    """One Envoy worker's access log. `requests` maps the ids that the picker assigned to the requests in flight."""

    def __init__(self, watches: WatchRegistry, balancer: AsyncBalancer, requests: Mapping[str, ExtProcStream]) -> None:
        super().__init__(watches)
        self._balancer = balancer
        self._requests = requests

    def on_request(self, message: bytes) -> None:
        """Count each logged response against its server."""
        for entry in parse_message(StreamAccessLogsMessage, message).http_logs.log_entry:
            metadata = entry.common_properties.metadata
            error_event = _metadata_string(metadata, "trimtab", "error_event")
            status = int(error_event) if error_event.isdecimal() and len(error_event) == 3 else TRUNCATED_STATUS
            request = self._requests.get(_metadata_string(metadata, "envoy.lb", REQUEST_ID))
            if request is not None:
                request.stream_failed(status)
            elif error_event == "500":  # too late for its ticket, but a failure all the same
                self._record_failure(_metadata_string(metadata, "envoy.lb", SERVED))

    def _record_failure(self, server: str) -> None:
        """Count one failure against the endpoint whose IP:PORT is `server`."""
        for endpoint in self._balancer.status().endpoints:
            if server and envoy_address(endpoint) == server:
                self._balancer.record(endpoint, 0.0, ok=False)

    def push_updates(self) -> None:
        """Do nothing, because the access log service sends no responses."""


def _metadata_string(metadata: Metadata, namespace: str, key: str) -> str:
    """Return a string from a namespace of Envoy's dynamic metadata, or "" if it is absent."""
    value = namespace_of(metadata, namespace).get(key)
    return "" if value is None else str(value.string_value)
