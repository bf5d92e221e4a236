"""A running controller whose policies join and leave a GPU pool."""

import json
from functools import partial

import pytest
import yaml
from virtual_fleet import Workload
from virtual_world import REPLICAS

from lab.no_skew import NO_SKEW
from trimtab.contract import Keys
from trimtab_controller.act.conflict_backoff import ConflictBackoff
from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.replay.from_journal import replay_journal
from trimtab_controller.commands.status import status

GPUS = 7
MEMBERSHIP = {"name": "h100", "gpusPerReplica": 1}


def write_chat(world, *, mode="enforce", membership=MEMBERSHIP):
    scaling = {"scaleTargetRef": {"name": "chat"}, "minReplicas": REPLICAS, "maxReplicas": 10, "gpuPool": membership}
    world.write_chat_policy(scaling=scaling, mode=mode)


def add_member(world, **spec):
    """Deploy a second member with two pods and no metrics."""
    workload = Workload(world.store, world.namespace, "embed", world._timestamp)
    workload.add_pod()
    workload.add_pod()
    scaling = {"scaleTargetRef": {"name": "embed"}, "gpuPool": MEMBERSHIP}
    instances = {"selector": {"namespace": world.namespace, "service": "embed"}}
    world.write_policy("embed", {"instances": instances, "signals": {"preset": "fastapi"}, "scaling": scaling, **spec})


@pytest.fixture(autouse=True)
def _pool(world):
    metadata = {"name": "h100", "namespace": world.namespace}
    pool = {"apiVersion": "trimtab/v1", "kind": "GpuPool", "metadata": metadata, "spec": {"gpus": GPUS}}
    (world.policies / "pool.yaml").write_text(yaml.safe_dump(pool))
    write_chat(world)


@pytest.mark.slow(except_for=["observe"])
@pytest.mark.parametrize("change", [{"membership": None}, {"mode": "observe"}], ids=["left", "observe"])
def test_a_former_member_gets_its_own_maximum_back_in_the_next_tick(world, change):
    world.start_controller()
    assert world.hpa_bounds() == (REPLICAS, GPUS)
    write_chat(world, **change)
    world.run_ticks(1)
    assert world.hpa_bounds() == (REPLICAS, 10)


@pytest.mark.slow(except_for=["status"])
@pytest.mark.parametrize("command", [plan, partial(status, watch_seconds=None)], ids=["plan", "status"])
def test_commands_show_what_each_member_has(world, capsys, command):
    add_member(world)
    world.start_controller()
    world.run_ticks(1)
    command(world.settings(), as_json=False, clock=world.clock, skew=NO_SKEW)
    table = capsys.readouterr().out.partition(f"GPU pool {world.namespace}/h100: ")[2].splitlines()
    assert table[0].startswith(f"{REPLICAS + 2} of {GPUS} GPUs")
    held = {row.split()[0]: row.split()[-1] for row in table[2:4]}
    assert held == {world.chat: str(REPLICAS), f"{world.namespace}/embed": "2"}


def test_a_grant_is_lowered_during_a_backoff_from_another_manager(world, monkeypatch):
    world.start_controller()
    monkeypatch.setattr(ConflictBackoff, "backoff_reason", lambda *_: "another manager reverts the bounds")
    add_member(world)
    world.run_ticks(2)
    assert world.hpa_bounds() == (REPLICAS, GPUS - 2)


@pytest.mark.slow
def test_members_with_different_intervals_are_decided_together(world):
    add_member(world, interval="5m")
    controller = world.start_controller()
    for _ in range(3):
        assert len(controller.last_plan(world.chat)["gpu_pool"]["shares"]) == 2
        assert world.hpa_bounds() == (REPLICAS, GPUS - 2)
        world.run_ticks(1)


@pytest.mark.slow(except_for=["member"])
@pytest.mark.parametrize(("membership", "remains"), [(MEMBERSHIP, False), (None, True)], ids=["member", "alone"])
def test_a_members_wake_request_ends_once_it_has_servers(world, membership, remains):
    scaling = {"scaleTargetRef": {"name": "chat"}, "minReplicas": 0, "idleAfter": "30m", "gpuPool": membership}
    world.write_chat_policy(scaling=scaling)
    world.start_controller()
    world.redis.set(Keys(world.chat).wanted, 1)
    world.run_ticks(1)
    assert world.redis.exists(Keys(world.chat).wanted) == remains


@pytest.mark.slow
def test_one_of_two_shards_has_all_members(world):
    for name in "abcdefghij":
        scaling = {"scaleTargetRef": {"name": name}, "gpuPool": MEMBERSHIP}
        world.write_policy(name, world.plain_spec() | {"scaling": scaling})
    replicas = [world.start_controller(shares=True, lease_namespace=world.namespace, identity=name) for name in "xy"]
    world.run_ticks(2)
    members = [policy.key for policy in replicas[0].app.store.policies if policy.gpu_pool]
    assert sorted(sum(map(one.app.loop.leader.fence().covers, members)) for one in replicas) == [0, 11]


@pytest.mark.slow
def test_the_journal_of_an_unchanged_member_replays_with_the_same_bounds(world, tmp_path, capsys):
    journal = str(tmp_path / "journal")
    add_member(world)
    world.start_controller(journal=journal)
    world.run_ticks(2)
    assert replay_journal(world.settings(journal=journal), world.chat, since=None, as_json=True) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["replayed"]
    assert not [name for step in report["differ"] for name in step["numbers"] if name.endswith("Replicas")]


def test_a_member_that_is_invalid_at_startup_keeps_its_gpus(world):
    add_member(world, interval="soon")
    world.start_controller()
    world.run_ticks(1)
    assert world.hpa_bounds() == (REPLICAS, GPUS - 2)
