"""Which policies follow demand without asking for it, and what that leaves alone."""

import pytest
from decide_world import TARGETS, hpa, policy
from rule_world import MAX_REPLICAS, SCALING, Controller, fleet, raised_minimum, reasons, web_policy

from trimtab_controller.model.reason import Code
from trimtab_controller.model.sample import Signal
from trimtab_controller.model.snapshot import Known

TARGET = {"latency": "2s"}
WITHOUT_MINIMUM = {key: SCALING[key] for key in SCALING.keys() - {"minReplicas"}}
QUERY = {"query": "sum by (pod) (metric)"}
TOKEN_SIGNALS = {Signal.TTFT: 0.1, Signal.ITL: 0.01, Signal.TOKENS: 1000.0}


def follows_demand(rules, **hpa_fields):
    """Return whether the load of a healthy fleet raises a minimum that is far below it."""
    servers = fleet(100.0, 0.1, size=8, extra=TOKEN_SIGNALS)
    plan = Controller(rules).show(servers, 2, hpa=hpa(2, MAX_REPLICAS, **hpa_fields))
    return raised_minimum(plan) is not None and Code.Demand in reasons(plan)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        *(
            pytest.param({"signals": {"preset": preset}, "slo": TARGET}, True, id=f"{preset} with a latency target")
            for preset in ("fastapi", "tei", "triton")
        ),
        pytest.param({}, False, id="no SLO"),
        pytest.param({"slo": {"errors": 0.01}}, False, id="only an error target"),
        pytest.param({"scaling": SCALING | {"demand": {}}}, True, id="no SLO, but demand is asked for"),
        pytest.param({"slo": TARGET, "scaling": SCALING | {"demand": None}}, False, id="turned off"),
        pytest.param({"signals": {"preset": "vllm"}}, True, id="an LLM without an SLO"),
        pytest.param(
            {"signals": {"preset": "vllm"}, "scaling": SCALING | {"demand": None}}, False, id="an LLM, turned off"
        ),
        pytest.param({"slo": TARGET, "signals": {"rate": QUERY, "latency": QUERY}}, True, id="own queries"),
        pytest.param(
            {"slo": {"ttft": "2s"}, "signals": {"rate": QUERY, "ttft": QUERY}}, True, id="own queries for tokens"
        ),
        pytest.param({"slo": TARGET, "signals": {"latency": QUERY}}, False, id="no query for the rate"),
        pytest.param({"slo": TARGET, "signals": {"rate": QUERY}}, False, id="no query for the latency"),
    ],
)
def test_demand_is_the_default_with_a_latency_target_and_the_signals_for_it(spec, expected):
    assert follows_demand(policy(**{"scaling": SCALING, **spec})) == expected


@pytest.mark.parametrize(
    ("scaling", "created", "expected"),
    [
        pytest.param(SCALING, False, True, id="adopted, and the policy sets minReplicas"),
        pytest.param(WITHOUT_MINIMUM, False, False, id="adopted, and the policy sets none"),
        pytest.param(WITHOUT_MINIMUM, True, True, id="created by Trimtab"),
    ],
)
def test_demand_moves_only_a_minimum_that_trimtab_manages(scaling, created, expected):
    assert follows_demand(policy(slo=TARGET, scaling=scaling), created=created) == expected


@pytest.mark.parametrize("cpu", [0.1, 0.95], ids=["servers look idle", "servers look busy"])
def test_a_violation_leaves_an_adopted_minimum_alone_and_says_why(cpu):
    controller = Controller(policy(slo=TARGET, scaling=WITHOUT_MINIMUM))
    plan = controller.show(fleet(100.0, 8.0, cpu=cpu))
    assert not any(map(raised_minimum, controller.plans))
    assert Code.MinimumNotManaged in reasons(plan)
    assert reasons(plan).keys().isdisjoint({Code.AtMaxReplicas, Code.TryingReplicas})


def test_an_overload_at_an_adopted_minimum_does_not_blame_the_maximum():
    plan = Controller(policy(slo=TARGET, scaling=WITHOUT_MINIMUM)).show(fleet(100.0, 8.0, cpu=0.95))
    assert "the policy sets no scaling.minReplicas" in str(plan.overload.reason)


@pytest.mark.parametrize(
    ("scaling", "cpu", "is_raised"),
    [
        pytest.param({}, 0.1, False, id="servers look idle"),
        pytest.param({}, 0.95, True, id="servers look busy"),
        pytest.param({"demand": {}}, 0.1, True, id="demand is asked for"),
    ],
)
def test_the_default_latency_target_starts_no_trial(scaling, cpu, is_raised):
    plan = Controller(policy(scaling=SCALING | scaling)).show(fleet(100.0, 60.0, cpu=cpu))
    assert (raised_minimum(plan) is not None) == is_raised
    assert (Code.TargetNotStated in reasons(plan)) != is_raised


@pytest.mark.parametrize("rules", [policy(scaling=SCALING), policy(scaling=WITHOUT_MINIMUM)], ids=["target", "minimum"])
def test_a_healthy_fleet_is_not_told_what_its_policy_omits(rules):
    plan = Controller(rules).show(fleet(100.0, 0.1, cpu=0.1))
    assert reasons(plan).keys().isdisjoint({Code.TargetNotStated, Code.MinimumNotManaged})


def test_a_new_hpa_gets_cpu_and_memory_targets_although_demand_is_followed():
    assert Controller().tick(fleet(cpu=0.5), hpa=Known(None)).hpa.after.targets == TARGETS


def test_a_created_hpa_keeps_its_cpu_and_memory_targets_when_demand_raises_its_minimum():
    plan = Controller(web_policy()).show(fleet(size=8, cpu=0.5), hpa=hpa(2, MAX_REPLICAS, created=True))
    assert Code.Demand in reasons(plan)
    assert plan.hpa.after.targets == TARGETS
