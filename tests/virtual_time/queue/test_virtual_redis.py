"""The Redis of the virtual-time tests follows the test's clock."""

import pytest

from lab.clock import START


def test_server_time_is_the_virtual_time(virtual_redis, clock):
    with virtual_redis.client() as client:
        assert client.time() == (START, 0)
        clock.advance(86_400.25)
        assert client.time() == (START + 86_400, 250_000)
        clock.step_wall_clock(-90_000)
        assert client.time() == (START - 3600, 250_000)


def test_keys_expire_in_virtual_time(virtual_redis, clock):
    with virtual_redis.client() as client:
        client.set("key", "value", ex=60)
        clock.advance(59.999)
        assert client.pttl("key") == 1
        clock.advance(0.002)
        assert client.get("key") is None


@pytest.mark.slow
def test_a_restarted_server_still_follows_the_clock(virtual_redis, clock):
    virtual_redis.kill()
    clock.advance(5)
    virtual_redis.start()
    with virtual_redis.client() as client:
        assert client.time() == (START + 5, 0)
