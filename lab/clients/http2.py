"""An in-memory HTTP/2 client that drives the gateway's gRPC server and checks its responses."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any

from hpack import Decoder, Encoder, NeverIndexedHeaderTuple

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.shared_state import SharedState
from trimtab_gateway.envoy import eds, first_token, health, upload_size
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.grpc.connection import GrpcServer
from trimtab_gateway.grpc.frames import (
    DEFAULT_WINDOW_BYTES,
    FRAME_HEADER,
    MAX_FRAME_BYTES,
    MAX_INT31,
    PREFACE,
    SETTING,
    Flag,
    FrameKind,
    Setting,
    frame,
)
from trimtab_gateway.grpc.stream import GrpcStream
from trimtab_gateway.server import grpc_methods
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service, Shared
from trimtab_gateway.stages import ext_proc

PATHS = (ext_proc.PATH, eds.PATH, first_token.PATH, upload_size.PATH, health.CHECK, health.WATCH, b"/nothing")


@lru_cache
def encode_request_headers(path: bytes) -> bytes:
    """Encode a gRPC call's request headers as Envoy does, starting with a reset of the HPACK table."""
    pairs = [(":method", "POST"), (":scheme", "http"), (":path", path.decode()), ("te", "trailers")]
    return b"\x20" + bytes(Encoder().encode([NeverIndexedHeaderTuple(*pair) for pair in pairs]))


def grpc_message(message: bytes) -> bytes:
    """Prepend the gRPC length prefix to a message."""
    return bytes(1) + len(message).to_bytes(4, "big") + message


def for_each_frame(data: bytes, act: Callable[[int, int, int, bytes], None]) -> bytes:
    """Call `act` for each complete HTTP/2 frame, and return the remaining bytes."""
    at = 0
    while len(data) - at >= FRAME_HEADER.size:
        head, flags, stream_id = FRAME_HEADER.unpack_from(data, at)
        begin = at + FRAME_HEADER.size
        if (end := begin + (head >> 8)) > len(data):
            break
        act(head & 0xFF, flags, stream_id & MAX_INT31, data[begin:end])
        at = end
    return data[at:]


@dataclass
class StreamResponse:
    """The response received on one stream, and the stream's remaining flow-control window."""

    window: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    ended: bool = False


