"""Who holds a slot while requests are combined, and how soon it is refilled."""

import asyncio
import json
from contextlib import closing

import pytest
from support.played_envoy import PlayedEnvoy

from lab.clock import VirtualEventLoop
from trimtab_gateway.pool.client import Response

EMBED = "POST /v1/embeddings"


class Scene:
    """A service with one slot on each server, whose batches take a second and return `status`."""

    def __init__(self, envoy, servers=(1,), status=200):
        self.envoy = envoy
        self.batches = []
        self._status = status
        envoy.pools.shared.sees_whole_requests = True
        envoy.pools.shared.send_batch = self._send
        self.service = envoy.add(servers=servers, slots=1, combine=True)

    async def _send(self, _upstream, _method, _target, *, body, **_):
        texts = json.loads(body)["input"]
        self.batches.append(texts)
        await asyncio.sleep(1)
        return Response(self._status, {}, json.dumps({"data": [{"embedding": text} for text in texts]}).encode())

    async def start(self, *texts):
        exchanges = []
        for text in texts:
            exchanges.append(self.envoy.start(EMBED, {"input": text}))
            await asyncio.sleep(0.001)
        await self.admit()
        return exchanges

    async def admit(self, seconds=0.1):
        self.envoy.admit()
        await asyncio.sleep(seconds)


@pytest.fixture
def run(clock):
    def run(scenario):
        with closing(VirtualEventLoop(clock)) as loop:
            loop.run_until_complete(scenario(PlayedEnvoy(clock)))

    return run


def test_a_batch_keeps_its_slot_and_answers_the_others_when_its_leader_leaves(run):
    async def scenario(envoy):
        scene = Scene(envoy)
        leader, gone, rider = await scene.start("a", "b", "c")
        leader.end()
        gone.end()
        (late,) = await scene.start("d")
        assert (scene.batches, late.server) == ([["a", "b", "c"]], None)
        await asyncio.sleep(1)
        await scene.admit()
        assert (rider.answers, late.server) == ([{"data": [{"embedding": "c"}]}], 1)

    run(scenario)


def test_the_members_of_a_failed_batch_go_alone_in_their_old_order(run):
    async def scenario(envoy):
        scene = Scene(envoy, status=500)
        exchanges = await scene.start("a", "b", "c")
        exchanges += await scene.start("d")
        await asyncio.sleep(1)
        for position, exchange in enumerate(exchanges):
            await scene.admit()
            assert [bool(each.server) for each in exchanges] == [index <= position for index in range(4)]
            exchange.respond({}).end()
        assert len(scene.batches) == 1
        assert not any(scene.service.scheduler.metrics.failures.values())
        assert not scene.service.hold_queue.ledger.held_by_server

    run(scenario)


@pytest.mark.parametrize(("status", "next_size"), [(400, 2), (401, 4)], ids=["a refused list", "a wrong key"])
def test_only_a_fault_of_the_batch_lowers_the_limit(run, status, next_size):
    async def scenario(envoy):
        scene = Scene(envoy, status=status)
        exchanges = await scene.start(*"abcd")
        await asyncio.sleep(1)
        for exchange in exchanges:
            await scene.admit()
            exchange.respond({}).end()
        await scene.start(*"efgh")
        assert list(map(len, scene.batches)) == [4, next_size]
        await asyncio.sleep(1)

    run(scenario)


def test_servers_that_are_free_together_share_the_waiting_requests(run):
    async def scenario(envoy):
        scene = Scene(envoy, servers=(1, 2))
        await scene.start(*"abcdefgh")
        assert list(map(len, scene.batches)) == [4, 4]
        await asyncio.sleep(1)

    run(scenario)


def test_a_lone_request_waits_for_no_batch(run):
    async def scenario(envoy):
        scene = Scene(envoy)
        exchange = envoy.start(EMBED, {"input": "a"})
        envoy.admit()
        assert (exchange.server, scene.batches) == (1, [])

    run(scenario)


@pytest.mark.parametrize("is_complete", [True, False], ids=["the whole response", "only its headers"])
def test_a_slot_is_refilled_once_its_server_has_sent_the_whole_response(run, is_complete):
    async def scenario(envoy):
        envoy.add(servers=[1], slots=1)
        first, second = (envoy.start("POST /draw", {}) for _ in range(2))
        envoy.admit()
        first.respond(b"an image", headers={"content-type": "image/png"}, is_complete=is_complete)
        envoy.admit()
        assert bool(second.server) is is_complete

    run(scenario)
