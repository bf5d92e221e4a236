"""The gateways' counters in Redis reach the metrics, the dashboard, `status`, `explain` and the journal's replay."""

import pytest
from virtual_world import INTERVAL

from lab.no_skew import NO_SKEW
from trimtab.contract import Keys
from trimtab_controller.commands.explain import explain
from trimtab_controller.commands.replay.from_journal import replay_journal
from trimtab_controller.commands.status import status


@pytest.fixture
def overloaded(world, tmp_path):
    """A controller that has seen gateways refuse 20 and delay 4 of 80 requests/s for a minute."""
    world.write_chat_policy(admission={})
    running = world.start_controller(journal=str(tmp_path / "journal"))
    key = Keys(world.chat).admission_counters
    world.redis.hset(key, "since", round(1000 * world.clock.time()))
    for _ in range(5 * INTERVAL):
        for name, rps in {"arrived": 80, "admitted": 60, "refused": 20, "late": 4}.items():
            world.redis.hincrby(key, name, rps)
        world.redis.hset(key, mapping={"waiting": 12, "in_flight": 15, "at": round(1000 * world.clock.time())})
        world.clock.advance(1)
    return running


@pytest.mark.slow
def test_refused_and_late_requests_are_slo_violations_in_every_report(world, overloaded, tmp_path, capsys):
    assert overloaded.metric("trimtab_admission_violation_ratio", policy=world.chat) == pytest.approx(0.3)
    assert overloaded.metric("trimtab_admission_requests", policy=world.chat, state="waiting") == 12
    assert overloaded.metric("trimtab_admission_violation_ratio", policy=world.plain) is None
    page = overloaded.app.metrics.history.service(world.chat, world.clock.time())
    assert (page["standing"]["is"], page["waiting"], page["refused"], page["late"]) == ("over", 12, 20, 4)
    assert page["admitted"] == 15
    assert [page["past"][figure][-1] for figure in ("waiting", "admitted", "refused", "late")] == [12, 15, 20, 4]
    assert world.hpa_bounds()[0] > 3

    settings = world.settings(journal=str(tmp_path / "journal"))
    violation = "30.0% of the requests were refused or late at the gateway"
    assert status(settings, as_json=False, watch_seconds=None, clock=world.clock, skew=NO_SKEW) == 0
    printed = capsys.readouterr().out
    assert "gateway  12 waiting, 15 in flight; " in printed
    assert f"slo      violated: {violation}" in printed
    assert explain(settings, "chat", at=None, as_json=False, now=world.clock.now()) == 0
    assert f"SLO violated: {violation}" in capsys.readouterr().out
    assert replay_journal(settings, "chat", since=None, as_json=False) == 0
    assert "SLO violations at the gateway: " in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("command", [("HSET", "refused", "nan"), ("SET", "text")], ids=lambda command: command[0])
def test_invalid_counters_are_reported_and_affect_nothing_else(world, command):
    world.write_chat_policy(admission={})
    world.redis.execute_command(command[0], Keys(world.chat).admission_counters, *command[1:])
    controller = world.start_controller()
    assert ["admission" in line["message"] for line in controller.lines("problem")] == [True]
    assert (len(world.weights(world.chat)), len(world.weights(world.plain))) == (3, 3)
