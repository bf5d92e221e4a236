"""Fixtures for tests that run in virtual time."""

import pytest
from support.virtual_redis import VirtualRedis


@pytest.fixture(scope="session")
def _virtual_redis_server(tmp_path_factory):
    with VirtualRedis(tmp_path_factory.mktemp("virtual-redis")) as server:
        yield server


@pytest.fixture
def virtual_redis(_virtual_redis_server, clock):
    """An empty Redis whose wall clock is this test's `clock`. A test may `kill()` and `start()` it."""
    _virtual_redis_server.follow(clock)
    _virtual_redis_server.reset()
    return _virtual_redis_server
