"""What a running controller publishes for gateways: their settings in the ranking, and the policy index."""

import pytest
from virtual_world import INTERVAL

from trimtab.contract import Admission, Keys, parse_ranking, policy_index_key
from trimtab_controller.act.policy_index import RETENTION_SECONDS
from trimtab_controller.commands.uninstall import uninstall


def index(world):
    return {name: float(score) for name, score in world.redis.zscan_iter(policy_index_key(world.namespace))}


def ranking(world, policy):
    return parse_ranking(world.redis.get(Keys(policy).ranking))


@pytest.mark.slow
@pytest.mark.usefixtures("controller")
def test_the_index_lists_each_ranking_with_its_expiry_and_is_rebuilt_after_data_loss(world):
    world.redis.flushall()
    world.run_ticks(1)
    expiry = ranking(world, world.chat).published_at + 900
    assert index(world) == {"chat": expiry, "plain": expiry}


@pytest.mark.slow
@pytest.mark.parametrize("change", [None, {"routing": None}, {"mode": "observe"}], ids=str)
@pytest.mark.usefixtures("controller")
def test_a_policy_that_loses_its_ranking_is_marked_as_removed_until_it_returns(world, change):
    (world.policies / "plain.yaml").unlink()
    if change:
        world.write_policy("plain", world.plain_spec() | change)
    world.redis.delete(policy_index_key(world.namespace))
    world.to_redis.refuse()
    world.run_ticks(1)
    world.to_redis.heal()
    world.run_ticks(1)
    assert -index(world)["plain"] == pytest.approx(world.clock.time(), abs=INTERVAL)
    assert index(world)["chat"] > world.clock.time()
    world.write_policy("plain", world.plain_spec())
    world.run_ticks(1)
    assert index(world)["plain"] > world.clock.time()


@pytest.mark.slow
@pytest.mark.parametrize("file", ["plain.yaml", "moved.yaml"])
@pytest.mark.usefixtures("controller")
def test_an_invalid_file_is_not_a_removal(world, file):
    (world.policies / "plain.yaml").unlink()
    (world.policies / file).write_text("spec: [")
    world.run_ticks(2)
    assert index(world)["plain"] > world.clock.time()


def test_only_old_entries_are_pruned(world):
    old, recent = world.clock.time() - RETENTION_SECONDS - 60, world.clock.time() - 60
    entries = {"expired": old, "removed": -old, "just-expired": recent, "just-removed": -recent}
    world.redis.zadd(policy_index_key(world.namespace), entries)
    world.start_controller()
    assert index(world).keys() == {"chat", "plain", "just-expired", "just-removed"}


def test_a_failed_index_write_is_reported_and_the_publish_stands(world, controller):
    world.redis.set(policy_index_key(world.namespace), "not a sorted set")
    before = world.seq(world.chat)
    world.run_ticks(1)
    assert world.seq(world.chat) == before + 1
    assert any("was not updated" in line["message"] for line in controller.lines("problem"))
    assert not controller.last_plan(world.chat)["holds"]


def test_settings_change_while_the_rows_are_kept_even_across_a_restart(world, controller):
    rows = ranking(world, world.plain).endpoints
    controller.stop()
    world.to_prometheus.refuse()
    world.write_policy("plain", world.plain_spec() | {"routing": {"models": "a"}, "admission": {"maxWait": "2s"}})
    restarted = world.start_controller()
    amended = ranking(world, world.plain)
    assert (amended.models, amended.admission) == (("a",), Admission(None, None, 2.0, "plain", slots=5))
    assert amended.limit == world.limit(world.plain)
    assert {row.endpoint for row in amended.endpoints} == {row.endpoint for row in rows}
    world.write_policy("plain", world.plain_spec())
    world.run_ticks(2)
    assert (ranking(world, world.plain).models, ranking(world, world.plain).admission) == (None, None)
    assert not restarted.lines("replaced")


def test_uninstall_deletes_the_index_and_the_gateways_keys(world, controller):
    controller.stop()
    keys = Keys(world.chat)
    for key in (keys.models, keys.admission, keys.admission_counters, keys.queue("chat").gateway_slots):
        world.redis.set(key, "1")
    world.clock.advance(120)
    assert uninstall(world.settings(kubernetes="off"), "", queues=False, clock=world.clock) == 0
    assert world.redis.keys() == []
