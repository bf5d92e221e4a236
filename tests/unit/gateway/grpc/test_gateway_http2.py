"""The gateway's HTTP/2 server never hangs, raises or leaks state, whatever its peers do."""

import logging
from itertools import pairwise
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lab.clients.http2 import PATHS, Peer, encode_request_headers, grpc_message
from trimtab_gateway.envoy.protos import HealthCheckRequest, ProcessingRequest, ProcessingResponse
from trimtab_gateway.grpc import connection, frames, writer
from trimtab_gateway.grpc.frames import ErrorCode, Flag, FrameKind, frame

REQUEST = ProcessingRequest(request_headers={}).SerializeToString()
BODY = ProcessingRequest(request_body={"body": b"x" * 50_000}).SerializeToString()
ANSWER = ProcessingRequest(response_headers={"headers": {"headers": [{"key": ":status", "raw_value": b"500"}]}})
MESSAGES = (
    REQUEST,
    BODY,
    ANSWER.SerializeToString(),
    HealthCheckRequest(service="?").SerializeToString(),
    b"",
    b"\xff",
)

numbers = st.integers(0, 12)
kinds, flags = st.integers(0, 11), st.integers(0, 255)
pieces = st.one_of(
    st.tuples(numbers, st.sampled_from(PATHS), st.sampled_from([4, 5])).map(
        lambda c: frame(FrameKind.HEADERS, c[2], c[0], encode_request_headers(c[1]))
    ),
    st.tuples(numbers, st.sampled_from(MESSAGES), st.sampled_from([0, 1])).map(
        lambda m: b"".join(
            frame(FrameKind.DATA, m[2], m[0], grpc_message(m[1])[at : at + 9000])
            for at in range(0, len(m[1]) + 5, 9000)
        )
    ),
    st.tuples(numbers, st.integers(0, 2**31)).map(lambda w: frames.window_update(*w)),
    st.tuples(numbers, st.integers(0, 13)).map(lambda r: frames.rst_stream(*r)),
    st.tuples(st.integers(0, 8), st.integers(0, 2**32 - 1)).map(
        lambda s: frame(FrameKind.SETTINGS, 0, 0, frames.SETTING.pack(*s))
    ),
    st.tuples(kinds, flags, numbers, st.binary(max_size=40)).map(lambda f: frame(*f)),
    st.binary(max_size=20),
)


@pytest.mark.slow
@given(sent=st.lists(pieces, max_size=25), cuts=st.lists(st.integers(0, 100_000), max_size=8))
def test_arbitrary_frames_leak_no_streams_or_memory(sent, cuts):
    failed = []
    peer, data = Peer(), b"".join(sent)
    with patch.object(
        logging.getLogger("gateway"), "filters", [failed.append]
    ):  # an exception is logged, and ends one call
        for begin, end in pairwise([0, *sorted(min(cut, len(data)) for cut in cuts), len(data)]):
            peer.send_bytes(data[begin:end])
            peer.followers.push_updates()
        peer.disconnect()
    assert (peer.leaked_resources(), failed) == ({}, [])


@given(
    sizes=st.lists(st.integers(0, 200_000), min_size=1, max_size=4),
    window=st.integers(0, 100_000),
    steps=st.lists(st.tuples(st.integers(0, 4), st.integers(1, 70_000)), max_size=20),
)
def test_bodies_are_echoed_intact_under_any_flow_control(sizes, window, steps):
    peer, sent = Peer(), {2 * n + 1: b"%d" % n * size for n, size in enumerate(sizes)}
    peer.set_stream_window(window)
    for number, body in sent.items():
        peer.start_call(number, PATHS[0], REQUEST, ProcessingRequest(request_body={"body": body}).SerializeToString())
    for call, more in steps:
        peer.grant_window(more, 2 * call - 1 if 0 < call <= len(sizes) else 0)
    peer.grant_window(2**30)
    peer.set_stream_window(2**30)
    for number, body in sent.items():
        answer = peer.answers[number]
        assert (answer.ended, answer.headers["grpc-status"]) == (True, "0")
        second = answer.body[5 + int.from_bytes(answer.body[1:5], "big") :]
        assert (
            ProcessingResponse.FromString(second[5:]).request_body.response.body_mutation.streamed_response.body == body
        )
    assert peer.leaked_resources() == {"connections": peer.peers.connections}


def continuation(*blocks):
    """Headers in pieces, of which the last one is marked so."""
    kinds = [FrameKind.HEADERS] + [FrameKind.CONTINUATION] * len(blocks)
    ends = [0] * (len(blocks) - 1) + [Flag.END_HEADERS]
    return b"".join(frame(kind, end, 1, block) for kind, end, block in zip(kinds, ends, blocks, strict=False))


