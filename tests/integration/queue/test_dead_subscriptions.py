"""Each subscriber behind a proxy that silently stops forwarding the connections that have subscribed."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.eventually import PATIENCE_SECONDS
from support.redis_lab import Proxy, until

from trimtab import AsyncBalancer, Balancer, _subscription
from trimtab.contract import Keys
from trimtab.queue import asynchronous, synchronous

pytestmark = pytest.mark.integration


class ForgetfulProxy(Proxy):
    """Keeps forgotten connections open, and discards what their clients send and are sent."""

    def __init__(self, upstream_port):
        super().__init__(upstream_port)
        self.subscribers = set()
        self.forgotten = set()

    def _pump(self, source, target, replies):
        client = target if replies else source
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if client in self.forgotten:
                    continue
                target.sendall(data)
                if replies and b"\r\nsubscribe\r\n" in data:
                    self.subscribers.add(client)

    def forget_and_await_new_subscriber(self):
        until(lambda: self.subscribers)
        self.forgotten = set(self.subscribers)
        until(lambda: self.subscribers - self.forgotten)


@pytest.fixture
def proxy(server, monkeypatch, caplog):
    """Yield the proxy, with short health checks and no polling. `test_subscription_watchdog.py` has the real times."""
    monkeypatch.setattr(_subscription, "PROBE_AFTER_SECONDS", 0.05)
    monkeypatch.setattr(_subscription, "CONFIRM_SECONDS", 0.1)
    for module in (synchronous, asynchronous):
        monkeypatch.setattr(module, "RESULT_POLL_SECONDS", 3600)
    with ForgetfulProxy(server.port) as proxy:
        yield proxy
    warnings = [record.getMessage() for record in caplog.get_records("call") if record.levelname == "WARNING"]
    assert any("did not confirm the subscription" in warning for warning in warnings)


def test_a_waiter_reconnects_and_receives_its_result(proxy, make):
    producer = make(redis=proxy.url)
    worker = make()
    name = producer.enqueue(b"x")
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(producer.wait, name, timeout_seconds=2 * PATIENCE_SECONDS)
        proxy.forget_and_await_new_subscriber()
        (job,) = worker.take()
        worker.complete(job, b"done")
        assert result.result(timeout=PATIENCE_SECONDS) == b"done"


def test_a_worker_reconnects_and_learns_of_a_cancellation(proxy, make):
    worker = make(redis=proxy.url)
    name = worker.enqueue(b"x")
    (job,) = worker.take(wait_seconds=PATIENCE_SECONDS)
    proxy.forget_and_await_new_subscriber()
    make().cancel(name)
    until(lambda: job.cancelled)


def test_a_balancer_subscribes_again(proxy, policy, redis):
    with Balancer(policy, proxy.url, wait_seconds=0):
        proxy.forget_and_await_new_subscriber()
        until(lambda: redis.publish(Keys(policy).changed, 1) >= 2)


def test_an_asyncio_balancer_subscribes_again(proxy, policy):
    async def scenario():
        async with AsyncBalancer(policy, proxy.url, wait_seconds=0):
            await asyncio.to_thread(proxy.forget_and_await_new_subscriber)

    asyncio.run(scenario())
