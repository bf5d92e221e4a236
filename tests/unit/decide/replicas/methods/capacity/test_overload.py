"""Overload reporting to producers when scaling is exhausted, and the default concurrency limit."""

import pytest
from support.decide.decide_world import hpa, instance, policy, published, queue, remember, scale, snapshot, whole_policy

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Absent
from trimtab_controller.model.snapshot import Known, QueueView, Unknown
from trimtab_controller.model.state import PolicyState

AT = 1000.0
WHOLE = whole_policy()
FOUR = [instance(n) for n in "abcd"]
SLOW = [instance(n, latency=0.9) for n in "abcd"]
FULL = {"hpa": hpa(6, 20, current_replicas=20, desired_replicas=20), "scale": scale(20)}
PRESSED = remember(at=AT - 15.0, pressure_since=AT - 15.0)
WITHOUT_SCALING = policy(concurrency={})


def test_ejected_instance_counts_as_no_capacity_when_scaling_down():
    steps = {"replicas": 10, "lowerEvery": "10s"}
    rules = whole_policy(scaling={**WHOLE.spec.scaling.model_dump(exclude_unset=True, by_alias=True), "steps": steps})
    busy = [instance(n, rate=70.0, cpu=0.7) for n in "abcd"]  # 280 requests/s, of which one instance serves 80
    world = {"hpa": hpa(6, 10, current_replicas=6, desired_replicas=6), "scale": scale(6), "queue": queue()}
    steady = remember(at=AT - 15.0, hpa_seen_at=0.0, calm_since=0.0, hpa_min=6, hpa_max=10)
    for weights, least in (({"a": 0.25, "c": 0.25}, 4), ({"a": 0.5, "c": 0.0}, 5)):
        plan, _ = decide(rules, snapshot(busy, at=AT, published=published(20, weights), **world), steady)
        assert plan.hpa.after.min_replicas == least


@pytest.mark.parametrize(
    ("rules", "waiting", "fields", "words"),
    [
        pytest.param(WHOLE, 0, FULL, None, id="no demand"),
        pytest.param(WHOLE, 200, FULL, "already at 20, the policy's maximum", id="everything runs"),
        pytest.param(WHOLE, 200, {"hpa": hpa(5, 20), "scale": scale(8)}, None, id="min may still be raised"),
        pytest.param(
            WHOLE,
            200,
            {"hpa": hpa(6, 20, desired_replicas=6), "scale": scale(6)},
            "already at 6, the policy's maximum",
            id="min can carry no more, and the HPA wants none",
        ),
        pytest.param(
            WHOLE, 200, {"hpa": hpa(6, 20, desired_replicas=9), "scale": scale(6)}, None, id="the HPA wants more"
        ),
        pytest.param(
            WHOLE, 200, {"hpa": hpa(6, 20, desired_replicas=4), "scale": scale(4)}, None, id="it has yet to follow min"
        ),
        pytest.param(WHOLE, 200, {"hpa": Unknown("refused"), "scale": scale(20)}, None, id="not known"),
        pytest.param(WITHOUT_SCALING, 200, {}, "the policy has no scaling section", id="no scaling"),
    ],
)
def test_overload_is_reported_only_when_scaling_is_exhausted(rules, waiting, fields, words):
    plan, _ = decide(rules, snapshot(FOUR, queue=queue(waiting, 20), **fields), PRESSED)
    found = plan.overload
    assert (found is None) == (words is None)
    assert found is None or str(found.reason) == f"200 requests wait while 20 run or are about to; {words}"


@pytest.mark.parametrize(
    ("instances", "waiting", "expected"),
    [
        pytest.param(SLOW, Known(QueueView(200, 20)), 5.0, id="200 wait, 40 finish per second"),
        pytest.param(SLOW, Known(QueueView(10**9, 20)), 600.0, id="no promise beyond ten minutes"),
        pytest.param(
            [instance(n, latency=0.9, cpu=0.9) for n in "abcd"], Unknown("refused"), None, id="queue not known"
        ),
        pytest.param(
            [*SLOW, instance("e", extra={Signal.RATE: Absent("gone")})], queue(200), None, id="a rate is missing"
        ),
        pytest.param([instance(n, rate=0.0) for n in "ab"], queue(200), None, id="nothing finishes"),
    ],
)
def test_retry_after_is_accurate_or_omitted(instances, waiting, expected):
    plan, _ = decide(WHOLE, snapshot(instances, queue=waiting, **FULL), PRESSED)
    assert plan.overload.retry_after_seconds == expected


def test_overload_is_planned_and_published_only_once_demand_has_lasted():
    world = {**FULL, "queue": queue(200, 20), "published": published(20)}
    plan, memory = decide(WHOLE, snapshot(SLOW, at=AT, **world), PolicyState())
    assert plan.overload is None
    plan, memory = decide(WHOLE, snapshot(SLOW, at=AT + 15, **world), memory)
    assert plan.overload == plan.publish.overload
    assert plan.overload.retry_after_seconds == 5.0
    assert "overloaded (" in plan.sentence()
    plan, _ = decide(WHOLE, snapshot(FOUR, at=AT + 30, **{**world, "queue": queue()}), memory)
    assert plan.overload is None


@pytest.mark.parametrize(
    ("rules", "fields", "ready", "expected"),
    [
        pytest.param(WITHOUT_SCALING, {}, 4, 20, id="what the ready ones hold"),
        pytest.param(WHOLE, {"hpa": hpa(2, 10), "scale": scale(4)}, 4, 50, id="and those that the HPA may add"),
        pytest.param(WHOLE, {"hpa": hpa(2, 100), "scale": scale(4)}, 4, 80, id="at most four times the ready ones"),
        pytest.param(WHOLE, {"hpa": hpa(2, 4), "scale": scale(4)}, 4, 20, id="all of them run already"),
        pytest.param(WHOLE, {"hpa": Unknown("refused")}, 4, 20, id="the HPA is not known"),
        pytest.param(WHOLE, {"hpa": hpa(2, 10)}, 0, None, id="none is ready: the one that stands is of when they were"),
        pytest.param(policy(routing={}), {}, 4, None, id="no limit"),
    ],
)
def test_default_limit_is_derived_from_the_policy(rules, fields, ready, expected):
    plan, _ = decide(rules, snapshot(FOUR[:ready], **fields), PolicyState())
    assert plan.publish.default_limit == expected


@pytest.mark.parametrize(
    ("max_replicas", "running", "overloaded"),
    [
        pytest.param(5, 5, True, id="at a maximum below the default of 10"),
        pytest.param(40, 13, False, id="above the default of 10, with room to grow"),
        pytest.param(40, 40, True, id="at a maximum above the default of 10"),
    ],
)
def test_overload_goes_by_the_maximum_of_the_hpa_if_the_policy_names_none(max_replicas, running, overloaded):
    rules = whole_policy(scaling={"scaleTargetRef": {"name": "m"}, "minReplicas": 2})
    fields = {"hpa": hpa(running, max_replicas, desired_replicas=running), "scale": scale(running)}
    plan, _ = decide(rules, snapshot(FOUR, queue=queue(200, 20), **fields), PRESSED)
    assert (plan.overload is not None) == overloaded
