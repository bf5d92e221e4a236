"""`make bench-gateway-streams`: fuzz the picker's HTTP/2 server with a million streams, guided by coverage.

The server must not raise, hang, or leak resources after a disconnect. A failure prints the frames that caused it.
Settings: BENCH_STREAMS (1000000) and BENCH_SEED (1).
"""

from __future__ import annotations

import logging
import os
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import trimtab_gateway
from bench.report import Report
from lab.http2 import PATHS, Peer, encode_request_headers, grpc_message
from trimtab_gateway.envoy.protos import HealthCheckRequest, ProcessingRequest
from trimtab_gateway.grpc.frames import MAX_FRAME_BYTES, SETTING, Flag, FrameKind, Setting, frame

STREAMS = int(os.environ.get("BENCH_STREAMS", "1000000"))
SEED = int(os.environ.get("BENCH_SEED", "1"))
HANG_SECONDS = 10.0
TRACED_RATIO = 0.1
"""The fraction of connections that are traced for coverage, which is ten times slower."""
GATEWAY_PATH = str(Path(trimtab_gateway.__file__).parent)
PARTS = ("request_headers", "response_headers", "request_body", "response_body", "request_trailers")
MESSAGES = [ProcessingRequest(**{part: {}}).SerializeToString() for part in PARTS]
MESSAGES += [HealthCheckRequest(service=name).SerializeToString() for name in ("", "readiness", "?")]
MESSAGES += [ProcessingRequest(request_body={"body": bytes(40_000)}).SerializeToString(), b"\xff"]
Frame = tuple[int, int, int | None, bytes]
"""A frame's type, flags, stream (0 is the newest, 1 the previous, None the connection) and payload."""
SEED_FRAMES: list[Frame] = [
    (FrameKind.HEADERS, Flag.END_HEADERS, 0, encode_request_headers(PATHS[0])),
    (FrameKind.DATA, 0, 0, grpc_message(MESSAGES[0])),
]


def generate_frames(rng: random.Random) -> list[Frame]:
    """Generate random frames, most of which are valid parts of a gRPC call."""
    call, message = rng.choice((0, 0, 0, 1, 5)), grpc_message(rng.choice(MESSAGES))
    increment = rng.choice((1, 1000, 1 << 20, 1 << 30)).to_bytes(4, "big")
    setting = SETTING.pack(Setting.INITIAL_WINDOW_SIZE, rng.choice((0, 10, 65535, 1 << 31)))
    (frames,) = rng.choices(
        [
            [(FrameKind.HEADERS, rng.choice((4, 4, 4, 5, 0)), 0, encode_request_headers(rng.choice(PATHS)))],
            [(FrameKind.DATA, 0, call, message[at : at + 9000]) for at in range(0, len(message), 9000)],
            [(FrameKind.DATA, Flag.END_STREAM, call, rng.choice((b"", message[:MAX_FRAME_BYTES])))],
            [(FrameKind.WINDOW_UPDATE, 0, rng.choice((call, None)), increment)],
            [(FrameKind.RST_STREAM, 0, call, bytes(4))],
            [(FrameKind.SETTINGS, 0, None, setting)],
            [(rng.randrange(11), rng.randrange(256), rng.choice((call, None)), rng.randbytes(rng.randrange(20)))],
        ],
        weights=(40, 40, 20, 10, 5, 2, 1),
    )
    return frames


def mutate_frames(sent: list[Frame], rng: random.Random) -> list[Frame]:
    """Return a copy of a frame sequence with a few random mutations."""
    sent = sent[:]
    for _ in range(rng.randrange(1, 5)):
        at, roll = rng.randrange(len(sent)), rng.random()
        if roll < 0.6:
            sent[at:at] = generate_frames(rng)
        elif roll < 0.7 and len(sent) > 1:
            del sent[at]
        elif roll < 0.95:
            sent += sent[at:]
        elif body := bytearray(sent[at][3]):
            body[rng.randrange(len(body))] = rng.randrange(256)
            sent[at] = (*sent[at][:3], bytes(body))
    return sent[:120]


def encode_frames(sent: list[Frame]) -> bytes:
    """Encode frames as bytes. Each HEADERS frame for the newest stream opens a new stream."""
    calls, out = 0, []
    for kind, flags, call, body in sent:
        calls += kind == FrameKind.HEADERS and call == 0
        out.append(frame(kind, flags, 0 if call is None else max(0, 2 * (calls - call) - 1), body))
    return b"".join(out)


def run_connection(sent: list[Frame], rng: random.Random) -> int:
    """Send the frames over one connection, check for leaks, and return the number of gRPC calls made."""
    peer, data = Peer(), encode_frames(sent)
    while data:
        size = rng.choice((len(data), len(data), 1, 9, 1000))
        peer.send_bytes(data[:size])
        data = data[size:]
        peer.followers.push_updates()
    peer.disconnect()
    if leaked := peer.leaked_resources():
        raise AssertionError(f"left: {leaked}")
    return peer.calls


def trace_coverage(run: Callable[[], int]) -> tuple[int, set[int]]:
    """Run a function under tracing; return its result and the gateway's line transitions that it covered."""
    steps: set[int] = set()

    def enter(called: FrameType, _event: str, _argument: Any) -> Any:
        if not called.f_code.co_filename.startswith(GATEWAY_PATH):
            return None
        file, last = hash(called.f_code), 0

        def line(at: FrameType, _event: str, _argument: Any) -> Any:
            nonlocal last
            steps.add(hash((file, last, at.f_lineno)))
            last = at.f_lineno
            return line

        return line

    sys.settrace(enter)
    try:
        return run(), steps
    finally:
        sys.settrace(None)


def main() -> int:
    """Fuzz until enough streams have run or one fails, and return the exit code."""
    report, rng, failed = Report("gateway-streams"), random.Random(SEED), []
    logging.getLogger("gateway").addFilter(lambda record: failed.append(record) or False)
    corpus = [SEED_FRAMES * 10]
    covered: set[int] = set()
    calls, connections, slowest = 0, 0, 0.0
    while calls < STREAMS and not failed:
        sent, traced = mutate_frames(rng.choice(corpus[-100:]), rng), rng.random() < TRACED_RATIO
        started_at = time.process_time()
        try:
            new_calls, steps = (
                trace_coverage(lambda sent=sent: run_connection(sent, rng))
                if traced
                else (run_connection(sent, rng), set())
            )
        except Exception as error:  # noqa: BLE001 - any exception is a finding
            failed.append(error)
        else:
            calls, connections = calls + new_calls, connections + 1
            if not steps <= covered:
                covered |= steps
                corpus.append(sent)
        slowest = max(slowest, time.process_time() - started_at)
        if failed:
            print(failed, encode_frames(sent).hex(), file=sys.stderr)
    report.row(calls=calls, peers=connections, kept=len(corpus), steps=len(covered), slowest_s=round(slowest, 3))
    report.check("failures", len(failed), "0", not failed)
    report.check("longest time of one peer, CPU s", round(slowest, 2), f"<= {HANG_SECONDS}", slowest <= HANG_SECONDS)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
