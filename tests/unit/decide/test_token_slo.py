"""TTFT and ITL SLOs drive the limit, replicas and ejection in the same way as a latency SLO."""

import pytest
from support.decide.decide_world import NOTHING, hpa, instance, policy, published, queue, scale, snapshot, view, weights

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Absent, Stale

SCALING = {"scaleTargetRef": {"name": "m"}, "minReplicas": {"from": 2, "to": 6}, "maxReplicas": 10}


def rules(**slo):
    return policy(signals={"preset": "vllm"}, slo=slo, routing={}, concurrency={}, scaling=SCALING)


def server(name, *, ttft=0.5, itl=0.02, answer=20.0):
    """A busy one; whole answers take long, as they do."""
    return instance(name, latency=answer, cpu=None, extra={Signal.TTFT: ttft, Signal.ITL: itl, Signal.IN_FLIGHT: 2.0})


def after(slo, fleet, ticks=12):
    stands = {"published": published(limit=15), "queue": queue(40, 15), "hpa": hpa(3, 10), "scale": scale(3)}
    memory = NOTHING
    for tick in range(ticks):
        plan, memory = decide(rules(**slo), snapshot(fleet, 1000.0 + 15.0 * tick, **stands), memory)
        if plan.publish.limit != 15:
            break
    return plan


@pytest.mark.parametrize(
    ("slo", "times", "why"),
    [
        pytest.param({"ttft": "2s", "itl": "50ms"}, {}, None, id="kept, whatever a whole answer takes"),
        pytest.param(
            {"ttft": "2s", "itl": "50ms"}, {"ttft": 3.0}, "mean p95 TTFT is 3 s, 1.5 x the SLO (2 s)", id="ttft"
        ),
        pytest.param(
            {"ttft": "2s", "itl": "50ms"},
            {"ttft": 3.0, "itl": 0.1},
            "mean p95 ITL is 0.1 s, 2 x the SLO (0.05 s); mean p95 TTFT is 3 s, 1.5 x the SLO (2 s)",
            id="the worst comes first",
        ),
        pytest.param({"itl": "50ms"}, {"ttft": 3.0}, None, id="what is not promised counts for nothing"),
        pytest.param(
            {"ttft": "2s", "latency": "10s"},
            {},
            "mean latency is 20 s, 2 x the SLO (10 s)",
            id="a response time that is promised too",
        ),
    ],
)
def test_worst_slo_component_lowers_the_limit(slo, times, why):
    plan = after(slo, [server(name, **times) for name in "abc"])
    (reason,) = [str(c.reason) for c in plan.changes if c.field == "limit"] or [None]
    assert (plan.publish.limit < 15) == (why is not None)
    assert reason == why


def test_servers_that_miss_different_targets_are_named_when_no_average_is_violated():
    fleet = [server("a", ttft=3.0, itl=0.01), server("b", ttft=0.1, itl=0.08)]
    level = view(fleet, rules(ttft="2s", itl="50ms")).level
    assert (
        str(level.slow) == "p95 ITL of b is 0.08 s, 1.6 x the SLO (0.05 s); p95 TTFT of a is 3 s, 1.5 x the SLO (2 s)"
    )


def test_token_violation_keeps_its_reason_code_and_values():
    reason = view([server("a", ttft=3.0)], rules(ttft="2s", itl="50ms")).level.slow
    assert reason.code.name == "TokensExceeded"
    assert reason.values == {
        "quantile": 95.0,
        "statistic": "p95",
        "objective": "TTFT",
        "measured": 3.0,
        "ratio": 1.5,
        "slo": "2 s",
    }


@pytest.mark.parametrize(("slo", "seconds"), [({"ttft": "2s"}, None), ({"ttft": "2s", "latency": "30s"}, 20.0)])
def test_plan_json_reports_only_a_latency_that_was_measured(slo, seconds):
    plan, _ = decide(rules(**slo), snapshot([server("a")]), NOTHING)
    assert plan.as_dict()["level"]["latency"] == seconds


NONE = Absent("no series of x")


@pytest.mark.parametrize(
    ("slo", "fleet", "held"),
    [
        pytest.param({"itl": "50ms"}, [server("a", itl=NONE), server("b", itl=NONE)], ["slo.itl"], id="never told"),
        pytest.param({"itl": "50ms"}, [server("a", itl=NONE), server("b")], [], id="one tells it"),
        pytest.param({"itl": "50ms"}, [server("a", itl=Stale(0.02, 90.0))], [], id="an old one"),
        pytest.param(
            {"itl": "50ms"},
            [instance("a", rate=NONE, latency=NONE, extra={Signal.ITL: NONE})],
            ["slo.itl"],
            id="nothing at all",
        ),
        pytest.param({"itl": "50ms"}, [instance("a", rate=0.0, extra={Signal.ITL: NONE})], [], id="no requests"),
        pytest.param({"errors": "1%"}, [instance("a", errors=None)], ["slo.errors"], id="errors, and no query"),
        pytest.param({"latency": "1s"}, [instance("a", latency=NONE)], ["slo.latency"], id="response time"),
        pytest.param({}, [instance("a", errors=None)], [], id="what is not promised"),
    ],
)
def test_unmeasurable_slo_causes_a_hold_and_lowers_nothing(slo, fleet, held):
    made = policy(signals={"preset": "vllm"}, slo=slo)
    plan, _ = decide(made, snapshot(fleet), NOTHING)
    assert [hold.field for hold in plan.holds] == held
    missing = view(fleet, made).level.missing
    assert any("cannot be measured" in text for text in missing) == (held not in ([], ["slo.errors"]))


@pytest.mark.parametrize(
    ("times", "ejected"),
    [({"itl": 0.125}, True), ({"itl": 0.045}, False), ({"ttft": 5.0}, False)],
    ids=["slow", "kept", "long prompts"],
)
def test_instance_with_itl_far_above_the_slo_is_ejected(times, ejected):
    fleet = [*(server(name) for name in "abcd"), server("e", **times)]
    memory = NOTHING
    for tick in range(12):
        plan, memory = decide(rules(ttft="2s", itl="50ms"), snapshot(fleet, 1000.0 + 15.0 * tick), memory)
    assert (weights(plan)["e"] == 0.0) == ejected
    assert ejected == any("its token latency is 2.5 x the SLO" in str(row.why) for row in plan.publish.endpoints)
    assert ejected == any("p95 ITL is 0.125 s" in str(row.why) for row in plan.publish.endpoints)
