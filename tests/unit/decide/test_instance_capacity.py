"""Per-instance capacity estimates, from which routing weights are derived."""

from dataclasses import replace

import pytest
from decide_world import (
    NOTHING,
    change,
    demand_policy,
    hpa,
    instance,
    policy,
    published,
    remember,
    row,
    scale,
    snapshot,
    weights,
)
from hypothesis import given
from hypothesis import strategies as st

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Absent, Invalid, Stale
from trimtab_controller.model.state import InstanceState

ROUTED = policy(routing={"floor": "1%"})


def why(instances, memory=NOTHING, policy=ROUTED):
    plan, _ = decide(policy, snapshot(instances), memory)
    return {e.instance: str(e.why) for e in plan.publish.endpoints}


@pytest.mark.parametrize(
    ("signals", "expected"),
    [
        pytest.param({"rate": 10, "cpu": 0.5}, "speed 20/s", id="rate over cpu"),
        pytest.param({"rate": 10, "cpu": 0.2, "extra": {Signal.UTILISATION: 0.8}}, "speed 12.5/s", id="fullest counts"),
        pytest.param({"rate": 10, "cpu": 0.5, "errors": 0.5}, "speed 5/s; errors 50%", id="errors are a penalty"),
        pytest.param({"rate": 0, "cpu": 0.01}, "speed 20/s, the fleet's median: no data yet", id="idle is unknown"),
        pytest.param({"rate": None, "cpu": 0.5}, "speed 20/s, the fleet's median: no data yet", id="no rate"),
        pytest.param({"rate": Invalid("NaN")}, "speed 20/s, the fleet's median: no data yet", id="no number"),
        pytest.param(
            {"rate": 10, "cpu": 0.0}, "speed 20/s, the fleet's median: no data yet", id="zero utilisation is unknown"
        ),
    ],
)
def test_capacity_is_the_successful_rate_divided_by_utilisation(signals, expected):
    assert why([instance("a", **signals), instance("b")])["a"] == expected


@pytest.mark.parametrize(
    ("rate", "cpu", "expected"),
    [
        pytest.param(0.1, 0.2, 0.5, id="a neighbour takes half of its time"),
        pytest.param(0.1, 1.0, 0.5, id="threads that spin use all CPU"),
        pytest.param(0.1, 0.01, 0.5, id="a GPU does the work"),
        pytest.param(0.1, (0.2, 0.4), 0.5, id="an older CPU, which needs more: it counts once"),
        pytest.param(0.1, (0.4, 0.1), 4.0 * 0.5, id="a larger instance"),
        pytest.param(10.0, 0.2, 1.0, id="requests wait for each other: a longer time says nothing"),
    ],
)
def test_instance_with_twice_the_unloaded_latency_has_half_the_capacity(rate, cpu, expected):
    cpus = cpu if isinstance(cpu, tuple) else (cpu, cpu)
    fleet = [instance(n, rate=rate, cpu=c, latency=t) for n, c, t in zip("ab", cpus, (0.1, 0.2), strict=True)]
    found = weights(decide(policy(routing={"maxShare": 1}), snapshot(fleet), NOTHING)[0])
    assert found["b"] / found["a"] == pytest.approx(expected, rel=0.02)


def test_a_slow_instance_whose_requests_all_fail_has_no_capacity():
    fleet = [instance("a", rate=0.1), instance("b", rate=0.1, latency=0.2, errors=1.0)]
    assert why(fleet)["b"].startswith("speed 0/s")


def test_instances_without_data_get_equal_weights():
    plan, _ = decide(ROUTED, snapshot([instance(n, rate=Absent("none"), cpu=None) for n in "abc"]), NOTHING)
    assert weights(plan) == pytest.approx({"a": 1 / 3, "b": 1 / 3, "c": 1 / 3})


def test_slot_occupancy_substitutes_for_missing_utilisation():
    fleet = [instance(n, cpu=None, extra={Signal.IN_FLIGHT: f}) for n, f in (("a", 2.0), ("b", 4.0))]
    assert why(fleet, policy=policy(routing={}, concurrency={"perInstance": 8})) == {
        "a": "speed 40/s",
        "b": "speed 20/s",
    }