def test_headers_may_be_split_over_continuation_frames():
    peer, block = Peer(), encode_request_headers(PATHS[0])
    peer.send_bytes(
        continuation(block[:9], block[9:20], block[20:])
        + frame(FrameKind.DATA, Flag.END_STREAM, 1, grpc_message(REQUEST))
    )
    assert peer.answers[1].headers["grpc-status"] == "0"


def test_frame_padding_is_stripped_from_messages():
    peer = Peer()
    peer.send_bytes(frame(FrameKind.HEADERS, 0x2C, 1, b"\x03" + bytes(5) + encode_request_headers(PATHS[0]) + bytes(3)))
    peer.send_bytes(frame(FrameKind.DATA, Flag.PADDED | Flag.END_STREAM, 1, b"\x07" + grpc_message(REQUEST) + bytes(7)))
    assert peer.answers[1].headers["grpc-status"] == "0"


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        pytest.param(frame(FrameKind.DATA, 0, 1, bytes(16385)), ErrorCode.FRAME_SIZE_ERROR, id="a frame too large"),
        pytest.param(continuation(*[bytes(9000)] * 3), ErrorCode.ENHANCE_YOUR_CALM, id="headers without end"),
        pytest.param(continuation(b"", *[b""] * 3), ErrorCode.ENHANCE_YOUR_CALM, id="empty headers without end"),
        pytest.param(
            frame(FrameKind.HEADERS, 4, 1, b"\xff" * 40), ErrorCode.COMPRESSION_ERROR, id="headers that are none"
        ),
        pytest.param(
            frame(FrameKind.HEADERS, 4, 2, encode_request_headers(b"/")),
            ErrorCode.PROTOCOL_ERROR,
            id="a number of the server's",
        ),
        pytest.param(frame(FrameKind.DATA, 0, 1), ErrorCode.PROTOCOL_ERROR, id="data before headers"),
        pytest.param(frames.window_update(0, frames.MAX_INT31), ErrorCode.FLOW_CONTROL_ERROR, id="a window too large"),
        pytest.param(frame(FrameKind.PING, 0, 0, b"1"), ErrorCode.FRAME_SIZE_ERROR, id="a short ping"),
    ],
)
def test_protocol_violation_gets_goaway_with_its_error_code(sent, error):
    peer, told = Peer(), []
    peer._on_frame = lambda kind, _flags, _number, body: told.append((kind, body[4:]))
    peer.send_bytes(sent)
    assert (told[-1], peer.closed) == ((FrameKind.GOAWAY, frames.uint32(error)), True)


def test_calls_past_the_limit_are_refused(monkeypatch):
    monkeypatch.setattr(connection, "MAX_CONCURRENT_STREAMS", 2)
    peer, told = Peer(), []
    peer._on_frame = lambda kind, _flags, number, body: told.append((kind, number, body))
    for number in (1, 3, 5):
        peer.start_call(number, PATHS[0], ends=False)
    assert told == [(FrameKind.RST_STREAM, 5, frames.uint32(ErrorCode.REFUSED_STREAM))]


def test_buffered_bytes_stay_within_the_memory_limit(monkeypatch):
    monkeypatch.setattr(writer, "MAX_BUFFERED_BYTES", 100_000)
    peer = Peer()
    peer.start_call(1, PATHS[0], b"x" * 90_000, ends=False)
    for number in (3, 5):
        peer.send_bytes(frame(FrameKind.HEADERS, 4, number, encode_request_headers(PATHS[0])))
        for _ in range(5):
            peer.send_bytes(frame(FrameKind.DATA, 0, number, grpc_message(b"x" * 90_000)[:14_000].ljust(14_000)))
    assert peer.answers[5].headers["grpc-status"] == "8"
    assert peer.peers.buffered_bytes <= 100_000


def test_silent_stuck_and_idle_connections_are_closed():
    peers = {"silent": Peer(), "not reading": Peer(), "idle": Peer(), "busy": Peer()}
    peers["silent"]._connection._got_preface = False
    peers["not reading"]._connection.pause_writing()
    peers["busy"].start_call(1, PATHS[0], REQUEST, ends=False)
    closed_at_second = {}
    for second in range(1, 1000):
        for name, peer in peers.items():
            peer.peers.check_timeouts()
            if peer.closed:
                closed_at_second.setdefault(name, second)
    assert closed_at_second == {"silent": 11, "not reading": 61, "idle": 611}


def test_open_streams_finish_after_goaway():
    peer = Peer()
    peer.start_call(1, PATHS[0], REQUEST, ends=False)
    peer._connection.start_draining()
    peer.start_call(3, PATHS[0], REQUEST)  # on its way when it was asked
    peer.send_bytes(frame(FrameKind.PING, Flag.ACK, 0, b"leaving!"))
    assert (peer.answers[3].ended, peer.closed) == (True, False)
    peer.send_bytes(frame(FrameKind.DATA, Flag.END_STREAM, 1))
    assert (peer.answers[1].headers["grpc-status"], peer.closed) == ("0", True)
