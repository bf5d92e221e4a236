"""HTTP/2's frames and headers, as RFC 9113 and RFC 7541 have them: what a gRPC server needs of them."""

from __future__ import annotations

from functools import lru_cache
from struct import Struct

from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class FrameKind:
    """Of a frame."""

    DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)


class Flag:
    """Of a frame, by its kind."""

    END_STREAM, ACK, END_HEADERS, PADDED, PRIORITIZED = 0x1, 0x1, 0x4, 0x8, 0x20


class Setting:
    """What a side may ask of the other."""

    HEADER_TABLE_SIZE, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_HEADER_LIST_SIZE = 0x1, 0x3, 0x4, 0x6


class ErrorCode:
    """Why a stream or a connection ends."""

    NO_ERROR, PROTOCOL_ERROR, FLOW_CONTROL_ERROR, STREAM_CLOSED, FRAME_SIZE_ERROR = 0x0, 0x1, 0x3, 0x5, 0x6
    REFUSED_STREAM, COMPRESSION_ERROR, ENHANCE_YOUR_CALM = 0x7, 0x9, 0xB


MAX_FRAME_BYTES = 16384
"""The largest frame in both directions, which is what HTTP/2 has by default."""
MAX_HEADER_BYTES = 16384
"""The headers of one call, packed and unpacked."""
DEFAULT_WINDOW_BYTES = 65535
"""What may be sent before the first Kind.WINDOW_UPDATE."""
MAX_INT31 = (1 << 31) - 1
"""The largest number of a stream, and the largest window."""

FRAME_HEADER = Struct(">IBI")
"""Of a frame: length and type, flags, number of the stream."""
SETTING = Struct(">HI")


class Http2Error(Exception):
    """The peer broke the protocol's rules, or a limit: the connection ends with this error code."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


def frame(frame_type: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """One frame, for the stream of this number."""
    return FRAME_HEADER.pack(len(payload) << 8 | frame_type, flags, stream_id) + payload


def uint32(value: int) -> bytes:
    """As error codes and windows are written."""
    return value.to_bytes(4, "big")


def rst_stream(stream_id: int, code: int) -> bytes:
    """The end of one stream."""
    return frame(FrameKind.RST_STREAM, 0, stream_id, uint32(code))


def goaway(last_stream_id: int, code: int = ErrorCode.NO_ERROR) -> bytes:
    """No streams after this one."""
    return frame(FrameKind.GOAWAY, 0, 0, uint32(last_stream_id) + uint32(code))


def window_update(stream_id: int, increment_bytes: int) -> bytes:
    """So many bytes more may be sent: in this stream, or in all when it is 0."""
    return frame(FrameKind.WINDOW_UPDATE, 0, stream_id, uint32(increment_bytes))


def strip_padding(payload: bytes, flags: int) -> bytes:
    """What a frame carries."""
    if not flags & Flag.PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise Http2Error(ErrorCode.PROTOCOL_ERROR)
    return payload[1 : len(payload) - payload[0]]


def check_size(payload: bytes, size: int) -> None:
    """Some frames have always the same size."""
    if len(payload) != size:
        raise Http2Error(ErrorCode.FRAME_SIZE_ERROR)


def encode_headers(*pairs: tuple[str, str]) -> bytes:
    """Headers that change nothing in the peer's table, so they may be made beforehand."""
    return bytes(Encoder().encode([NeverIndexedHeaderTuple(*pair) for pair in pairs]))


class PathDecoder:
    """Reads the path in a peer's headers.

    The peer is asked to keep no table of earlier headers. Once it knows, the same bytes always mean the same, and are decoded once only.
    """

    def __init__(self) -> None:
        self._decoder = Decoder(MAX_HEADER_BYTES)
        self._is_stateless = False

    def disable_dynamic_table(self) -> None:
        """The peer has taken note. Its next headers tell that it has thrown its table away."""
        self._decoder.max_allowed_table_size = 0

    def read(self, block: bytes) -> bytes:
        """Empty if there is none."""
        try:
            if self._is_stateless:
                return _decode_path_cached(block)
            path = _decode_path(self._decoder, block)
        except HPACKError as error:
            raise Http2Error(ErrorCode.COMPRESSION_ERROR) from error
        self._is_stateless = self._decoder.max_allowed_table_size == 0
        return path


def _decode_path(decoder: Decoder, block: bytes) -> bytes:
    return next((bytes(value) for name, value in decoder.decode(block, raw=True) if name == b":path"), b"")


_STATELESS_DECODER = Decoder(MAX_HEADER_BYTES)
_STATELESS_DECODER.header_table_size = _STATELESS_DECODER.max_allowed_table_size = 0


@lru_cache(maxsize=1024)
def _decode_path_cached(block: bytes) -> bytes:
    return _decode_path(_STATELESS_DECODER, block)
