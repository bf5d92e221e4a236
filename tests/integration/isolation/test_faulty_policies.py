"""An invalid policy file affects only its own policy, whose last good version survives a restart."""

import json

import pytest
from support.eventually import eventually
from support.teams import policy, write

pytestmark = pytest.mark.integration

FAULTY = {**policy("faulty"), "spec": {"interval": 15}}


def test_valid_policies_run_at_startup_and_errors_are_reported_everywhere(house):
    write(house.policies, good=policy("good"), faulty=FAULTY, broken="a: [")
    daemon = house.start_controller()
    house.assert_each_tick_publishes("good")
    code, text = daemon.get("/readyz")
    assert (code, "faulty.yaml:" in text, "broken.yaml:" in text) == (200, True, True)
    told = daemon.lines("policy rejected")
    assert {(line["policy"], line["effect"]) for line in told} == {
        ("models/faulty", "not in force"),
        ("", "not in force"),
    }
    counts = [line for line in daemon.get("/metrics")[1].splitlines() if line.startswith("trimtab_policy_faults{")]
    assert sorted("models/faulty" in key for key in counts) == [False, True]
    status = house.command("status", "-o", "json")
    assert [state["policy"] for state in json.loads(status.stdout)["policies"]] == ["models/good"]
    assert "faulty.yaml:" in status.stderr
    assert house.command("run", "--once").returncode == 0
    assert house.seq("faulty") == 0


def test_the_last_good_version_stays_in_force_after_a_restart(house):
    write(house.policies, good=policy("good"), typo=policy("typo"), broken=policy("broken"))
    daemon = house.start_controller()
    house.assert_each_tick_publishes("good", "typo", "broken")
    write(house.policies, typo={**policy("typo"), "spec": {}}, broken="a: [", new=FAULTY)
    house.assert_each_tick_publishes("good", "typo", "broken")
    assert daemon.lines("policy rejected")
    daemon.kill()
    again = house.start_controller()
    house.assert_each_tick_publishes("good", "typo", "broken")
    effects = {line["policy"]: line["effect"] for line in again.lines("policy rejected")}
    assert effects["models/typo"] == "its last good version stays in force"
    assert effects["models/faulty"] == "not in force"


def test_a_single_policy_with_a_typo_survives_a_restart_too(process_house):
    """Kill a real process. With this interval each daemon ticks once, and no time limit is near."""
    house = process_house
    write(house.policies, only=policy("only", interval="4m"))
    daemon = house.daemon()
    eventually(lambda: daemon.metrics()["trimtab_tick_duration_seconds_count"] == 1)
    assert house.seq("only") == 1
    daemon.process.kill()
    write(house.policies, only="a: [")
    again = house.daemon(name="again")
    eventually(lambda: again.ticks() == 1)
    assert house.seq("only") == 2


def test_published_data_survives_the_loss_of_a_node(house):
    write(house.policies, good=policy("good"))
    house.start_controller()
    house.assert_each_tick_publishes("good")
    for key in ("ranking", "weights", "limit"):
        assert house.look.pttl(f"trimtab:{{models/good}}:{key}") == 899_500, "15 minutes from the last tick"
