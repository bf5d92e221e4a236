"""The parts of HTTP/2 framing (RFC 9113) and HPACK (RFC 7541) that a gRPC server needs."""

from functools import lru_cache
from struct import Struct

from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class FrameKind:
    """HTTP/2 frame types."""

    DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)


class Flag:
    """HTTP/2 frame flags. Their meaning depends on the frame type."""

    END_STREAM = 0x1
    ACK = 0x1
    END_HEADERS = 0x4
    PADDED = 0x8
    PRIORITIZED = 0x20


class Setting:
    """Identifiers of HTTP/2 settings."""

    HEADER_TABLE_SIZE = 0x1
    MAX_CONCURRENT_STREAMS = 0x3
    INITIAL_WINDOW_SIZE = 0x4
    MAX_HEADER_LIST_SIZE = 0x6


class ErrorCode:
    """HTTP/2 error codes for RST_STREAM and GOAWAY."""

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    FLOW_CONTROL_ERROR = 0x3
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    COMPRESSION_ERROR = 0x9
    ENHANCE_YOUR_CALM = 0xB


MAX_FRAME_BYTES = 16384
"""The largest frame payload in either direction, which is HTTP/2's default."""
MAX_HEADER_BYTES = 16384
"""The largest header block of one stream, both compressed and decompressed."""
DEFAULT_WINDOW_BYTES = 65535
"""HTTP/2's flow-control window before any SETTINGS or WINDOW_UPDATE."""
MAX_INT31 = (1 << 31) - 1
"""The largest stream id and the largest flow-control window."""

FRAME_HEADER = Struct(">IBI")
"""Layout of a frame header: length and type, flags, stream id."""
SETTING = Struct(">HI")


class Http2Error(Exception):
    """A protocol violation or exceeded limit, which closes the connection with the error `code`."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


def frame(frame_type: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Serialize an HTTP/2 frame."""
    return FRAME_HEADER.pack(len(payload) << 8 | frame_type, flags, stream_id) + payload


def uint32(value: int) -> bytes:
    """Encode a value as a big-endian 32-bit integer."""
    return value.to_bytes(4, "big")


def rst_stream(stream_id: int, code: int) -> bytes:
    """Serialize a RST_STREAM frame that terminates a stream with an error code."""
    return frame(FrameKind.RST_STREAM, 0, stream_id, uint32(code))


def goaway(last_stream_id: int, code: int = ErrorCode.NO_ERROR) -> bytes:
    """Serialize a GOAWAY frame, which announces that no stream after `last_stream_id` will be processed."""
    return frame(FrameKind.GOAWAY, 0, 0, uint32(last_stream_id) + uint32(code))


def window_update(stream_id: int, increment_bytes: int) -> bytes:
    """Serialize a WINDOW_UPDATE frame for one stream, or for the connection if `stream_id` is 0."""
    return frame(FrameKind.WINDOW_UPDATE, 0, stream_id, uint32(increment_bytes))


def strip_padding(payload: bytes, flags: int) -> bytes:
    """Return a frame's payload without its padding. Raise Http2Error if the padding length is invalid."""
    if not flags & Flag.PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise Http2Error(ErrorCode.PROTOCOL_ERROR)
    return payload[1 : len(payload) - payload[0]]


def check_size(payload: bytes, size: int) -> None:
    """Raise Http2Error unless a frame's payload is exactly `size` bytes long."""
    if len(payload) != size:
        raise Http2Error(ErrorCode.FRAME_SIZE_ERROR)


def encode_headers(*pairs: tuple[str, str]) -> bytes:
    """HPACK-encode (name, value) pairs without the dynamic table, so that the result can be reused."""
    return bytes(Encoder().encode([NeverIndexedHeaderTuple(*pair) for pair in pairs]))


class PathDecoder:
    """An HPACK decoder that extracts only the `:path` of each request, and the `:authority` of the first.

    The server's SETTINGS disable the dynamic table. Once the peer complies, equal header blocks have equal meaning, so
    results can be cached.
    """

    def __init__(self) -> None:
        self._decoder = Decoder(MAX_HEADER_BYTES)
        self._is_stateless = False
        self.authority = b""

    def disable_dynamic_table(self) -> None:
        """Require an empty HPACK dynamic table from now on, as the peer has acknowledged that setting."""
        self._decoder.max_allowed_table_size = 0

    def read(self, block: bytes) -> bytes:
        """Return the `:path` in an HPACK header block, or b"" if it has none. Raise Http2Error if it is malformed."""
        try:
            if self._is_stateless:
                return _decode_path_cached(block)
            headers = _decode(self._decoder, block)
        except HPACKError as error:
            raise Http2Error(ErrorCode.COMPRESSION_ERROR) from error
        self._is_stateless = self._decoder.max_allowed_table_size == 0
        self.authority = self.authority or headers.get(b":authority", b"")
        return headers.get(b":path", b"")


def _decode(decoder: Decoder, block: bytes) -> dict[bytes, bytes]:
    """Decode an HPACK header block."""
    return {bytes(name): bytes(value) for name, value in decoder.decode(block, raw=True)}


_STATELESS_DECODER = Decoder(MAX_HEADER_BYTES)
_STATELESS_DECODER.header_table_size = _STATELESS_DECODER.max_allowed_table_size = 0


@lru_cache(maxsize=1024)
def _decode_path_cached(block: bytes) -> bytes:
    """Return the `:path` of a header block that uses no dynamic table, and cache the result."""
    return _decode(_STATELESS_DECODER, block).get(b":path", b"")
