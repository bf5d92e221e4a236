"""The demo's summary and verdict."""

import json

import pytest
import yaml

from lab.demo import scenario, summary
from lab.demo.results import Change, DemoResults
from lab.load import GATEWAY, ROUND_ROBIN
from trimtab_controller.policy.schema import LoadPolicy

START = 1_000.0
LIMIT = Change(START + 20, "limit", 32, 25, "p95 0.8 s is over the SLO 0.6 s")
BOUND = Change(START + 22, "minReplicas", 4, 6, "busy")
WEIGHT = Change(START + 22, "weight model-service-6df-abcde", 0.25, 0.4, "capacity 33/s")


def tally(trimtab=0.2, round_robin=0.9, changes=(LIMIT, BOUND, WEIGHT), late=0.001):
    made = DemoResults(changes=list(changes), load_cpu=0.07, began_at=START)
    for side, seconds in ((GATEWAY, trimtab), (ROUND_ROBIN, round_robin)):
        for phase in scenario.PHASES:
            # The warm-up is bad on purpose: it must not count.
            took = 99.0 if phase.name == scenario.WARM_UP else seconds
            row = {"kind": "request", "side": side, "phase": phase.name, "due": 1.0, "seconds": took, "late": late}
            made.add_load_row({**row, "status": 200, "endpoint": "http://a", "waited": 0.0})
    return made


@pytest.mark.parametrize(
    ("given", "failing"),
    [
        pytest.param({}, [], id="all is well"),
        pytest.param({"trimtab": 1.0}, ["Trimtab's p99 is below round robin's"], id="worse"),
        pytest.param({"trimtab": 0.9}, ["Trimtab's p99 is below round robin's"], id="equal"),
        pytest.param({"changes": [BOUND]}, ["the limit changed at least once"], id="no limit"),
        pytest.param({"changes": [LIMIT, WEIGHT]}, ["the HPA's bounds changed at least once"], id="no bounds"),
        pytest.param(
            {"changes": [LIMIT, BOUND, Change(START, "limit", 25, 32, "")]},
            ["every change has its reason"],
            id="no reason",
        ),
    ],
)
def test_verdict_names_the_expected_events_that_did_not_occur(given, failing):
    result = summary.build_json(tally(**given), scenario.PHASES, "real")
    assert [check["name"] for check in result["checks"] if not check["ok"]] == failing
    assert result["ok"] is (not failing)
    text = "\n".join(summary.format_summary(tally(**given), scenario.PHASES, "real"))
    assert [
        line.partition(":")[0].removeprefix("FAIL ") for line in text.splitlines() if line.startswith("FAIL")
    ] == failing


def test_run_without_requests_fails():
    assert not summary.build_json(DemoResults(changes=[LIMIT, BOUND]), scenario.PHASES, "real")["ok"]


def test_the_summary_is_json_and_judges_all_phases_but_the_warm_up():
    result = json.loads(json.dumps(summary.build_json(tally(), scenario.PHASES, "emulated")))
    assert result["overall"][GATEWAY]["p99"] == 0.2
    assert [phase["phase"] for phase in result["phases"] if phase["judged"]] == list(scenario.MEASURED_PHASES)
    assert result["decisions"][0] == {
        "at": 20.0,
        "field": "limit",
        "before": 32,
        "after": 25,
        "reason": "p95 0.8 s is over the SLO 0.6 s",
    }


def test_text_summary_lists_decisions_with_time_reason_and_lateness_warning():
    text = "\n".join(summary.format_summary(tally(), scenario.PHASES, "real"))
    assert "  +20s limit 32 -> 25 (p95 0.8 s is over the SLO 0.6 s)" in text
    assert "  +22s weights abcde 0.25 -> 0.4 (capacity 33/s)" in text
    assert "CAUTION" not in text
    assert "CAUTION" in "\n".join(summary.format_summary(tally(late=0.05), scenario.PHASES, "real"))


def test_demo_policy_is_valid():
    policy = LoadPolicy.model_validate(yaml.safe_load(scenario.policy_text(8123)))
    assert policy.key == scenario.POLICY
    assert policy.spec.instances.endpoint == "http://{pod_ip}:8123"
    assert policy.spec.scaling.scaleTargetRef.name == scenario.HPA
    # Room for each slot of the first fleet, or the limit would idle servers.
    assert policy.spec.concurrency.min >= scenario.REPLICAS * scenario.SLOTS
    assert policy.spec.signals.window >= 4


def test_generated_load_matches_the_demo_script():
    speeds = scenario.SPEEDS[: scenario.REPLICAS]
    capacity = sum(make.capacity() for make in scenario.SERVER_SPECS[: scenario.REPLICAS])
    slowed = capacity - scenario.SERVER_SPECS[scenario.SLOWED_INDEX].capacity() * (1 - 1 / scenario.SLOWDOWN)
    rates = {phase.name: phase.rate for phase in scenario.PHASES}
    assert len(set(speeds)) == len(speeds)
    assert rates[scenario.STEADY] < 0.6 * capacity
    assert rates[scenario.SLOW] < 0.7 * slowed
    assert rates[scenario.DOUBLE] == 2 * rates[scenario.SLOW] > slowed
    # Equal shares suit every server in the steady phase: round robin is not set up to fail there.
    assert rates[scenario.STEADY] / scenario.REPLICAS < min(make.capacity() for make in scenario.SERVER_SPECS)
