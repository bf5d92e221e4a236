"""Which policies follow demand without asking for it, and what that leaves alone."""

import pytest
from support.decide.decide_world import hpa, policy
from support.decide.rule_world import MAX_REPLICAS, SCALING, Controller, fleet, raised_minimum, reasons, web_policy

from trimtab_common.signals import Signal
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import FieldOwner, ManagedFieldsEntry, ResourceTarget

TARGET = {"latency": "2s"}
CPU_ONLY = (ResourceTarget("cpu", 70),)
WITHOUT_MINIMUM = {key: SCALING[key] for key in SCALING.keys() - {"minReplicas"}}
UNMANAGED = WITHOUT_MINIMUM | {"demand": None}
QUERY = {"query": "sum by (pod) (metric)"}
TOKEN_SIGNALS = {Signal.TTFT: 0.1, Signal.ITL: 0.01, Signal.TOKENS: 1000.0}


def follows_demand(rules, **hpa_fields):
    """Return whether the load of a healthy fleet raises a minimum that is far below it."""
    servers = fleet(100.0, 0.1, size=8, extra=TOKEN_SIGNALS)
    plan = Controller(rules).show(servers, 2, hpa=hpa(2, MAX_REPLICAS, targets=CPU_ONLY, **hpa_fields))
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
        pytest.param(WITHOUT_MINIMUM, False, True, id="adopted, and the policy sets none"),
        pytest.param(UNMANAGED, False, False, id="the same with demand turned off"),
        pytest.param(WITHOUT_MINIMUM, True, True, id="created by Trimtab"),
    ],
)
def test_demand_moves_only_a_minimum_that_trimtab_manages(scaling, created, expected):
    assert follows_demand(policy(slo=TARGET, scaling=scaling), created=created) == expected


@pytest.mark.parametrize("cpu", [0.1, 0.95], ids=["servers look idle", "servers look busy"])
def test_a_violation_leaves_an_adopted_minimum_alone_and_says_why(cpu):
    controller = Controller(policy(slo=TARGET, scaling=UNMANAGED))
    plan = controller.show(fleet(100.0, 8.0, cpu=cpu))
    assert not any(map(raised_minimum, controller.plans))
    assert Code.MinimumNotManaged in reasons(plan)
    assert reasons(plan).keys().isdisjoint({Code.AtMaxReplicas, Code.TryingReplicas})


@pytest.mark.parametrize(
    ("spec", "is_overloaded"),
    [
        pytest.param({"slo": TARGET, "scaling": SCALING | {"maxReplicas": 4}}, True, id="a latency target"),
        pytest.param({"scaling": SCALING | {"maxReplicas": 4, "demand": {}}}, True, id="demand is asked for"),
        pytest.param({"scaling": SCALING | {"maxReplicas": 4}}, False, id="neither"),
        pytest.param({"slo": TARGET, "scaling": UNMANAGED}, False, id="an adopted minimum"),
    ],
)
def test_slow_servers_that_look_idle_are_an_overload_where_a_trial_finds_no_room(spec, is_overloaded):
    plan = Controller(policy(**spec)).show(fleet(100.0, 60.0, cpu=0.1), 2, hpa=hpa(4, 4))
    assert (plan.overload is not None) == is_overloaded


def test_a_policy_that_asks_for_demand_is_never_told_to_state_a_target():
    controller = Controller(policy(scaling=SCALING | {"demand": {}}))
    controller.show(fleet(100.0, 60.0, cpu=0.1), 2)
    assert not any(Code.TargetNotStated in reasons(plan) for plan in controller.plans)


def test_without_demand_a_violation_before_any_measured_load_says_what_is_missing():
    plan = Controller(web_policy({"demand": None})).tick(fleet(100.0, 8.0, cpu=0.1))
    assert "the request rate" in str(reasons(plan)[Code.MissingData])


@pytest.mark.parametrize(
    ("scaling", "created"),
    [pytest.param(SCALING, False, id="adopted"), pytest.param(WITHOUT_MINIMUM, True, id="created")],
)
def test_a_managed_minimum_at_its_ceiling_blames_the_maximum(scaling, created):
    rules = policy(slo=TARGET, scaling=scaling | {"maxReplicas": 4})
    plan = Controller(rules).show(fleet(100.0, 8.0), 2, hpa=hpa(4, 4, created=created))
    assert Code.AtMaxReplicas in reasons(plan)
    assert Code.MinimumNotManaged not in reasons(plan)


