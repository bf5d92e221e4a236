"""The part of an ext_proc stream that obtains a request's body, and makes the proxy wait.

A body reaches the picker in one of two ways. Inference Extension gateways stream every body through it, so it collects
the chunks before it answers the headers. The bundled Envoy sends one only when asked, as a single message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, TypeVar

from trimtab.balancer.prompt import MAX_BODY_BYTES
from trimtab_gateway.envoy import replies
from trimtab_gateway.envoy.body_modes import STREAMED, BodyModes
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import ProcessingRequest, ProcessingResponse
from trimtab_gateway.grpc.stream import GrpcStream
from trimtab_gateway.request.body import BodyCollector
from trimtab_gateway.request.document import ModelScanner

PROXY_TIMEOUT_SECONDS = 3600
"""How long the proxy is asked to wait for a held request. Envoy ignores more than its `max_message_timeout`."""
MAX_TOTAL_WAIT_SECONDS = PROXY_TIMEOUT_SECONDS - 30
"""Limit on all waits of a request together. The margin lets even a busy picker refuse it before the proxy sends it."""
UPLOAD_SECONDS = 10.0
"""How long a streamed body may take to arrive. A slower one is routed by load, which frees its memory."""
UNANNOUNCED_BODY_SECONDS = 0.15
"""The same if the proxy does not state its body mode, and so may send no body. It is below Envoy's default timeout."""
MESSAGE_OVERHEAD_BYTES = 1 << 16
"""Room for what an ext_proc message holds besides a body."""
BODIES: Final = ("request_body", "response_body")
TRAILERS: Final = ("request_trailers", "response_trailers")

T = TypeVar("T")


