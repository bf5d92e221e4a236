"""Obtains a request's body from the proxy, and accounts for the memory that it takes on both sides.

A body reaches the picker in one of three ways. Inference Extension gateways stream every body through it, so it
collects the chunks before it answers the headers. The bundled Envoy sends a small one with the headers, and any other
only when asked, as a single message.
"""

from contextlib import suppress
from typing import Self

from trimtab.balancer.prompt import MAX_BODY_BYTES
from trimtab_gateway.envoy import replies
from trimtab_gateway.envoy.body_modes import STREAMED
from trimtab_gateway.envoy.protos import ProcessingRequest, UploadSize
from trimtab_gateway.envoy.proxy import Proxy
from trimtab_gateway.grpc.call import Fragment, OutOfMemory
from trimtab_gateway.request.answer import NO_ROOM_FOR_BODY, Answered
from trimtab_gateway.request.body import MAX_OPTIONAL_BYTES, BodyCollector
from trimtab_gateway.request.document import ModelScanner
from trimtab_gateway.runtime import http_status
from trimtab_gateway.stages.upload import Upload

UPLOAD_SECONDS = 10.0
"""How long a streamed body may take to arrive. A slower one is routed by load, which frees its memory."""
UNANNOUNCED_BODY_SECONDS = 0.15
"""The same if the proxy does not state its body mode, and so may send no body. It is below Envoy's default timeout."""
MESSAGE_OVERHEAD_BYTES = 1 << 16
"""Room for what an ext_proc message holds besides a body."""


