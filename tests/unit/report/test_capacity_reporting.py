"""`explain` and the dashboard say what a replica is planned to serve, and whether that is measured."""

import json
from dataclasses import replace

import pytest
from support.decide.backlog_world import SCALING, readings
from support.decide.decide_world import instance, policy
from support.decide.rule_world import Controller

from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.commands.explain_text import Style, format_explanation
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.model.plan import DemandCalculation, ReplicaCapacity
from trimtab_controller.model.replicas_state import RecentDemandState
from trimtab_controller.model.snapshot import ServiceSnapshot, Snapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import TickReport
from trimtab_controller.model.tick_record import decision_detail, decision_summary
from trimtab_controller.report.recent_ticks import RecentTicks

SPEC = {"instances": {"selector": {"app": "llm"}}, "signals": {"preset": "vllm"}}
POLICY = LoadPolicy.model_validate(
    {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "llm"}, "spec": SPEC}
)


def report(capacity, demand=None):
    """Return the journal record and the dashboard's JSON of a tick with this capacity."""
    service = ServiceSnapshot(POLICY.key, 1.0, ())
    plan = replace(decide(POLICY, service, PolicyState())[0], capacity=capacity, demand=demand)
    history = RecentTicks()
    history.keep([POLICY])
    ((_, news),) = history.add(TickReport(1.0, Snapshot(1.0, {POLICY.key: service}), (plan,)))
    tick = news.tick
    record = json.loads(json.dumps({"at": 1.0, **decision_summary(tick), **decision_detail(tick)}))
    return record, history.service(POLICY.key, 1.0)


def explanation(record):
    return format_explanation({"record": record, "age_seconds": 1.0, "since": []}, Style())


@pytest.mark.parametrize(
    ("capacity", "words"),
    [
        (ReplicaCapacity(3.214, is_measured=True), "serve 3.21 requests/s (measured)"),
        (ReplicaCapacity(1234.0, is_measured=False), "serve at least 1230 requests/s (a lower bound"),
    ],
)
def test_capacity_is_reported_as_measured_or_as_a_lower_bound(capacity, words):
    record, page = report(capacity)
    assert words in explanation(record)
    assert (record["capacity"]["rps"], record["capacity"]["is_measured"]) == (capacity.rps, capacity.is_measured)
    assert page["capacity"] == record["capacity"]


def test_unknown_capacity_and_records_of_earlier_releases_show_none():
    record, page = report(None)
    assert record.pop("capacity") is page["capacity"] is None
    assert record.pop("demand") is page["demand"] is None
    assert "REPLICA CAPACITY" not in explanation(record)
    assert "DEMAND" not in explanation(record)


def test_explain_and_the_dashboard_have_the_same_demand_calculation():
    record, page = report(None, DemandCalculation("tokens/s", 8412.0, 1.2, 1503.0, 7))
    summary = "8,410 tokens/s arriving x 1.20 margin / 1,500 tokens/s per replica = 7 replicas"
    figures = {"unit": "tokens/s", "arriving": 8412.0, "margin": 1.2, "capacity": 1503.0, "replicas": 7}
    assert f"DEMAND\n  {summary}" in explanation(record)
    assert page["demand"] == record["demand"] == {**figures, "summary": summary}


@pytest.mark.parametrize(
    ("spec", "seen", "unit"),
    [
        pytest.param({}, {}, "requests/s", id="servers"),
        pytest.param({"backlog": {"list": "tasks"}}, readings(), "tasks/s", id="workers"),
    ],
)
def test_demand_and_capacity_are_in_the_unit_of_the_work(spec, seen, unit):
    plan = Controller(policy(scaling=SCALING, **spec)).show([instance("a"), instance("b")], 2.0, **seen)
    text = explanation(report(plan.capacity, plan.demand)[0])
    assert f"20 {unit} arriving" in text
    assert f"{unit} (a lower bound" in text


def test_workers_that_count_tokens_keep_that_unit():
    calculation = DemandCalculation("tokens/s", 8412.0, 1.2, 1503.0, 7)
    assert DemandEstimate(None, "", RecentDemandState(), calculation=calculation).in_tasks().calculation == calculation
