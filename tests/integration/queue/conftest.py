"""One Redis for these tests; each test has a policy, and so a hash slot, of its own. Both forms run the same tests."""

import contextlib
import uuid

import pytest
from support.eventually import PATIENCE_SECONDS
from support.queue_forms import FORMS, disconnect_clients, open_queue
from support.redis_lab import RedisServer, oldest_redis


@pytest.fixture(scope="session")
def server(tmp_path_factory):
    with RedisServer(tmp_path_factory.mktemp("redis"), program=oldest_redis()) as server:
        yield server


@pytest.fixture
def redis(server):
    with server.client() as client:
        yield client


@pytest.fixture
def policy():
    return f"tests/{uuid.uuid4().hex}"


@pytest.fixture(params=FORMS)
def form(request):
    return request.param


@contextlib.contextmanager
def _queue_factory(form, server, policy):
    defaults = {"redis": server.url, "timeout_seconds": PATIENCE_SECONDS, "lease_seconds": 600}
    with contextlib.ExitStack() as stack:
        stack.callback(disconnect_clients, server)
        yield lambda policy=policy, **options: stack.enter_context(open_queue(form, policy, **defaults | options))


@pytest.fixture
def make(form, server, policy):
    """A factory of queues of this test's policy; the options are RequestQueue's.

    Unless the test sets them, leases and timeouts are too long for a slow machine to trip.
    """
    with _queue_factory(form, server, policy) as factory:
        yield factory


@pytest.fixture
def make_sync(server, policy):
    """The same for tests of what only threads have."""
    with _queue_factory("threads", server, policy) as factory:
        yield factory