class BodyTransfer:
    """A context manager for one body's memory, in the proxy and in the picker.

    Attributes:
        is_streamed: whether the proxy sends the chunks unasked, and keeps no copy of them.
        upload: None unless the proxy is going to report the body's end.
    """

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self._picker = proxy.picker
        self._size_bytes = proxy.request.content_length  # as announced or reported
        self._collector: BodyCollector | None = None  # keeps a streamed body until the request is routed
        self._is_complete = False
        self._trailers: ProcessingRequest | None = None  # which ended that body
        self.is_streamed = proxy.modes.must_echo("request_body")
        self.upload = Upload(proxy) if proxy.reports_upload_end else None

    def __enter__(self) -> Self:
        if self._proxy.upload_id:
            self._picker.uploads[self._proxy.upload_id] = self._on_upload_report
        return self

    def __exit__(self, *_: object) -> None:
        self._discard()
        self._picker.uploads.pop(self._proxy.upload_id, None)
        self._picker.directory.proxy_buffers.release(self)

    @property
    def is_possible(self) -> bool:
        """Whether the proxy can deliver the body before it routes the request."""
        proxy = self._proxy
        is_offered = proxy.modes.request != STREAMED and proxy.call.connection not in self._picker.withholding_bodies
        return is_offered and ":path" in proxy.request.headers

    @property
    def is_arriving(self) -> bool:
        """Whether the proxy may still stream chunks here of which it keeps no copy."""
        return self.is_streamed and not self._is_complete

    @property
    def takes_scarce_memory(self) -> bool:
        """Whether the body, if it waited, would take memory of the picker that other requests need."""
        return self._collector is not None and self._picker.body_budget.is_half_used

    @property
    def has_spare_memory(self) -> bool:
        """Whether the body can be fetched without bringing any request close to a refusal."""
        budget = self._picker.body_budget
        optional_bytes = budget.optional_bytes + self._size_bytes
        if self.is_streamed:  # it then stays here while the request waits
            return budget.used_bytes + optional_bytes <= MAX_BODY_BYTES
        buffers = self._picker.directory.proxy_buffers
        fits_proxy = buffers.capacity_bytes is None or buffers.used_bytes + optional_bytes <= buffers.capacity_bytes / 2
        return fits_proxy and optional_bytes <= MAX_OPTIONAL_BYTES

    # The proxy's memory

    def reserve(self, *, is_copied: bool) -> None:
        """Count the body towards its service's share of the proxy's memory, or raise `Answered` if it does not fit.

        Args:
            is_copied: whether the proxy also holds a copy, in a message to the picker.
        """
        directory = self._picker.directory
        is_shared = directory.shared.routes_by_model
        if not self.is_streamed and not directory.proxy_buffers.reserve(
            self, self._proxy.facts.policy, self._size_bytes, copies=1 + is_copied, is_shared=is_shared
        ):
            raise Answered(NO_ROOM_FOR_BODY)

    def _on_upload_report(self, report: UploadSize) -> None:
        """Grow the reservation of a body without a length, and note the progress. A refusal is valid at any stage."""
        size_bytes = report.kibibytes << 10
        if not self._proxy.request.content_length and size_bytes > self._size_bytes:
            self._size_bytes = size_bytes
            try:
                self.reserve(is_copied=self._proxy.call.max_message_bytes is not None)
            except Answered as refusal:
                self._proxy.answer(refusal.answer)
                return
        if self.upload is not None:
            self.upload.on_report(is_complete=report.is_complete)

    # Getting the body

    async def fetch(self, fallback: replies.Route, scanner: ModelScanner, *, may_be_skipped: bool) -> bytes | None:
        """Return the body. One that is too large or too slow is only shown to the scanner, and the result is None.

        Args:
            fallback: the route that applies if the picker never gets or answers the body.
            may_be_skipped: whether the proxy should take that route if the picker has no memory for the body.
        """
        self.reserve(is_copied=True)
        return await self._fetch(fallback, scanner, may_be_skipped=may_be_skipped)

    async def fetch_optional(
        self, fallback: replies.Route, scanner: ModelScanner, *, may_be_skipped: bool
    ) -> bytes | None:
        """Do the same if `has_spare_memory`. The copy has a budget of its own, so that it displaces no upload."""
        if self._proxy.whole_request is not None:
            return self._proxy.whole_request[1]
        budget = self._picker.body_budget
        size_bytes = self._size_bytes
        budget.optional_bytes += size_bytes
        try:
            return await self._fetch(fallback, scanner, may_be_skipped=may_be_skipped)
        finally:
            budget.optional_bytes -= size_bytes

    async def _fetch(self, fallback: replies.Route, scanner: ModelScanner, *, may_be_skipped: bool) -> bytes | None:
        if self.is_streamed:
            return await self._collect(scanner)
        if self._proxy.inline_body:
            return self._proxy.inline_body
        call = self._proxy.call
        self._proxy.phase = "request_body"
        call.max_message_bytes = MAX_BODY_BYTES + MESSAGE_OVERHEAD_BYTES
        call.connection.expect(call, self._size_bytes)
        call.send(replies.request_body(fallback))
        try:
            return await self._receive_whole(scanner)
        except OutOfMemory:
            if may_be_skipped:
                raise
            # A failed call would become a 500, or bypass admission.
            self._picker.directory.proxy_buffers.refused[self._proxy.facts.policy] += 1
            raise Answered(NO_ROOM_FOR_BODY) from None
        finally:
            call.max_message_bytes = None

    async def _receive_whole(self, scanner: ModelScanner) -> bytes | None:
        """Wait for the message with the body. A response in its place shows that the proxy ignores such requests."""
        proxy = self._proxy
        while True:
            data = await proxy.call.receive()
            if isinstance(data, Fragment):
                proxy.extend_timeout()
                scanner.scan(data.data)
                if data.is_last:
                    return None
                continue
            message = proxy.parse(data)
            if message.HasField("request_body"):
                return message.request_body.body
            is_response = message.HasField("response_headers")
            if is_response and proxy.read_response_headers(message).status < http_status.BAD_REQUEST:
                self._picker.withholding_bodies.add(proxy.call.connection)
            proxy.pass_on(message)

    async def _collect(self, scanner: ModelScanner) -> bytes | None:
        """Collect the chunks of a streamed body, within the limits on its size and time."""
        proxy = self._proxy
        self._collector = collector = BodyCollector(self._picker.body_budget)
        seconds = UPLOAD_SECONDS if proxy.modes.are_announced else UNANNOUNCED_BODY_SECONDS
        with suppress(TimeoutError), proxy.call.timeout(seconds):
            while self._take_part(proxy.parse(await proxy.call.receive()), collector):
                pass
        if self.is_arriving:
            scanner.scan(collector.body())
            return None
        return collector.body()

    def _take_part(self, message: ProcessingRequest, collector: BodyCollector) -> bool:
        """Keep a chunk or the trailers, and return whether to wait for more."""
        if message.HasField("request_body"):
            has_room = collector.add(message.request_body.body)
            self._is_complete = message.request_body.end_of_stream
            return has_room and not self._is_complete
        if message.HasField("request_trailers"):
            self._is_complete = True
            self._trailers = message
            return False
        self._proxy.pass_on(message)
        return True

    def return_to_proxy(self) -> None:
        """Send a collected body back, now that the request is routed."""
        if self._collector is None:
            return
        ends_request = self._is_complete and self._trailers is None
        for reply in replies.echo_request_body(self._collector.body(), is_complete=ends_request):
            self._proxy.call.send(reply)
        self._discard()
        if self._trailers is not None:
            self._proxy.pass_on(self._trailers)

    def _discard(self) -> None:
        """Free a collected body."""
        if self._collector is not None:
            self._collector.clear()
            self._collector = None