def test_littles_law_estimates_capacity_without_utilisation_or_slots():
    fleet = [instance(n, cpu=None, extra={Signal.IN_FLIGHT: f}) for n, f in (("a", 2.0), ("b", 4.0))]
    plan, _ = decide(ROUTED, snapshot(fleet), NOTHING)
    assert weights(plan) == pytest.approx({"a": 2 / 3, "b": 1 / 3}, rel=0.03)


def test_a_capacity_from_latency_alone_is_not_presented_as_a_limit():
    fleet = [instance(n, cpu=None, extra={Signal.IN_FLIGHT: 2.0}) for n in "ab"]
    assert why(fleet)["a"] == "speed 5/s; per request in flight, not a limit: no utilisation is known"


def test_littles_law_estimates_are_not_mixed_with_measured_capacities():
    mixed = [instance("a", cpu=None, extra={Signal.IN_FLIGHT: 2.0}), instance("b")]
    assert why(mixed)["a"] == "speed 20/s, the fleet's median: no data yet"


@pytest.mark.parametrize(
    ("cpu", "since", "known"),
    [
        pytest.param(Absent("no series"), 1.0, False, id="just begun: the CPU is still to come"),
        pytest.param(Absent("no series"), 179.0, False, id="soon three minutes"),
        pytest.param(Absent("no series"), 180.0, True, id="it does not come"),
        pytest.param(None, 61.0, True, id="none is defined"),
        pytest.param(0.5, 61.0, True, id="there it is"),
    ],
)
@pytest.mark.parametrize("told_by", ["kubernetes", "memory"])
def test_littles_law_is_not_used_while_utilisation_is_still_expected(cpu, since, known, told_by):
    ready_at = 1000.0 - since if told_by == "kubernetes" else None
    remembered = InstanceState(uid="uid-a", endpoint="http://a:8000", routable=True)
    if told_by == "memory":
        remembered = replace(remembered, serving_since=1000.0 - since)
    fleet = [instance("a", cpu=cpu, extra={Signal.IN_FLIGHT: 2.0}, ready_at=ready_at)]
    _, after = decide(ROUTED, snapshot(fleet), remember(instances={"a": remembered}, at=985.0))
    assert (after.instances["a"].capacity is not None) is known


def test_new_pod_gets_an_equal_weight_while_cpu_is_unknown():
    """Each answers 10/s in 5 ms: by requests in flight it would count as much larger than the others by their CPU."""
    _, memory = decide(ROUTED, snapshot([instance(n) for n in "ab"], at=1000.0), NOTHING)
    fleet = [instance(n, cpu=Absent("no series"), latency=0.005, extra={Signal.IN_FLIGHT: 0.05}) for n in "abc"]
    for tick in range(1, 40):
        plan, memory = decide(ROUTED, snapshot(fleet, at=1000.0 + 15.0 * tick), memory)
    assert weights(plan) == pytest.approx(dict.fromkeys("abc", 1 / 3))


def test_demand_floor_of_a_new_fleet_waits_for_utilisation():
    """At 100 req/s with 2 in flight, latency alone would rate a 500 req/s replica at 50, and overscale tenfold."""
    scaled = demand_policy(20, routing={})
    memory, asked = NOTHING, []
    for tick in range(40):
        at = 1000.0 + 15.0 * tick
        cpu = Absent("no series") if tick < 9 else 0.2
        fleet = [
            instance(n, rate=100.0, cpu=cpu, latency=0.02, extra={Signal.IN_FLIGHT: 2.0}, ready_at=995.0) for n in "ab"
        ]
        plan, memory = decide(
            scaled, snapshot(fleet, at=at, hpa=hpa(2, 20), scale=scale(2), published=published()), memory
        )
        asked.append(change(plan, "minReplicas"))
    assert asked == [None] * 40


