"""While the SLO is violated, the dashboard says that replicas are being added, or why they are not."""

from dataclasses import replace

import pytest

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.objective import Objective
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Actuator, Change, DemandCalculation, Hold, Overload, Plan, ServiceLevel
from trimtab_controller.model.reason import Code
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import HpaSpec, HpaView, Instance, Known, ScaleView, ServiceSnapshot, Unknown
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import PolicyTick, apply_outcomes
from trimtab_controller.report.scale_up_status import UNRELATED_TO_SCALE_UP, scale_up_status

KEY = "default/web"
NOW = 10_000.0
SCALING = {"scaleTargetRef": {"name": "web"}, "minReplicas": 2, "maxReplicas": 10}
FAILING = Objective("errors", 0.01, 0.5, violated=True)
SLOW = ServiceLevel(2.0, 0.0, None, None, (), shedding=Code.AdmissionViolations(share=0.5, allowed=0.05))
NOTHING_PROPOSED = {"state": "held", "reasons": ["no scaling rule asks for more replicas than run now"]}


def policy(**spec):
    base = {"instances": {"selector": {"app": "web"}}, "signals": {"preset": "fastapi"}, "slo": {"latency": "500ms"}}
    spec = {key: value for key, value in (base | {"mode": "enforce", "scaling": SCALING} | spec).items() if value}
    return LoadPolicy.model_validate(
        {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "web"}, "spec": spec}
    )


def fleet(ready=4, *, unready_ages=(), bounds=(4, 10), latency=2.0, **hpa_fields):
    """Return a snapshot of busy servers, and of pods of the given ages that are not ready."""
    values = {Signal.LATENCY: latency, Signal.LATENCY_QUANTILE: latency, Signal.RATE: 10.0, Signal.ERRORS: 0.0}
    values |= {Signal.CPU: 1.0, Signal.IN_FLIGHT: 10.0 * latency}
    samples = {signal: Fresh(value, 1.0) for signal, value in values.items()}
    pods = [Instance(f"web-{n}", f"http://web-{n}", samples, ready=True) for n in range(ready)]
    pods += [Instance(f"new-{n}", None, {}, ready=False, created_at=NOW - age) for n, age in enumerate(unready_ages)]
    hpa = HpaView(HpaSpec("Deployment", "web", *bounds, ()), "web", adopted=True, **hpa_fields)
    scale = ScaleView(len(pods), len(pods))
    return ServiceSnapshot(KEY, NOW, tuple(pods), hpa=Known(hpa), scale=Known(scale), ready_pods=ready)


def decided(service, **spec):
    """Return the status after two minutes of the controller's real decisions on an unchanging fleet."""
    rules = policy(**spec)
    state = PolicyState()
    for tick in range(9):
        plan, state = decide(rules, replace(service, at=NOW + 15.0 * tick), state)
    return scale_up_status(rules.spec, PolicyTick(plan, service, applied=rules.spec.mode == "enforce"))


def planned(service=None, *, applied=True, level=SLOW, outcomes=(), mode="enforce", **plan_fields):
    """Return the status of a given plan, by default for four ready replicas within the bounds 4 and 10."""
    (plan,) = apply_outcomes([Plan(KEY, NOW, level=level, **plan_fields)], outcomes)
    return scale_up_status(policy(mode=mode).spec, PolicyTick(plan, service or fleet(), applied=applied))


def change(field, before, after):
    return Change(field, before, after, Code.UnderTraffic(), actuator=Actuator.HPA)


def hold(field, reason, asked=None):
    return Hold(field, reason, asked, Actuator.HPA)


def test_nothing_is_said_while_the_slo_is_met():
    assert decided(fleet(10, bounds=(10, 10), latency=0.1)) is None


@pytest.mark.parametrize(
    ("service", "spec", "state", "words"),
    [
        pytest.param(fleet(10, bounds=(10, 10)), {}, "held", "already at 10, the policy's maximum", id="maximum"),
        pytest.param(fleet(), {"scaling": None}, "held", "the policy has no scaling section", id="no scaling"),
        pytest.param(fleet(), {"mode": "observe"}, "held", "the policy has mode: observe", id="observe"),
        pytest.param(replace(fleet(), hpa=Unknown("timeout")), {}, "held", "is not known: timeout", id="no HPA data"),
        pytest.param(fleet(unready_ages=[5] * 6, bounds=(10, 10)), {}, "waiting", "4 of 10 ready", id="starting"),
        pytest.param(fleet(9, unready_ages=[9000], bounds=(10, 10)), {}, "waiting", "1 pods are stuck", id="stuck"),
    ],
)
def test_real_decisions_are_explained(service, spec, state, words):
    status = decided(service, **spec)
    assert status["state"] == state
    assert words in "; ".join(status["reasons"])


@pytest.mark.parametrize(
    ("ready", "reason"),
    [
        (4, "the policy sets no scaling.minReplicas, so only the HPA's own metrics add replicas"),
        (10, "already at 10, the HPA's maximum"),
    ],
)
def test_minimum_that_is_left_alone_is_not_called_the_maximum(ready, reason):
    status = decided(fleet(ready), scaling={"scaleTargetRef": {"name": "web"}, "demand": None})
    assert status["reasons"][-1] == reason
    assert "the policy's maximum" not in "; ".join(status["reasons"])


