"""Timeouts bound the silence on a connection, and not a transfer."""

import contextlib
import time

import pytest
from redis import Redis
from redis.asyncio import Redis as AsyncRedis
from support.eventually import PATIENCE_SECONDS
from support.redis_lab import Proxy

from trimtab import QueueUnavailable
from trimtab.queue import async_transport, transport

pytestmark = pytest.mark.realtime

SILENCE_SECONDS = 0.5
BYTES_PER_SECOND = 20_000_000
LARGE = bytes(range(256)) * 100_000
"""It takes more than twice `SILENCE_SECONDS` to send, and is far larger than the kernel's buffers."""


class SlowProxy(Proxy):
    """Limits the rate in each direction, and forwards nothing more on a connection after `max_bytes`."""

    max_bytes = float("inf")

    def _pump(self, source, target, _replies):
        carried = 0
        with contextlib.suppress(OSError):
            while carried < self.max_bytes and (data := source.recv(1 << 18)):
                time.sleep(len(data) / BYTES_PER_SECOND)
                target.sendall(data)
                carried += len(data)


@pytest.fixture
def proxy(server, monkeypatch):
    monkeypatch.setattr(async_transport, "CALL_SECONDS", SILENCE_SECONDS)
    for module in (transport, async_transport):
        monkeypatch.setattr(module, "drain_seconds", lambda _: SILENCE_SECONDS)
    with SlowProxy(server.port) as proxy:
        yield proxy


@pytest.fixture
def connect(make, form, proxy, server):
    """A factory of queues behind the proxy that do not retry, from a URL or with the caller's own client."""

    def build(own_client=False):
        url = f"{proxy.url}?socket_timeout={SILENCE_SECONDS}"
        if form == "threads":
            return make(redis=stack.enter_context(Redis.from_url(url)) if own_client else url, timeout_seconds=0.01)
        return make(
            redis=AsyncRedis.from_url(url) if own_client else proxy.url, keeper=server.url, timeout_seconds=0.01
        )

    with contextlib.ExitStack() as stack:
        yield build


def test_a_large_payload_crosses_a_slow_link_with_the_callers_own_client(connect):
    queue = connect(own_client=True)
    queue.enqueue(LARGE)
    (job,) = queue.take()
    queue.complete(job)
    assert job.payload == LARGE


def test_a_large_result_crosses_a_slow_link(connect):
    queue = connect()
    name = queue.enqueue(b"x")
    queue.complete(queue.take()[0], LARGE)
    assert queue.wait(name, PATIENCE_SECONDS, delete=True) == LARGE


def test_a_transfer_that_stalls_times_out(connect, proxy, make):
    direct = make()
    name = direct.enqueue(b"x")
    direct.complete(direct.take()[0], LARGE)
    proxy.max_bytes = 1_000_000
    queue = connect()
    with pytest.raises(QueueUnavailable, match=r"Timeout|no answer"):
        queue.wait(name)
    with pytest.raises(QueueUnavailable, match=r"Timeout|no answer"):
        queue.enqueue(LARGE)
    direct.delete(name)