class Peer:
    """A client connection to an endpoint picker with two backends. Also serves as the connection's transport.

    If `shared` routes by model, the picker starts without services.
    """

    def __init__(self, clock: Clock = SYSTEM_CLOCK, shared: Shared | None = None) -> None:
        self.balancer = SharedState("models/fuzz", clock=clock)
        shared = shared or Shared(clock=clock)
        shared.fallback = ["http://10.0.0.1:8000", "http://10.0.0.2:8000"]
        self.followers = shared.watches
        self.directory = Directory(shared)
        self.service = Service(self.balancer, None, shared)
        if not shared.routes_by_model:
            self.directory.add(self.service)
        self.waiting = self.service.hold_queue
        self.picker = Picker(self.directory)
        factories = grpc_methods(self.picker)
        self.peers = GrpcServer({path: partial(self._count, factory) for path, factory in factories.items()})
        self.calls = 0
        self.answers: dict[int, StreamResponse] = {}
        self.closed = False
        self._window = self._call_window = DEFAULT_WINDOW_BYTES
        self._decoder = Decoder()
        self._settings: list[bytes] = []  # sent, but not yet acknowledged
        self._sent = b""  # the start of an incomplete frame
        self._connection = self.peers.create_connection()
        self._connection.connection_made(self)  # type: ignore[arg-type]  # it has the methods that are called
        self._connection.data_received(PREFACE)
        self.send_bytes(frame(FrameKind.SETTINGS, 0, 0) + frame(FrameKind.SETTINGS, Flag.ACK, 0))

    def _count(self, factory: Callable[[], GrpcStream]) -> GrpcStream:
        self.calls += 1
        return factory()

    def send_bytes(self, data: bytes) -> None:
        """Deliver raw bytes to the server in a single read."""
        self._sent = for_each_frame(self._sent + data, self._track_credit)
        self._connection.data_received(data)

    def start_call(self, stream_id: int, path: bytes, *messages: bytes, ends: bool = True) -> None:
        """Open stream `stream_id` for a gRPC method and send the messages, half-closing it if `ends` is true."""
        body = b"".join(map(grpc_message, messages))
        pieces = [body[at : at + MAX_FRAME_BYTES] for at in range(0, len(body), MAX_FRAME_BYTES)]
        self.send_bytes(frame(FrameKind.HEADERS, Flag.END_HEADERS, stream_id, encode_request_headers(path)))
        self.send_bytes(b"".join(frame(FrameKind.DATA, 0, stream_id, piece) for piece in pieces))
        if ends:
            self.send_bytes(frame(FrameKind.DATA, Flag.END_STREAM, stream_id))

    def grant_window(self, increment: int, stream_id: int = 0) -> None:
        """Send a WINDOW_UPDATE for stream `stream_id`, or for the connection if it is 0."""
        self.send_bytes(frame(FrameKind.WINDOW_UPDATE, 0, stream_id, increment.to_bytes(4, "big")))

    def set_stream_window(self, size: int) -> None:
        """Set the initial flow-control window of every stream."""
        self.send_bytes(frame(FrameKind.SETTINGS, 0, 0, SETTING.pack(Setting.INITIAL_WINDOW_SIZE, size)))

    def disconnect(self) -> None:
        """Notify the server that the connection was lost."""
        self._connection.connection_lost(None)

    def leaked_resources(self) -> dict[str, Any]:
        """Return the resources that the server still holds, by name; empty if none leaked."""
        services = self.directory.all_services
        engines = [engine for service in services for engine in service.pool.engines]
        states = [engine.state for engine in engines]
        resources = {
            "collected bytes": self.picker.body_budget.used_bytes,
            "in flight": self.balancer.status().in_flight,
            "bytes": self.peers.buffered_bytes,
            "followers": set(self.followers),
            "waiting": sum(len(service.hold_queue) for service in self.directory) + len(self.picker.model_search),
            "permits": sum(service.hold_queue.ledger.held for service in self.directory),
            "work": sum(server.stats.work for service in self.directory for server in service.pool.servers),
            "assignments": self.directory.shared.assignments,
            "on engines": sum(engine.stats.in_flight + engine.state.models_in_flight.total() for engine in engines),
            "predictions": sum(each.predictions.in_flight for each in states),
            "claims": sum(each.capacity.claims.granted + each.capacity.claims.pending for each in states),
            "low priority": sum(sum(service.hold_queue.tally.low_priority_requests) for service in services),
            "reserved bytes": self.peers.budget.reserved_bytes,
            "response ids": self.picker.awaiting_response_id,
            "prefills": self.picker.awaiting_prefill,
            "first tokens": self.picker.awaiting_first_token,
            "proxy bytes": self.directory.proxy_buffers.used_bytes,
            "uploads": self.picker.uploads,
            "deadlines": self.picker.wait_deadlines,
            "connections": self.peers.connections,
        }
        return {name: value for name, value in resources.items() if value}

    # The transport interface, called by the server

    def write(self, data: bytes) -> None:
        """Receive bytes from the server, asserting that they are whole frames within the flow-control windows."""
        if for_each_frame(data, self._on_frame):
            raise AssertionError("half a frame")

    def _track_credit(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        """Track the flow-control credit that an outgoing frame grants to the server."""
        if kind == FrameKind.WINDOW_UPDATE and len(body) == 4:
            increment = int.from_bytes(body, "big") & MAX_INT31
            if stream_id:
                self.answers.setdefault(stream_id, StreamResponse(self._call_window)).window += increment
            else:
                self._window += increment
        elif kind == FrameKind.SETTINGS and not flags & Flag.ACK:
            self._settings.append(body)

    def _apply_settings(self, settings: bytes) -> None:
        """Apply settings that the server has acknowledged."""
        for name, size in SETTING.iter_unpack(settings):
            if name == Setting.INITIAL_WINDOW_SIZE:
                for response in self.answers.values():
                    response.window += size - self._call_window
                self._call_window = size

    def _on_frame(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        if kind == FrameKind.SETTINGS and flags & Flag.ACK:
            self._apply_settings(self._settings.pop(0))
        if kind not in (FrameKind.HEADERS, FrameKind.DATA):
            return
        response = self.answers.setdefault(stream_id, StreamResponse(self._call_window))
        if response.ended:
            raise AssertionError("an answer goes on after its end")
        if kind == FrameKind.HEADERS:
            response.headers.update((str(name), str(value)) for name, value in self._decoder.decode(body))
        else:
            response.body += body
            response.window -= len(body)
            self._window -= len(body)
            if len(body) > MAX_FRAME_BYTES or response.window < 0 or self._window < 0:
                raise AssertionError("more than the peer takes")
        response.ended = bool(flags & Flag.END_STREAM)

    def close(self) -> None:
        """Record that the server closed the connection."""
        self.closed = True

    abort = close

    def pause_reading(self) -> None:
        """Do nothing, as there is no socket to pause."""

    resume_reading = pause_reading
