"""What the servers of a service share about combining, and when their first checks start."""

import asyncio
from contextlib import closing
from functools import partial
from math import inf
from random import Random

import pytest
from support.combining_scene import Scene, answer
from support.played_envoy import PlayedEnvoy

from lab.clock import VirtualEventLoop
from trimtab.contract import GatewaySettings
from trimtab_gateway.pool.client import NoAnswer, Response
from trimtab_gateway.reporting.call_times import CallTiming
from trimtab_gateway.scheduling.metrics import metrics_of
from trimtab_gateway.stages import call_exchange


@pytest.fixture
def run(clock):
    def run(scenario):
        with closing(VirtualEventLoop(clock)) as loop:
            loop.run_until_complete(scenario(PlayedEnvoy(clock)))

    return run


def shuffle(texts):
    return answer(Random(str(texts)).sample(texts, len(texts)))


def drop_above(inputs):
    def respond(texts):
        if len(texts) > inputs:
            raise NoAnswer("connection termination")
        return answer(texts)

    return respond


def set_servers(scene, *servers):
    scene.envoy.set_servers(scene.service, "http", servers, settings=GatewaySettings(slots=1, combine=True))


async def start_fleet(envoy, servers):
    """Return a scene in which these servers have passed all checks that are due."""
    scene = Scene(envoy, servers=servers)
    for _ in range(8):
        await scene.serve(9 * len(servers))
    return scene


@pytest.mark.parametrize("fault", [shuffle, lambda texts: answer(texts[:1] * len(texts))], ids=["shuffles", "first"])
def test_a_new_server_inherits_no_trust_and_its_fault_does_not_pause_its_peers(run, fault):
    async def scenario(envoy):
        scene = await start_fleet(envoy, (1, 2))
        scene.respond_on[3] = fault
        set_servers(scene, 1, 2, 3)
        assert min([await scene.serve(48) for _ in range(10)]) >= 30
        assert 3 in scene.callees

    run(scenario)


def swap_two(texts):
    """Swap two outputs in the middle of a list, which three checks of eight members miss."""
    return answer([*texts[:-4], texts[-3], texts[-4], *texts[-2:]] if len(texts) > 3 else texts)


def test_no_members_place_is_left_to_chance_on_a_server_that_joins(run):
    async def scenario(envoy):
        scene = await start_fleet(envoy, (1,))
        scene.respond_on[2] = swap_two
        set_servers(scene, 1, 2)
        await scene.serve(24)
        assert 2 in scene.callees

    run(scenario)


def test_no_members_place_is_left_to_chance_after_a_difference_for_another_tenant(run):
    async def scenario(envoy):
        scene = Scene(envoy, respond=shuffle)
        await scene.serve(9, headers=lambda _: {"x_trimtab_tenant": "other"})
        scene.respond = swap_two
        assert (await scene.serve(9), len(scene.calls)) == (0, 2)

    run(scenario)


def test_a_difference_on_one_server_has_the_next_call_of_each_peer_checked(run):
    async def scenario(envoy):
        scene = await start_fleet(envoy, (1, 2))
        set_servers(scene, 1, 2, 3)
        scene.respond_on[3] = shuffle
        peers = [metrics_of(each).checks for each in scene.service.pool.servers[:2]]
        before = [each.total() for each in peers]
        await scene.serve(48)
        await scene.serve(16)
        assert min(each.total() - count for each, count in zip(peers, before, strict=True)) >= 2

    run(scenario)


def test_a_server_that_has_been_down_repeats_the_first_checks(run):
    async def scenario(envoy):
        scene = await start_fleet(envoy, (1,))
        for error in ("Connection refused", ""):
            scene.service.pool.servers[0].health.record_probe(error)
        scene.respond = shuffle
        assert await scene.serve(8) == 0

    run(scenario)


