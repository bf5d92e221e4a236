"""Gateways share their bindings through a real Redis, and go on without it."""

import asyncio
from contextlib import aclosing

import pytest
from redis.asyncio import Redis

from trimtab._redis_topology import RedisTopology
from trimtab_gateway.follow_ups import bindings
from trimtab_gateway.follow_ups.bindings import RETRY_SECONDS, Binding, Bindings, Memory

A, B, C = (Binding((name,)) for name in "abc")


@pytest.fixture
def run(virtual_redis, clock):
    """Run a scene, which gets a function that starts a gateway's table."""

    async def main(scene):
        async with aclosing(Redis.from_url(virtual_redis.url)) as redis:
            await scene(lambda: Bindings("models/app", Memory(), redis, 60.0, clock), redis)

    return lambda scene: asyncio.run(main(scene))


def test_the_first_gateway_to_bind_or_move_a_session_decides(run):
    async def scene(start, _):
        first, second = start(), start()
        assert await first.replace({"s": (None, A)}) == await second.replace({"s": (None, B)}) == {"s": A}
        assert await first.replace({"s": (A, B)}) == await second.replace({"s": (A, C)}) == {"s": B}

    run(scene)


def test_a_name_that_two_gateways_see_on_two_servers_has_both_holders(run):
    async def scene(start, _):
        await start().add({"file": A})
        await start().add({"file": B})
        assert await start().read(["file", "unknown"]) == {"file": Binding(("a", "b"))}

    run(scene)


def test_an_id_is_shared_although_redis_has_closed_the_idle_connections(run, virtual_redis, clock):
    async def scene(start, redis):
        async with aclosing(RedisTopology(virtual_redis.url).asyncio_client("key")) as own_client:
            await redis.client_kill_filter(_id=await own_client.client_id())
            await redis.ping()  # by its reply, the event loop has seen the other connection close
            await Bindings("models/app", Memory(), own_client, 60.0, clock).add({"task": A})
        assert await start().read(["task"]) == {"task": A}

    run(scene)


def test_a_gateway_reports_a_failing_redis_and_later_restores_what_it_lacks(run, clock):
    async def scene(start, redis):
        table = start()
        await redis.set("trimtab:{models/app}:bindings", "no hash")
        await table.add({"task": A})
        assert (await table.read(["task"]), bool(table.error), table.is_shared) == ({"task": A}, True, False)
        await redis.flushall()
        clock.advance(RETRY_SECONDS)
        await table.read(["task"])
        assert (await start().read(["task"]), table.error) == ({"task": A}, "")

    run(scene)


def test_a_full_table_drops_the_names_that_are_not_used(run, monkeypatch):
    monkeypatch.setattr(bindings, "MAX_NAMES", 10)

    async def scene(start, _):
        table = start()
        await table.add({"used": A, "unused": A})
        for number in range(20):
            await table.add({str(number): B})
            await start().read(["used"])
        assert await table.read(["used", "unused"]) == {"used": A}

    run(scene)
