"""The queue of HTTP jobs in Redis reaches the metrics, `status` and `explain`."""

import json

from lab.no_skew import NO_SKEW
from trimtab.contract import JOBS_QUEUE, Admission, Keys, parse_ranking
from trimtab_controller.commands.explain import explain
from trimtab_controller.commands.status import status


def test_waiting_jobs_and_those_that_await_a_retry_are_reported(world, tmp_path, capsys):
    world.write_chat_policy(jobs={})
    keys = Keys(world.chat)
    world.redis.zadd(keys.queue(JOBS_QUEUE).waiting, {"a": 1, "b": 2})
    world.redis.zadd(keys.queue(JOBS_QUEUE).delayed, {"c": 3})
    controller = world.start_controller(journal=str(tmp_path / "journal"))
    assert controller.metric("trimtab_jobs", policy=world.chat, state="waiting") == 3
    assert controller.metric("trimtab_jobs", policy=world.plain, state="waiting") is None
    assert controller.app.metrics.history.service(world.chat, world.clock.time())["queued_jobs"] == 3
    assert parse_ranking(world.redis.get(keys.ranking)).jobs == Admission(queue="chat", slots=5)
    settings = world.settings(journal=str(tmp_path / "journal"))
    assert status(settings, as_json=False, watch_seconds=None, clock=world.clock, skew=NO_SKEW) == 0
    assert "jobs     0 in flight, 3 waiting" in capsys.readouterr().out
    assert explain(settings, "chat", at=None, as_json=False, now=world.clock.now()) == 0
    assert "jobs: depth 3, in flight 0" in capsys.readouterr().out


def test_jobs_that_gateways_have_taken_are_not_called_in_flight_except_in_json(world, tmp_path, capsys):
    world.write_chat_policy(jobs={})
    world.redis.zadd(Keys(world.chat).queue(JOBS_QUEUE).leases, dict.fromkeys("abcdef", 2**50))
    world.start_controller(journal=str(tmp_path / "journal"))
    settings = world.settings(journal=str(tmp_path / "journal"))
    status(settings, as_json=False, watch_seconds=None, clock=world.clock, skew=NO_SKEW)
    assert "jobs     6 taken by gateways (running or next in line for a slot), 0 waiting" in capsys.readouterr().out
    explain(settings, "chat", at=None, as_json=False, now=world.clock.now())
    assert "jobs: depth 0, taken by gateways 6" in capsys.readouterr().out
    status(settings, as_json=True, watch_seconds=None, clock=world.clock, skew=NO_SKEW)
    policies = {each["policy"]: each for each in json.loads(capsys.readouterr().out)["policies"]}
    assert policies[world.chat]["jobs"]["in_flight"] == 6
