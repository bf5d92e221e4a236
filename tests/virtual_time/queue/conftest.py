"""Queues of both forms on a virtual clock, against a real Redis that follows it. See `support/queue_time.py`."""

import contextlib

import pytest
from support.queue_forms import FORMS, disconnect_clients, open_queue
from support.queue_time import QueueClock, VirtualLoopThread
from support.redis_lab import oldest_redis
from support.virtual_redis import VirtualRedis

from trimtab.queue import async_transport, synchronous, transport
from trimtab.queue.notifier import WorkNotifier
from trimtab.queue.protocol import Protocol

NEVER_SECONDS = 1_000_000
"""Replaces socket timeouts, which a slow machine or a jump of the clock would trip."""
ARRIVAL_SECONDS = 2**-19
"""About two microseconds. A power of two adds up without rounding errors."""


@pytest.fixture(scope="session")
def _virtual_redis_server(tmp_path_factory):
    """The queue's scripts must run on the oldest supported Redis."""
    with VirtualRedis(tmp_path_factory.mktemp("oldest-virtual-redis"), program=oldest_redis()) as server:
        yield server


@pytest.fixture
def clock():
    return QueueClock()


@pytest.fixture
def server(virtual_redis):
    return virtual_redis


@pytest.fixture
def redis(server):
    with server.client() as client:
        yield client


@pytest.fixture
def policy():
    return "tests/queue"


@pytest.fixture(params=FORMS)
def form(request):
    return request.param


@pytest.fixture(autouse=True)
def _distinct_arrival_times(clock, monkeypatch):
    """Redis orders requests by arrival in microseconds, so advance its wall clock after each batch."""
    build_arguments = Protocol.enqueue
    previous_batch_size = 0

    def enqueue(protocol, requests):
        nonlocal previous_batch_size
        clock.step_wall_clock(previous_batch_size * ARRIVAL_SECONDS)
        previous_batch_size = len(requests)
        return build_arguments(protocol, requests)

    monkeypatch.setattr(Protocol, "enqueue", enqueue)


@pytest.fixture
def notifications():
    """Let the test's queues subscribe to cancellations and limit changes."""


@pytest.fixture(autouse=True)
def _no_notifications_by_default(request, monkeypatch):
    """Subscribing triggers an extra renewal, at a moment that the virtual clock cannot control."""
    if "notifications" not in request.fixturenames:
        monkeypatch.setattr(WorkNotifier, "listen", lambda _: None)


@pytest.fixture
def make(form, server, policy, clock, monkeypatch):
    """A factory of queues, with the options of `RequestQueue`. A test that uses it runs once for each form."""
    for module in (transport, async_transport):
        monkeypatch.setattr(module, "CALL_SECONDS", NEVER_SECONDS)
    # Otherwise a blocked `wait` would run a sweep after five seconds of real time.
    monkeypatch.setattr(synchronous, "RESULT_POLL_SECONDS", NEVER_SECONDS)
    with contextlib.ExitStack() as stack:
        stack.callback(disconnect_clients, server)

        def build(redis=server.url, **options):
            options["redis"] = f"{redis}?socket_timeout={NEVER_SECONDS}&socket_connect_timeout={NEVER_SECONDS}"
            if form == "threads":
                queue = stack.enter_context(open_queue(form, policy, _clock=clock, **options))
            else:
                loop_thread = stack.enter_context(contextlib.closing(VirtualLoopThread(clock)))
                queue = stack.enter_context(open_queue(form, policy, loop_thread=loop_thread, _clock=clock, **options))
                loop_thread.track(queue._link)
            return queue

        yield build
