"""`trimtab explain` against the journal of a daemon that has seen an instance become slow."""

import json

import pytest
from support.house import house_in
from support.teams import policy, write

pytestmark = pytest.mark.integration
SLOW = "10.0.0.1:80"


@pytest.fixture
def house(tmp_path, clock, monkeypatch, capsys):
    with house_in(tmp_path, clock, monkeypatch, capsys) as made:
        made.settings["journal"] = tmp_path / "journal"
        write(made.policies, chat=policy("chat", routing={"ejectAfter": "2s"}))
        yield made


def test_explain_names_the_slow_instance_and_why_its_weight_fell(house):
    def told(*more):
        done = house.command("explain", "chat", *more)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def with_slow_instance(query):
        said = house.prometheus.answer(query)
        for row in said["data"]["result"] if "team_latency" in query else ():
            row["value"][1] = "3.0" if row["metric"]["instance"] == SLOW else "0.1"
        return said

    def ejections():
        changes = [change for decision in controller.lines("decision") for change in decision["changes"]]
        return [change["field"] for change in changes if "ejected" in change["reason"]]

    controller = house.start_controller()
    assert controller.metric("trimtab_endpoint_weight_ratio", instance=SLOW, policy="models/chat")
    house.prometheus.say = with_slow_instance
    house.run_ticks(2)
    assert ejections() == []
    house.run_ticks(1)
    assert f"weight {SLOW}" in ejections()
    shown = json.loads(told("-o", "json"))
    rows = {row["instance"]: row for row in shown["record"]["endpoints"]}
    assert rows[SLOW]["why"].startswith("ejected: latency 3 s, over 0.5 s")
    assert (rows[SLOW]["state"], rows[SLOW]["weight"]) == ("ejected", 0.0)
    assert shown["record"]["inputs"]["instances"][SLOW]["signals"]["latency"]["value"] == 3.0
    assert [o["result"] for o in shown["record"]["outcomes"]] == ["done"]
    text = told()
    assert f"{SLOW}: ejected: latency 3 s, over 0.5 s" in text
    assert "from the journal" in text
    # A look from outside has none of the daemon's memory: nothing of it may stand among what was decided.
    assert "models/chat" in house.command("plan").stdout
    assert all('"applied": false' not in part.read_text() for part in house.settings["journal"].iterdir())
    missing = house.command("explain", "nope")
    assert (missing.returncode, missing.stderr) == (2, "trimtab: nope: no such policy; known are models/chat\n")
    early = house.command("explain", "chat", "--at", "1d ago")
    assert early.returncode == 1
    assert "the first record of models/chat is from" in early.stderr
