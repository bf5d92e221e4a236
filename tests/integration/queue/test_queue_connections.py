"""After a burst, the queue has many connections. They may die, and the application may need them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from redis.asyncio import Redis as AsyncRedis
from support.eventually import PATIENCE_SECONDS
from support.redis_lab import until

from trimtab import AsyncRequestQueue

pytestmark = pytest.mark.integration

BURST = 20


def burst(queue, redis):
    """Enqueue from many threads. Redis answers none before all have asked, so each has a connection of its own."""
    redis.client_pause(60_000, all=False)
    with ThreadPoolExecutor(BURST) as pool:
        try:
            calls = [pool.submit(queue.enqueue, b"x") for _ in range(BURST)]
            until(lambda: sum(client["cmd"] == "evalsha" for client in redis.client_list()) >= BURST)
        finally:
            redis.client_unpause()
        for call in calls:
            call.result()


def test_a_call_succeeds_after_redis_has_closed_all_connections(make, redis):
    queue = make()
    burst(queue, redis)
    redis.client_kill_filter(_type="normal")
    assert queue.enqueue(b"y")


def test_an_application_can_use_the_client_that_it_gave_to_the_queue(make_sync, server, redis):
    with server.client(max_connections=BURST) as client:
        burst(make_sync(redis=client), redis)
        assert client.ping()


def test_an_asyncio_application_can_use_the_client_that_it_gave_to_the_queue(server, redis, policy):
    async def scenario():
        async with (
            AsyncRedis(port=server.port, max_connections=BURST) as client,
            AsyncRequestQueue(policy, redis=client, keeper=server.url, timeout_seconds=PATIENCE_SECONDS) as queue,
        ):
            await asyncio.gather(*(queue.enqueue(b"x") for _ in range(BURST)))
            assert await client.ping()
            redis.client_kill_filter(_type="normal")
            assert await queue.enqueue(b"y")

    asyncio.run(scenario())