def test_capacity_is_carried_through_a_gap():
    memory = remember(instances={"a": InstanceState(uid="uid-a", capacity=40.0)})
    assert why([instance("a", rate=Absent("gone")), instance("b")], memory)["a"].startswith("speed 40/s")


def test_recreated_pod_with_the_same_name_does_not_inherit_capacity():
    memory = remember(instances={"a": InstanceState(uid="other", capacity=40.0)}, weights={"a": 0.9, "b": 0.1})
    plan, after = decide(ROUTED, snapshot([instance("a", rate=Absent("new")), instance("b")]), memory)
    assert after.instances["a"].capacity is None
    assert row(plan, "a").weight <= 0.5


def test_capacity_measurements_are_smoothed():
    memory = remember(instances={"a": InstanceState(uid="uid-a", capacity=40.0)})
    _, after = decide(ROUTED, snapshot([instance("a")]), memory)
    assert after.instances["a"].capacity == pytest.approx(34.0)


def test_extreme_measurement_has_a_bounded_effect_on_capacity():
    _, after = decide(ROUTED, snapshot([instance("a", rate=10_000.0), *(instance(n) for n in "bc")]), NOTHING)
    assert after.instances["a"].capacity == pytest.approx(200.0)


def test_new_instance_gets_the_median_capacity_until_its_rate_windows_fill():
    fleet = [instance("a", rate=0.5, cpu=0.4, ready_at=950.0), *(instance(n, ready_at=0.0) for n in "bc")]
    _, after = decide(ROUTED, snapshot(fleet), NOTHING)
    assert after.instances["a"].capacity is None
    assert why(fleet)["a"].startswith("speed 20/s")


def test_partial_prometheus_response_does_not_update_capacity():
    memory = remember(instances={"a": InstanceState(uid="uid-a", capacity=40.0)})
    service = snapshot([instance("a")], metrics_problem="partial")
    assert decide(ROUTED, service, memory)[1].instances["a"].capacity == 40.0


def test_stale_rate_does_not_update_capacity():
    _, after = decide(ROUTED, snapshot([instance("a", rate=Stale(10.0, 90.0))]), NOTHING)
    assert after.instances["a"].capacity is None


@given(
    ends=st.lists(st.tuples(st.floats(0.0, 1e4), st.floats(0.0, 1.0)), min_size=1, max_size=8),
    every=st.floats(1.0, 20.0),
)
def test_weights_do_not_move_while_a_series_is_ending(ends, every):
    rates, window = {"a": 10.0, "b": 20.0, "c": 30.0}, ROUTED.spec.signals.window
    settled = {n: InstanceState(uid=f"uid-{n}", capacity=2 * r) for n, r in rates.items()}
    memory = remember(instances=settled, weights={n: r / 60 for n, r in rates.items()})
    # There is no younger sample of `a`: its age grows with time, and with a window's age its rate is gone.
    for tick, (rate, cpu) in enumerate(ends, start=1):
        age = 0.3 * window + every * tick
        dying = instance("a", rate=rate if age < window else None, cpu=cpu, age=age)
        others = [instance(n, rate=rates[n]) for n in "bc"]
        plan, memory = decide(ROUTED, snapshot([dying, *others], at=1000.0 + every * tick), memory)
        assert weights(plan) == pytest.approx({n: r / 60 for n, r in rates.items()}, rel=1e-6)


@pytest.mark.parametrize(("before", "rate"), [(1e300, 1e-70), (1e-300, 1e9)], ids=["far below", "far above"])
def test_extreme_measurement_is_absorbed_without_an_exception(before, rate):
    memory = remember(instances={n: InstanceState(uid=f"uid-{n}", capacity=before) for n in "ab"})
    plan, after = decide(ROUTED, snapshot([instance(n, rate=rate) for n in "ab"]), memory)
    assert weights(plan) == pytest.approx({"a": 0.5, "b": 0.5})
    assert min(before, rate) <= after.instances["a"].capacity <= max(before, 2 * rate)
