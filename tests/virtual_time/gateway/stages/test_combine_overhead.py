"""The rounds, messages and writes that a combined request does without."""

import asyncio
import json
from contextlib import closing

import pytest
from support.played_envoy import PlayedEnvoy

from lab.clock import VirtualEventLoop
from trimtab.contract import GatewaySettings
from trimtab_gateway.commands.gateway.picker import read_envoy_config
from trimtab_gateway.envoy_config.combine import CombinableRequests
from trimtab_gateway.envoy_config.config import EXT_PROC, EnvoyConfig, named
from trimtab_gateway.pool.client import Response
from trimtab_gateway.request.reasons import WaitedFor


async def echo(_server, _target, _headers, body, _timeout_seconds):
    texts = json.loads(body)["input"]
    texts = [texts] if isinstance(texts, str) else texts
    return Response(200, {}, json.dumps({"data": [{"embedding": text} for text in texts]}).encode())


def embed(envoy, text="text"):
    return envoy.start("POST /v1/embeddings", {"input": text})


async def back_up(envoy):
    """Give one request the only slot, and have a round leave another waiting."""
    for _ in range(2):
        embed(envoy)
        envoy.admit()
        await asyncio.sleep(0.01)


def starts_round(envoy, queue, text="text"):
    changes = []
    queue.on_change = changes.append
    embed(envoy, text)
    return bool(changes)


def is_asked_to_wait(envoy):
    return any(reply.HasField("override_message_timeout") for reply in envoy.replies(1))


@pytest.fixture
def run(clock):
    def run(scenario):
        envoy = PlayedEnvoy(clock)
        envoy.pools.shared.call_sender = echo

        async def start():
            await scenario(envoy, envoy.add(servers=[1], settings=GatewaySettings(slots=1, combine=True)))

        with closing(VirtualEventLoop(clock)) as loop:
            loop.run_until_complete(start())

    return run


def test_an_arrival_behind_others_gets_its_reason_without_a_round_while_this_gateway_holds_every_slot(run):
    async def scenario(envoy, service):
        await back_up(envoy)
        queue = service.hold_queue
        assert not starts_round(envoy, queue)
        assert [each.request.reasons.waiting_for for each in queue.waiters] == [WaitedFor.SLOT] * 2
        assert queue.waiting_for_servers == 2

    run(scenario)


def test_an_arrival_starts_a_round_if_a_server_has_a_free_slot(run):
    async def scenario(envoy, service):
        await back_up(envoy)
        envoy.set_servers(service, "http", [1, 2], settings=GatewaySettings(slots=1, combine=True))
        assert starts_round(envoy, service.hold_queue)

    run(scenario)


def test_an_arrival_starts_a_round_if_only_low_priority_requests_wait(run):
    async def scenario(envoy, service):
        await back_up(envoy)
        service.hold_queue.is_backed_up = False
        assert starts_round(envoy, service.hold_queue)

    run(scenario)


def test_an_arrival_that_cannot_be_combined_starts_a_round(run):
    async def scenario(envoy, service):
        await back_up(envoy)
        assert starts_round(envoy, service.hold_queue, text="")

    run(scenario)


def test_the_first_request_that_waits_starts_a_round(run):
    async def scenario(envoy, service):
        await back_up(envoy)
        queue = service.hold_queue
        queue.lend(list(queue.waiters), lambda: None)
        assert starts_round(envoy, queue)

    run(scenario)


@pytest.mark.parametrize("seconds", [-1, 10_000], ids=["has passed", "is later"])
def test_an_arrival_starts_a_round_if_the_deadline_ahead_of_it_schedules_none_in_time(run, seconds):
    async def scenario(envoy, service):
        await back_up(envoy)
        (ahead,) = service.hold_queue.waiters
        ahead.deadline = envoy.clock.monotonic() + seconds
        assert starts_round(envoy, service.hold_queue)

    run(scenario)


def test_the_members_of_a_combined_call_are_answered_in_one_write(run):
    async def scenario(envoy, _service):
        members = [embed(envoy, text) for text in "abc"]
        writes = []
        write = envoy.write
        envoy.write = lambda data: (writes.append(data), write(data))
        envoy.admit()
        await asyncio.sleep(1)
        assert [each.answers for each in members] == [[{"data": [{"embedding": text}]}] for text in "abc"]
        assert len(writes) == 1

    run(scenario)


@pytest.mark.parametrize(("timeout", "is_asked"), [(None, False), ("10s", True)], ids=["shipped", "shorter"])
def test_envoy_is_asked_to_wait_for_a_combinable_request_only_if_its_timeout_is_short(run, tmp_path, timeout, is_asked):
    async def scenario(envoy, _service):
        config = EnvoyConfig(read_envoy_config(), tmp_path)
        if timeout:
            named(config.connection_managers[-1]["http_filters"], EXT_PROC)["typed_config"]["message_timeout"] = timeout
        CombinableRequests(envoy.pools.shared, is_always_on=True).finish(config)
        embed(envoy)
        assert is_asked_to_wait(envoy) is is_asked
        assert len(envoy.picker.wait_deadlines) == 1

    run(scenario)


def test_a_proxy_that_the_picker_has_not_configured_is_asked_to_wait(run):
    async def scenario(envoy, _service):
        envoy.pools.shared.has_longest_timeout = True
        envoy.pools.shared.call_sender = None
        embed(envoy)
        assert is_asked_to_wait(envoy)

    run(scenario)
