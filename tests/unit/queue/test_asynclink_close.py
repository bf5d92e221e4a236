"""Closing a queue whose Redis is gone."""

import asyncio
import socket

import pytest
from redis.asyncio import Redis
from redis.exceptions import TimeoutError as RedisTimeoutError

from trimtab import AsyncRequestQueue, QueueUnavailable


def test_close_succeeds_when_redis_ignores_the_tls_shutdown(monkeypatch):
    closed = []

    async def aclose(client):
        closed.append(client)
        raise RedisTimeoutError("Timed out closing connection after 2.0")

    monkeypatch.setattr(Redis, "aclose", aclose)

    async def scenario(port):
        async with AsyncRequestQueue("models/a", redis=f"rediss://127.0.0.1:{port}/0", timeout_seconds=0.01) as queue:
            with pytest.raises(QueueUnavailable):
                await queue.enqueue(b"x")

    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        asyncio.run(scenario(refusing.getsockname()[1]))
    assert len(closed) == 1