def test_an_overload_at_an_adopted_minimum_does_not_blame_the_maximum():
    plan = Controller(policy(slo=TARGET, scaling=UNMANAGED)).show(fleet(100.0, 8.0, cpu=0.95))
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


@pytest.mark.parametrize(
    "rules", [policy(scaling=SCALING), policy(slo=TARGET, scaling=UNMANAGED)], ids=["target", "minimum"]
)
def test_a_healthy_fleet_is_not_told_what_its_policy_omits(rules):
    plan = Controller(rules).show(fleet(100.0, 0.1, size=8, cpu=0.1), hpa=hpa(2, MAX_REPLICAS))
    assert reasons(plan).keys().isdisjoint({Code.TargetNotStated, Code.MinimumNotManaged})


def test_a_created_hpa_keeps_its_cpu_target_when_demand_raises_its_minimum():
    plan = Controller(web_policy()).show(
        fleet(size=8, cpu=0.5), hpa=hpa(2, MAX_REPLICAS, created=True, targets=CPU_ONLY)
    )
    assert Code.Demand in reasons(plan)
    assert plan.hpa.after.targets == CPU_ONLY


def raised_hpa(minimum, manager="trimtab", **fields):
    """Return an HPA that was adopted with a minimum of 3, and whose present minimum this manager has set."""
    entry = ManagedFieldsEntry(manager, applies=True, fields=frozenset({"minReplicas"}))
    annotations = {"trimtab/original": f'{{"minReplicas": 3, "maxReplicas": {MAX_REPLICAS}}}'}
    return hpa(minimum, MAX_REPLICAS, annotations=annotations, managed_fields=(entry,), **fields)


@pytest.mark.parametrize(("manager", "floor"), [("trimtab", 3), ("helm", 8)])
def test_an_inherited_minimum_falls_to_the_last_value_of_its_owner(manager, floor):
    controller = Controller(policy(slo=TARGET, scaling=WITHOUT_MINIMUM))
    plan = controller.show(fleet(0.0, size=8), 12, hpa=raised_hpa(8, manager))
    assert (8 if plan.hpa is None else plan.hpa.after.min_replicas) == floor


@pytest.mark.parametrize(("own_minimum", "is_raised"), [(3, False), (5, True)], ids=["never raised", "raised before"])
def test_an_inherited_minimum_is_taken_from_another_tool_only_after_a_hand_over(own_minimum, is_raised):
    controller = Controller(policy(slo=TARGET, scaling=WITHOUT_MINIMUM))
    controller.tick(fleet(100.0, 0.1, size=8), hpa=raised_hpa(own_minimum))
    held = raised_hpa(3, "argocd", holder=FieldOwner("argocd", "minReplicas", "today", by_hand=False))
    assert (raised_minimum(controller.show(fleet(100.0, 0.1, size=8), 2, hpa=held)) is not None) == is_raised


def test_an_edited_minimum_rises_with_load_during_a_conflict_about_another_field():
    controller = Controller(policy(slo=TARGET, scaling=WITHOUT_MINIMUM))
    held = raised_hpa(3, "kubectl-edit", holder=FieldOwner("kubectl-edit", "maxReplicas", "today", by_hand=True))
    assert raised_minimum(controller.show(fleet(100.0, 0.1, size=8), 2, hpa=held)) is not None


@pytest.mark.parametrize(
    ("slo", "scaling", "expected"),
    [
        pytest.param(TARGET, {}, True, id="a latency target"),
        pytest.param({}, {}, False, id="an assumed target"),
        pytest.param(TARGET, {"demand": None}, False, id="demand is turned off"),
        pytest.param(TARGET, {"scaleTargetRef": {"kind": "ScaledObject", "name": "m"}}, False, id="KEDA"),
    ],
)
def test_an_omitted_minimum_is_handed_over_only_for_a_stated_target(slo, scaling, expected):
    rules = policy(slo=slo, signals={"preset": "vllm"}, scaling=WITHOUT_MINIMUM | scaling)
    assert ("minReplicas" in rules.spec.scaling.handed_over) == expected
