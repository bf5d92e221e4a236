"""HTTP/2's frames and headers, as RFC 9113 and RFC 7541 have them: what a gRPC server needs of them."""

from __future__ import annotations

from functools import lru_cache
from struct import Struct

from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class Kind:
    """Of a frame."""

    DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)


class Flag:
    """Of a frame, by its kind."""

    END_STREAM, ACK, END_HEADERS, PADDED, PRIORITIZED = 0x1, 0x1, 0x4, 0x8, 0x20


class Setting:
    """What a side may ask of the other."""

    HEADER_TABLE_SIZE, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_HEADER_LIST_SIZE = 0x1, 0x3, 0x4, 0x6


class Error:
    """Why a stream or a connection ends."""

    NO_ERROR, PROTOCOL_ERROR, FLOW_CONTROL_ERROR, STREAM_CLOSED, FRAME_SIZE_ERROR = 0x0, 0x1, 0x3, 0x5, 0x6
    REFUSED_STREAM, COMPRESSION_ERROR, ENHANCE_YOUR_CALM = 0x7, 0x9, 0xB


FRAME_BYTES = 16384
"""The largest frame in both directions, which is what HTTP/2 has by default."""
HEADER_BYTES = 16384
"""The headers of one call, packed and unpacked."""
WINDOW_BYTES = 65535
"""What may be sent before the first Kind.WINDOW_UPDATE."""
MOST = (1 << 31) - 1
"""The largest number of a stream, and the largest window."""

HEAD = Struct(">IBI")
"""Of a frame: length and type, flags, number of the stream."""
SETTING = Struct(">HI")


class Fault(Exception):
    """The peer broke the protocol's rules, or a limit: the connection ends with this error code."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


def frame(kind: int, flags: int, number: int, body: bytes = b"") -> bytes:
    """One frame, for the stream of this number."""
    return HEAD.pack(len(body) << 8 | kind, flags, number) + body


def word(number: int) -> bytes:
    """As error codes and windows are written."""
    return number.to_bytes(4, "big")


def reset(number: int, code: int) -> bytes:
    """The end of one stream."""
    return frame(Kind.RST_STREAM, 0, number, word(code))


def goaway(newest: int, code: int = Error.NO_ERROR) -> bytes:
    """No streams after this one."""
    return frame(Kind.GOAWAY, 0, 0, word(newest) + word(code))


def wider(number: int, more: int) -> bytes:
    """So many bytes more may be sent: in this stream, or in all when it is 0."""
    return frame(Kind.WINDOW_UPDATE, 0, number, word(more))


def unpadded(body: bytes, flags: int) -> bytes:
    """What a frame carries."""
    if not flags & Flag.PADDED:
        return body
    if not body or body[0] >= len(body):
        raise Fault(Error.PROTOCOL_ERROR)
    return body[1 : len(body) - body[0]]


def check_size(body: bytes, size: int) -> None:
    """Some frames have always the same size."""
    if len(body) != size:
        raise Fault(Error.FRAME_SIZE_ERROR)


def fields(*pairs: tuple[str, str]) -> bytes:
    """Headers that change nothing in the peer's table, so they may be made beforehand."""
    return bytes(Encoder().encode([NeverIndexedHeaderTuple(*pair) for pair in pairs]))


class Paths:
    """Reads the path in a peer's headers.

    The peer is asked to keep no table of earlier headers. Once it knows, the same bytes always mean the same, and are decoded once only.
    """

    def __init__(self) -> None:
        self._decoder = Decoder(HEADER_BYTES)
        self._tableless = False

    def no_table(self) -> None:
        """The peer has taken note. Its next headers tell that it has thrown its table away."""
        self._decoder.max_allowed_table_size = 0

    def read(self, block: bytes) -> bytes:
        """Empty if there is none."""
        try:
            if self._tableless:
                return _path_again(block)
            path = _path(self._decoder, block)
        except HPACKError as error:
            raise Fault(Error.COMPRESSION_ERROR) from error
        self._tableless = self._decoder.max_allowed_table_size == 0
        return path


def _path(decoder: Decoder, block: bytes) -> bytes:
    return next((bytes(value) for name, value in decoder.decode(block, raw=True) if name == b":path"), b"")


_TABLELESS = Decoder(HEADER_BYTES)
_TABLELESS.header_table_size = _TABLELESS.max_allowed_table_size = 0


@lru_cache(maxsize=1024)
def _path_again(block: bytes) -> bytes:
    return _path(_TABLELESS, block)
