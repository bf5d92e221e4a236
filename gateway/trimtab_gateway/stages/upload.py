"""Holds a request until Envoy has its whole body, so that a slow client keeps no server waiting.

Envoy buffers the body while the picker has not answered the headers. `uploads.lua` reports the progress and the end in
calls of their own, so the picker needs no copy.
"""

from contextlib import suppress

from trimtab_gateway.envoy.proxy import MAX_TOTAL_WAIT_SECONDS, Proxy
from trimtab_gateway.runtime.promise import Promise
from trimtab_gateway.services.service import Service

SILENT_SECONDS = 75.0
"""After this long without a report, the last one was lost. Envoy reports every 15 s, and ends a stall after 45 s."""
MAX_WAIT_SECONDS = MAX_TOTAL_WAIT_SECONDS / 2
"""A longer upload is routed while it arrives, which leaves the later stages their time before Envoy's timeout."""


class Upload:
    """A body whose end Envoy reports."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self._clock = proxy.picker.directory.shared.clock
        self._reported_at = self._clock.monotonic()
        self._end: Promise[None] = Promise()

    def on_report(self, *, is_complete: bool) -> None:
        """Note that more of the body has arrived. A request's latency counts from its last byte."""
        self._reported_at = self._clock.monotonic()
        if is_complete:
            if self._proxy.facts.assignment is None:
                self._proxy.facts.arrived_at = self._reported_at
            self._end.set_result(None)

    async def wait(self, service: Service) -> None:
        """Return when the request should go on to admission."""
        request = self._proxy.request
        if service.pool.routes.classify(request).route.is_full_duplex:
            return
        deadline = self._clock.monotonic() + MAX_WAIT_SECONDS
        with service.hold_queue.expecting(self._end):
            while not self._end.is_done and (seconds := self._remaining_seconds(deadline)) > 0.0:
                with suppress(TimeoutError), self._proxy.call.timeout(seconds):
                    await self._end

    def _remaining_seconds(self, deadline: float) -> float:
        return min(self._reported_at + SILENT_SECONDS, deadline) - self._clock.monotonic()