def test_a_list_that_has_lost_one_server_goes_to_no_other_and_for_no_other_tenant(run):
    async def scenario(envoy):
        scene = Scene(envoy, servers=(1, 2, 3), respond=drop_above(20))
        for tenant in ("red", "red", "blue"):
            assert await scene.serve(200, headers=lambda _, tenant=tenant: {"x_trimtab_tenant": tenant}) > 150
        assert sum(size > 20 for size in scene.sizes) == 1

    run(scenario)


def test_a_smaller_server_dies_once_and_its_peer_keeps_its_size(run):
    async def scenario(envoy):
        scene = Scene(envoy)
        await scene.serve(200)
        scene.respond_on[2] = drop_above(20)
        set_servers(scene, 1, 2)
        scene.calls.clear()
        scene.callees.clear()
        for _ in range(6):
            await scene.serve(200)
        large = [server for server, size in zip(scene.callees, scene.sizes, strict=True) if size > 20]
        assert (large.count(2), large[-1]) == (1, 1)

    run(scenario)


def test_end_users_share_the_checks_but_never_a_call(run):
    async def scenario(envoy):
        scene = await start_fleet(envoy, (1,))
        checks = len(scene.checks)
        assert await scene.serve(6, fields=lambda text: {"user": int(text[-1]) // 2}) == 6
        assert (scene.sizes[-3:], len(scene.checks)) == ([2, 2, 2], checks)

    run(scenario)


@pytest.mark.parametrize(
    ("count", "first_sizes"),
    [(17, []), (18, [8])],
    ids=["under a first call for each slot", "a first call for each slot"],
)
def test_a_long_queue_starts_the_first_checks_at_once(run, count, first_sizes):
    async def scenario(envoy):
        scene = Scene(envoy, servers=(1, 2))
        await scene.serve(count)
        assert scene.sizes[:1] == first_sizes

    run(scenario)


def test_a_long_queue_of_many_kinds_starts_no_checks(run):
    async def scenario(envoy):
        scene = Scene(envoy)
        assert await scene.serve(24, fields=lambda text: {"model": int(text[-2:]) % 3}) == 0

    run(scenario)


def test_a_short_queue_starts_the_first_checks_only_once_it_has_lasted(run):
    async def scenario(envoy):
        scene = Scene(envoy)
        assert [await scene.serve(2) for _ in range(33)] == [0] * 32 + [2]
        assert await scene.serve(2, fields=lambda _: {"model": "other"}) == 0

    run(scenario)


def test_fewer_waiting_requests_than_slots_never_start_the_first_checks(run):
    async def scenario(envoy):
        scene = Scene(envoy, servers=(1, 2))
        for _ in range(70):
            await scene.serve(3)
        assert not scene.calls

    run(scenario)


def test_a_new_server_need_not_wait_for_a_queue_that_has_lasted_on_its_peers(run):
    async def scenario(envoy):
        scene = await start_fleet(envoy, (1,))
        for _ in range(32):
            await scene.serve(2)
        set_servers(scene, 1, 2)
        await scene.serve(6)
        assert 2 in scene.callees

    run(scenario)


def test_only_one_server_is_checked_until_one_has_passed(run):
    async def scenario(envoy):
        scene = Scene(envoy, servers=(1, 2, 3))
        await scene.start(*(f"text {number:04}" for number in range(48)))
        assert len(scene.calls) == 1
        await asyncio.sleep(5)

    run(scenario)


def test_a_first_call_that_hangs_passes_its_turn_to_the_next_server(run):
    async def scenario(envoy):
        scene = Scene(envoy, servers=(1, 2))
        scene.seconds = lambda texts: 30.0 if len(texts) > 4 else 0.1
        await scene.serve(60)
        assert scene.sizes[:6] == [8, 4, 4, 4, 4, 4]
        assert scene.callees.count(scene.callees[0]) == 1

    run(scenario)


async def wait_for_timeout(scene):
    await scene.serve(32)


async def leave_after(scene, seconds):
    exchanges = await scene.start(*(f"text {number:04}" for number in range(32)))
    await asyncio.sleep(seconds)
    for exchange in exchanges:
        exchange.end()
    await asyncio.sleep(0.1)


@pytest.mark.parametrize(
    ("end_call", "largest"),
    [
        pytest.param(wait_for_timeout, 9, id="it times out"),
        pytest.param(partial(leave_after, seconds=5), 9, id="its clients leave when it is overdue"),
        pytest.param(partial(leave_after, seconds=0.2), 32, id="they leave too early to show a hang"),
    ],
)
def test_a_list_that_hangs_its_server_does_not_go_to_the_replacement(run, caplog, end_call, largest):
    async def scenario(envoy):
        scene = await start_fleet(envoy, (1,))
        scene.seconds_on[1] = lambda texts: inf if len(texts) > 20 else 1.0
        await end_call(scene)
        assert 32 in scene.sizes
        set_servers(scene, 2)
        scene.calls.clear()
        await scene.serve(56)
        assert max(scene.sizes) == largest
        assert ("set --combine-limit" in caplog.text) is (largest == 9)

    run(scenario)


def test_a_ceiling_ends_and_lasts_longer_after_each_repeat(run):
    async def scenario(envoy):
        scene = Scene(envoy, respond=drop_above(20))
        crashes = []
        for server, idle_seconds in enumerate((0, 100, 300, 600, 700), start=1):
            await asyncio.sleep(idle_seconds)
            set_servers(scene, server)
            await scene.serve(56)
            crashes.append(sum(size > 20 for size in scene.sizes))
        assert crashes == [1, 1, 2, 2, 3]

    run(scenario)


@pytest.mark.parametrize(
    ("result", "largest"),
    [
        pytest.param(NoAnswer("connection termination"), 9, id="dropped"),
        pytest.param(Response(502, {}, b""), 9, id="dropped behind a sidecar"),
        pytest.param(Response(500, {}, b""), 32, id="an error"),
        pytest.param(NoAnswer("upstream connect error: connection failure"), 32, id="not connected"),
        pytest.param(NoAnswer("no healthy upstream"), 32, id="not sent"),
    ],
)
def test_only_a_call_that_its_server_has_dropped_sets_the_ceiling(run, result, largest):
    def fail(_):
        if isinstance(result, NoAnswer):
            raise result
        return result

    async def scenario(envoy):
        scene = await start_fleet(envoy, (1,))
        scene.respond_on[1] = fail
        await scene.serve(32)
        set_servers(scene, 2)
        scene.calls.clear()
        await scene.serve(56)
        assert max(scene.sizes) == largest

    run(scenario)


def test_members_that_give_up_show_a_hang_which_the_next_call_ends(run):
    async def scenario(envoy):
        scene = await start_fleet(envoy, (1,))
        scene.seconds = lambda _: inf
        await leave_after(scene, 8)
        assert scene.service.describe_hang()
        scene.seconds = lambda _: 1.0
        await asyncio.sleep(30)
        await scene.serve(4)
        assert not scene.service.describe_hang()

    run(scenario)


def test_a_dropped_call_is_blamed_although_its_server_can_answer_no_member_alone(run):
    async def scenario(envoy):
        scene = Scene(envoy, respond=drop_above(1))
        await scene.serve(9, status=500)
        assert "drops combined calls: connection termination" in scene.problems

    run(scenario)


def test_the_autoscaler_is_not_promised_calls_above_the_ceiling(run, monkeypatch):
    async def scenario(envoy):
        scene = Scene(envoy, respond=drop_above(20))
        await scene.serve(56)
        timings = []
        monkeypatch.setattr(call_exchange, "CallTiming", lambda *fields: timings.append(fields) or CallTiming(*fields))
        await scene.serve(4)
        assert timings == [(1.0, 8)]

    run(scenario)
