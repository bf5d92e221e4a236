"""`plan`, `status` and `run --dry-run` report a pending change, and write nothing."""

import json

import pytest

from lab.no_skew import NO_SKEW
from trimtab_controller.app import build
from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.status import status


def everything_stored(world):
    """Return each Redis key with its expiry, and the version that any write to Kubernetes increases."""
    keys = {key: (world.redis.pttl(key), read_key(world.redis, key)) for key in world.redis.scan_iter()}
    return keys, world.store.version


def read_key(redis, key):
    readers = {"string": redis.get, "hash": redis.hgetall, "zset": lambda k: redis.zrange(k, 0, -1, withscores=True)}
    return readers[redis.type(key)](key)


@pytest.fixture(autouse=True)
def _pending_change_is_not_written(world, controller):
    """Leave a change of maxReplicas from 10 to 11 pending, and check that the test does not write anything."""
    controller.stop()
    world.store.set_status("horizontalpodautoscalers", world.namespace, "chat", {"currentReplicas": 3})
    world.raise_max_replicas()
    before = everything_stored(world)
    assert before[0]
    yield
    assert everything_stored(world) == before


def test_plan_prints_the_change_with_its_reason_as_text_and_as_json(world, capsys):
    assert plan(world.settings(), as_json=False, clock=world.clock, skew=NO_SKEW) == 0
    printed = capsys.readouterr()
    assert printed.err == ""
    assert "10 -> 11" in printed.out
    assert "the policy allows no value below 11" in printed.out

    assert plan(world.settings(), as_json=True, clock=world.clock, skew=NO_SKEW) == 0
    changes = {one["policy"]: one["changes"] for one in json.loads(capsys.readouterr().out)["plans"]}
    (change,) = changes[world.chat]
    assert (change["field"], change["before"], change["after"]) == ("maxReplicas", 10, 11)
    assert change["reason"] == "the policy allows no value below 11"


@pytest.mark.slow
def test_dry_run_logs_its_decision_as_not_applied(world, controller):
    controller.clear_log()
    with build(world.settings(), dry_run=True, clock=world.clock, skew=NO_SKEW) as app:
        assert app.once(app.store.policies).result == "ok"
    (decision,) = [line for line in controller.lines("decision") if line["policy"] == world.chat]
    assert decision["applied"] is False


@pytest.mark.slow
def test_status_prints_what_is_in_force_as_text_and_as_json(world, capsys):
    assert status(world.settings(), as_json=False, watch_seconds=None, clock=world.clock, skew=NO_SKEW) == 0
    printed = capsys.readouterr()
    assert printed.err == ""
    assert world.chat in printed.out
    assert "3-10 replicas, now 3" in printed.out

    assert status(world.settings(), as_json=True, watch_seconds=None, clock=world.clock, skew=NO_SKEW) == 0
    state = {one["policy"]: one for one in json.loads(capsys.readouterr().out)["policies"]}
    assert state[world.chat]["limit"] == 15
    assert state[world.chat]["hpa"]["min_replicas"] == 3
    assert len(state[world.plain]["ranking"]["endpoints"]) == 3
    assert state[world.plain]["hpa"] is None


def test_plan_and_status_create_no_journal(world, tmp_path):
    journal = tmp_path / "unused-journal"
    settings = world.settings(journal=str(journal))
    assert plan(settings, as_json=False, clock=world.clock, skew=NO_SKEW) == 0
    assert status(settings, as_json=False, watch_seconds=None, clock=world.clock, skew=NO_SKEW) == 0
    assert not journal.exists()
