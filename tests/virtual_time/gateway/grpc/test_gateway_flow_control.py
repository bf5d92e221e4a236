"""Large request bodies that wait for a cold start, sent by a proxy that obeys HTTP/2 flow control."""

from collections import defaultdict

import pytest
from support.ext_proc import ProxyPeer

from lab.clients.http2 import encode_request_headers, grpc_message
from trimtab.contract import Endpoint, ranking_document
from trimtab_gateway.envoy.protos import ProcessingRequest
from trimtab_gateway.grpc import budget, writer
from trimtab_gateway.grpc.frames import MAX_FRAME_BYTES, Flag, FrameKind, frame
from trimtab_gateway.stages.ext_proc import PATH

HEADERS = ProcessingRequest(request_headers={}).SerializeToString()
SERVER = "http://10.0.0.1:8000"


class Proxy(ProxyPeer):
    """Interleaves the frames of all its requests, as far as the picker's windows allow."""

    def __init__(self, clock):
        self.credit = defaultdict(lambda: writer.INITIAL_STREAM_WINDOW_BYTES)
        self.unsent = {}
        self.peak_bytes = 0
        self.clock = clock
        super().__init__(clock)
        self.grant_window(2**30)
        self.set_stream_window(2**30)
        self.publish(1, [], asleep=True)

    def _on_frame(self, kind, flags, number, body):
        if kind == FrameKind.WINDOW_UPDATE:
            self.credit[number] += int.from_bytes(body, "big")
        super()._on_frame(kind, flags, number, body)

    def publish(self, seq, endpoints, **fields):
        now = self.clock.time()
        fields |= {"policy": "models/fuzz", "valid_for": 3600, "limit": None, "panic": False}
        assert self.balancer._ranking_cache.offer(
            ranking_document(seq=seq, published_at=now, endpoints=endpoints, **fields), now
        )
        self.waiting.poll()

    def wake(self):
        self.publish(2, [Endpoint(SERVER, "pod", 1, 1.0, "serving")])

    def start(self, number, chunks, first_message=HEADERS):
        bodies = [ProcessingRequest(request_body={"body": chunk}).SerializeToString() for chunk in chunks]
        self.send_bytes(frame(FrameKind.HEADERS, Flag.END_HEADERS, number, encode_request_headers(PATH)))
        self.unsent[number] = b"".join(map(grpc_message, [first_message, *bodies]))

    def upload(self):
        while ready := [number for number, data in self.unsent.items() if data and self.credit[number] > 0]:
            for number in ready:
                data = self.unsent[number][: min(MAX_FRAME_BYTES, self.credit[number])]
                self.unsent[number] = self.unsent[number][len(data) :]
                self.credit[number] -= len(data)
                self.send_bytes(frame(FrameKind.DATA, 0, number, data))
                self.peak_bytes = max(self.peak_bytes, self.peers.buffered_bytes)

    def echoed(self, number):
        return b"".join(
            reply.request_body.response.body_mutation.streamed_response.body for reply in self.replies(number)
        )


@pytest.fixture
def proxy(clock, monkeypatch):
    monkeypatch.setattr(writer, "MAX_BUFFERED_BYTES", 1 << 20)
    monkeypatch.setattr(budget, "BUDGET_BYTES", 1 << 18)
    proxy = Proxy(clock)
    yield proxy
    proxy.disconnect()
    assert proxy.leaked_resources() == {}
    assert proxy.peers.budget.reserved_bytes == 0


@pytest.mark.parametrize("chunk_sizes", [[100_000], [300_000], [5000] * 20, [16_380, 70_000, 1, 20_000]])
def test_bodies_that_exceed_the_memory_limit_together_are_all_served_after_a_cold_start(proxy, chunk_sizes):
    chunks = [b"x" * size for size in chunk_sizes]
    numbers = range(1, 60, 2)
    for number in numbers:
        proxy.start(number, chunks)
    proxy.upload()
    assert proxy.peak_bytes <= len(numbers) * writer.INITIAL_STREAM_WINDOW_BYTES
    proxy.wake()
    proxy.upload()
    assert [len(proxy.echoed(number)) for number in numbers] == [sum(chunk_sizes)] * len(numbers)


def test_request_headers_may_be_larger_than_the_first_window(proxy):
    large_headers = ProcessingRequest(request_headers={"headers": {"headers": [{"key": "x" * 60_000}]}})
    proxy.start(1, [b"x" * 100_000], large_headers.SerializeToString())
    proxy.upload()
    assert len(proxy.waiting) == 1
    assert proxy.peers.buffered_bytes <= writer.INITIAL_STREAM_WINDOW_BYTES


def test_a_request_that_did_not_wait_gets_the_full_window(proxy):
    proxy.wake()
    proxy.start(1, [b"x" * 20_000])
    proxy.upload()
    assert proxy.credit[1] > writer.LARGE_STREAM_WINDOW_BYTES // 2


def test_waiting_requests_beyond_the_memory_limit_get_503_with_retry_after(proxy):
    for number in range(1, 140, 2):
        proxy.start(number, [b"x" * 20_000])
    proxy.upload()
    refusal = proxy.replies(139)[-1].immediate_response
    assert refusal.status.code == 503
    assert [each.header.key for each in refusal.headers.set_headers] == ["content-type", "retry-after"]
    assert proxy.answers[139].headers["grpc-status"] == "0"
    assert len(proxy.waiting) == 64