@pytest.mark.parametrize("field", ["hpa", "minReplicas"])
def test_any_reason_code_of_a_hold_is_shown(field):
    class AnyValues(dict):
        def __missing__(self, key):
            return 1

    for code in set(Code) - UNRELATED_TO_SCALE_UP:
        reason = replace(code(), values=AnyValues())
        assert planned(holds=(hold(field, reason, 4),)) == {"state": "held", "reasons": [str(reason)]}


def test_cooldown_of_an_increase_is_shown():
    cooldown = Code.Cooldown(seconds=15)
    status = planned(holds=(hold("minReplicas", cooldown.and_(Code.Asked(value=6)), 6),))
    assert status == {"state": "held", "reasons": [str(cooldown)]}


@pytest.mark.parametrize(
    "unrelated",
    [
        pytest.param(hold("minReplicas", Code.Cooldown(seconds=300), 4), id="cooldown before a decrease"),
        pytest.param(hold("maxReplicas", Code.Paused(why="paused"), 8), id="blocked decrease"),
        pytest.param(hold("minReplicas", Code.FastRises(replicas=4, peak=9, seconds=60), 4), id="kept replicas"),
        pytest.param(hold("cpu target", Code.NoUtilization(name="cpu"), 70), id="metric target"),
        pytest.param(Hold("limit", Code.DefaultCeiling(limit=64)), id="concurrency limit"),
    ],
)
def test_hold_that_blocks_no_increase_is_not_given_as_the_reason(unrelated):
    assert planned(holds=(unrelated,)) == NOTHING_PROPOSED


def test_overload_names_its_limit_once():
    limit = Code.AtMaxReplicas(ceiling=4)
    overload = Overload(Code.UnderTraffic().and_(limit), None)
    assert planned(overload=overload)["reasons"] == [str(limit)]
    assert planned(overload=overload, holds=(hold("minReplicas", limit, 4),))["reasons"] == [str(limit)]


@pytest.mark.parametrize(
    ("service", "increase"),
    [
        pytest.param(fleet(), change("minReplicas", 4, 6), id="minimum"),
        pytest.param(fleet(bounds=(2, 4), limited_by_max=True), change("maxReplicas", 4, 6), id="binding maximum"),
        pytest.param(fleet(0), change("replicas", 0, 6), id="from zero"),
    ],
)
def test_no_hold_is_shown_while_replicas_are_added(service, increase):
    status = planned(service, changes=(increase,), holds=(hold("hpa", Code.MissingData(what="cpu")),))
    assert status == {"state": "adding", "reasons": [f"raised {increase.field} to 6"]}


@pytest.mark.parametrize("move", [change("minReplicas", 2, 4), change("maxReplicas", 10, 12)], ids=["min", "max"])
def test_raising_a_bound_that_is_not_binding_adds_nothing(move):
    assert planned(changes=(move,)) == NOTHING_PROPOSED


@pytest.mark.parametrize("service", [fleet(desired_replicas=6), fleet(bounds=(6, 10))], ids=["metrics", "minimum"])
def test_replicas_that_the_hpa_is_about_to_start_are_awaited(service):
    assert planned(service) == {"state": "waiting", "reasons": ["4 of 6 ready"]}


@pytest.mark.parametrize(("mode", "why"), [("observe", "mode: observe"), ("enforce", "a dry run or a standby")])
def test_increase_that_is_not_applied_is_not_called_adding(mode, why):
    status = planned(changes=(change("minReplicas", 4, 6),), mode=mode, applied=False)
    assert status["state"] == "held"
    assert status["reasons"][0].endswith(why)
    assert status["reasons"][1:] == ["it would raise minReplicas to 6"]


def test_increase_whose_write_failed_shows_the_error():
    failure = Outcome(policy=KEY, actuator=Actuator.HPA, result=Result.FAILED, detail="Kubernetes: forbidden")
    status = planned(changes=(change("minReplicas", 4, 6),), outcomes=[failure])
    assert status == {"state": "held", "reasons": ["Kubernetes: forbidden"]}


@pytest.mark.parametrize(
    ("plan_fields", "reason"),
    [
        (
            {
                "level": replace(
                    SLOW, shedding=None, failing=Code.ErrorsExceeded(errors=0.5, slo=0.01), objectives=(FAILING,)
                )
            },
            "errors alone add no replicas",
        ),
        ({"level": replace(SLOW, missing=("rate of web-0",))}, "missing data: rate of web-0"),
        (
            {"demand": DemandCalculation("requests/s", 10.0, 1.2, 4.0, 3)},
            "the estimated demand needs no more than the 4 that run: 10 requests/s arriving",
        ),
    ],
    ids=["errors", "missing data", "demand"],
)
def test_plan_without_a_hold_still_has_a_reason(plan_fields, reason):
    (given,) = planned(**plan_fields)["reasons"]
    assert given.startswith(reason)
