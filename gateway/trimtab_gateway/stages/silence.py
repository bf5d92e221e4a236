"""Limits each silence in a response's body. The body passes only the proxy, which reports that it goes on."""

import asyncio
from collections.abc import Callable
from http import HTTPStatus

from trimtab_gateway.envoy.proxy import ResponseHeaders
from trimtab_gateway.request.headers import Request, as_integer

REPORTS_PER_TIMEOUT = 10
"""More end a silence closer to the timeout, and cost the picker more for each stream."""
MIN_REPORT_SECONDS = 1.0
"""Bounds that cost under a short timeout."""
REPORT_DELAY_SECONDS = 0.25
"""Time for a report to arrive. It also lets a picker that was late read its backlog before it ends a response."""
PROXY_BUFFER_BYTES = 1 << 20
"""What Envoy holds for a client. Beyond that, it stops reading from the server until the client catches up."""


def report_interval(timeout_seconds: float) -> float:
    """Return the least time between two reports about one response."""
    return max(timeout_seconds / REPORTS_PER_TIMEOUT, MIN_REPORT_SECONDS)


def is_server_to_blame(request: Request, head: ResponseHeaders) -> bool:
    """Return whether a silence would be the server's. A WebSocket or a large download may wait for its client."""
    is_download = request.traffic.has_caller and as_integer(head.headers.get("content-length", "")) > PROXY_BUFFER_BYTES
    return head.has_body and head.status != HTTPStatus.SWITCHING_PROTOCOLS and not is_download


class SilenceTimer:
    """Calls `on_silence` once a body has certainly been silent for the timeout."""

    def __init__(self, timeout_seconds: float, on_silence: Callable[[], None]) -> None:
        self._seconds = timeout_seconds + report_interval(timeout_seconds)  # data may follow a report unreported
        self._on_silence = on_silence
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(self._seconds, self._await_late_report)

    def restart(self) -> None:
        """Note that the server has sent something."""
        self._timer.cancel()
        self._timer = self._loop.call_later(self._seconds, self._await_late_report)

    def cancel(self) -> None:
        """Stop watching the body."""
        self._timer.cancel()

    def _await_late_report(self) -> None:
        self._timer = self._loop.call_later(REPORT_DELAY_SECONDS, self._on_silence)
