import contextlib
from functools import partial

import pytest
import redis
import redis.asyncio
from balancer_lab import POLICY, BlockingBalancer, ModelServer, RedisLab
from support.eventually import PATIENCE_SECONDS
from support.queue_forms import FORMS, LoopThread

from lab.ports import free_port
from trimtab import Balancer
from trimtab.balancer import base, session


@pytest.fixture
def lab(tmp_path):
    made = RedisLab(tmp_path)
    made.start()
    try:
        yield made
    finally:
        made.stop()


@pytest.fixture
def redis_cluster(tmp_path):
    made = RedisLab(tmp_path)
    try:
        made.start_cluster()
        yield made
    finally:
        made.stop()


@pytest.fixture
def models():
    servers = [ModelServer(name) for name in ("one", "two")]
    try:
        yield servers
    finally:
        for server in servers:
            server.go_on.set()
            server.shutdown()
            server.server_close()


@pytest.fixture
def refused():
    """The address of nobody."""
    return f"http://127.0.0.1:{free_port()}"


@pytest.fixture(autouse=True)
def _patient_calls(request, monkeypatch):
    """Keep a slow machine from showing up as a fault of Redis. Only the real-time tests keep the real limits."""
    if not request.node.get_closest_marker("realtime"):
        monkeypatch.setattr(session, "CALL_SECONDS", PATIENCE_SECONDS)
        monkeypatch.setattr(session, "SUSPEND_AFTER_SECONDS", PATIENCE_SECONDS)
        monkeypatch.setattr(base, "UNREAD_SECONDS", PATIENCE_SECONDS)


@pytest.fixture(params=FORMS)
def form(request):
    return request.param


@pytest.fixture
def loop_thread():
    with contextlib.closing(LoopThread()) as made:
        yield made


@pytest.fixture
def own_client(form, loop_thread):
    """A factory of redis-py clients that suit the form: `own_client("Redis", port=...)`."""
    with contextlib.ExitStack() as stack:

        def make(class_name, **options):
            if form == "threads":
                return stack.enter_context(getattr(redis, class_name)(**options))
            client = getattr(redis.asyncio, class_name)(**options)
            stack.callback(lambda: loop_thread.run(client.aclose()))
            return client

        yield make


@pytest.fixture
def build(form, loop_thread):
    """`Balancer`, or its blocking stand-in for the asyncio form."""
    return Balancer if form == "threads" else partial(BlockingBalancer, loop_thread)


@pytest.fixture
def follow(build, lab, own_client):  # noqa: ARG001 - clients must be closed after the balancers
    """A factory of started balancers. By default it returns once the first ranking has been read."""
    with contextlib.ExitStack() as stack:

        def make(redis=None, **options):
            balancer = build(POLICY, redis or lab.url, **{"wait_seconds": PATIENCE_SECONDS} | options)
            stack.callback(balancer.close)
            return balancer

        yield make