class BodyReader(GrpcStream):
    """Obtains the body of one request. `ExtProcStream` decides when, and routes the request.

    Attributes:
        phase: the message whose answer routes the request.
        has_read_body: whether the body has been delivered, or given up on.
    """

    modes = BodyModes()
    phase: replies.Phase = "request_headers"
    has_read_body = False
    has_asked_for_body = False
    _is_collecting = False
    _is_body_complete = False
    _collector: BodyCollector | None = None  # keeps a streamed body until the request is routed
    _trailers: ProcessingRequest | None = None  # which ended that body
    _scanner: ModelScanner | None = None  # while a body that is too large passes
    _timer: asyncio.TimerHandle | None = None
    _extended_phase: replies.Phase | None = None

    def __init__(self, picker: Picker) -> None:
        super().__init__()
        self.picker = picker

    def on_body(self, body: bytes | None, scanner: ModelScanner) -> None:
        """Handle the body, or None and a scan of it if it was too large or slow. Subclasses override this."""
        raise NotImplementedError

    def can_get_body(self) -> bool:
        """Return whether the proxy can deliver the body before it routes the request."""
        return self.modes.request != STREAMED and self.connection not in self.picker.withholding_bodies

    def get_body(self, route: replies.Route) -> None:
        """Have `on_body` called. `route` applies if the picker never gets or answers the body."""
        if self.modes.must_echo("request_body"):
            self._collector = BodyCollector(self.picker.body_budget)
            self._is_collecting = True
            seconds = UPLOAD_SECONDS if self.modes.are_announced else UNANNOUNCED_BODY_SECONDS
            self.resume_after(seconds, partial(self._end_collection, is_complete=False))
        else:
            self.has_asked_for_body = True
            self.phase = "request_body"
            self.max_message_bytes = MAX_BODY_BYTES + MESSAGE_OVERHEAD_BYTES
            self.send(replies.request_body(route))

    def take_request_part(self, message: ProcessingRequest) -> bool:
        """Handle a message if it is part of the body that is being obtained, and return whether it was."""
        chunk = message.request_body
        if self.has_asked_for_body and message.HasField("request_body"):
            self._deliver(chunk.body, ModelScanner())
        elif not self._is_collecting or self._collector is None:
            return False
        elif not message.HasField("request_body"):  # trailers end the body
            self._trailers = message
            self._end_collection(is_complete=True)
        elif not self._collector.add(chunk.body) or chunk.end_of_stream:
            self._end_collection(is_complete=chunk.end_of_stream)
        return True

    def scan_oversized_body(self) -> None:
        """Let a body that is too large pass without keeping it, and then call `on_body`."""
        self._scanner = ModelScanner()
        self._extend_timeout()

    def on_skipped_bytes(self, data: bytes, *, is_last: bool) -> None:
        """Scan a part of the message that holds a body that is too large."""
        if self._scanner is not None:
            self._scanner.scan(data)
            if is_last:
                self._deliver(None, self._scanner)

    def _end_collection(self, *, is_complete: bool) -> None:
        """Deliver the streamed body as far as it has been collected."""
        self._cancel_timer()
        self._is_collecting = False
        self._is_body_complete = is_complete
        body = b"" if self._collector is None else self._collector.body()
        scanner = ModelScanner()
        if not is_complete:
            scanner.scan(body)
        self._deliver(body if is_complete else None, scanner)

    def _deliver(self, body: bytes | None, scanner: ModelScanner) -> None:
        """Stop waiting for the body, and hand it over."""
        self.has_asked_for_body = False
        self.has_read_body = True
        self.max_message_bytes = None
        self.on_body(body, scanner)

    @property
    def keeps_body(self) -> bool:
        """Whether the body is in the picker's memory, and not in the proxy's."""
        return self._collector is not None

    @property
    def is_body_arriving(self) -> bool:
        """Whether the proxy may still stream chunks here of which it keeps no copy."""
        return self.modes.must_echo("request_body") and not self._is_body_complete

    def return_body(self) -> None:
        """Return a collected body to the proxy, now that the request is routed."""
        if self._collector is None:
            return
        is_complete = self._is_body_complete and self._trailers is None
        for reply in replies.echo_request_body(self._collector.body(), is_complete=is_complete):
            self.send(reply)
        self.discard_body()
        if self._trailers is not None:
            self.pass_on(self._trailers)

    def discard_body(self) -> None:
        """Free a collected body, and cancel any timer."""
        self._cancel_timer()
        if self._collector is not None:
            self._collector.clear()
            self._collector = None

    def pass_on(self, message: ProcessingRequest) -> None:
        """Let a body chunk or trailers continue unchanged."""
        part = next((name for name in BODIES + TRAILERS if message.HasField(name)), None)
        response = ProcessingResponse()
        if part in BODIES and self.modes.must_echo(part):
            getattr(response, part).response.body_mutation.streamed_response.CopyFrom(getattr(message, part))
        elif part is not None:
            getattr(response, part).SetInParent()
        self.send(response.SerializeToString())

    def needs_draining(self) -> bool:
        """Return whether the proxy may send bodies through this call, so that closing it would cut the request."""
        return bool(self.modes.request or self.modes.response)

    # Waiting

    def wait(self) -> None:
        """Buffer the proxy's further messages until `proceed`, or until `on_wait_expired` is called."""
        self.paused = True
        self._extend_timeout()

    def wait_for(self, work: Coroutine[Any, Any, T], action: Callable[[T], None]) -> None:
        """Make the proxy wait for work that has its own timeout, and then run `action` unless the stream has closed."""
        self.paused = True
        self.send(replies.extend_timeout(PROXY_TIMEOUT_SECONDS))

        async def run() -> None:
            self.resume(partial(action, await work))

        self._work = asyncio.create_task(run())

    def on_wait_expired(self) -> None:
        """Refuse the request if it still waits, because the proxy is about to give up. Subclasses override this."""
        raise NotImplementedError

    def proceed(self, action: Callable[[], None]) -> None:
        """Run `action`, and end the wait if there is one."""
        if self.paused:
            self.resume(action)
        else:
            action()

    def _extend_timeout(self) -> None:
        """Ask the proxy for the longest wait, because Envoy accepts only one extension for each message."""
        if self._extended_phase != self.phase:
            self._extended_phase = self.phase
            deadline = self.picker.directory.shared.clock.monotonic() + MAX_TOTAL_WAIT_SECONDS
            self.picker.wait_deadlines.setdefault(self.on_wait_expired, deadline)
            self.send(replies.extend_timeout(PROXY_TIMEOUT_SECONDS))

    def resume_after(self, seconds: float, action: Callable[[], None]) -> None:
        """Run `action` on this stream after a delay, unless the stream closes first."""
        self._timer = asyncio.get_running_loop().call_later(seconds, self.resume, action)

    def _cancel_timer(self) -> None:
        """Cancel the action that `resume_after` has scheduled."""
        if self._timer is not None:
            self._timer.cancel()
