import contextlib

import pytest
from support.backlog_reading import reading


@pytest.fixture
def broker(virtual_redis):
    with virtual_redis.client() as client:
        yield client


@pytest.fixture
def follow(virtual_redis):
    """A factory of readers, which takes the fields of `backlog`."""
    with contextlib.ExitStack() as stack:

        def create(*, sleeps=False, text=True, watches=True, redis_url=virtual_redis.url, **backlog):
            return stack.enter_context(reading(redis_url, backlog, sleeps=sleeps, text=text, watches=watches))

        yield create


@pytest.fixture
def user_url(broker, virtual_redis):
    """A function that gives a user these ACL rules, and returns its URL."""

    def create(*rules):
        basics = ("reset", "on", ">password", "resetchannels", "+@connection", "+cluster|slots", "+info")
        broker.execute_command("ACL SETUSER", "reader", *basics, *rules)
        return virtual_redis.url.replace("://", "://reader:password@")

    yield create
    broker.acl_deluser("reader")
