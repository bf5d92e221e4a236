"""The demand floor: arrival rate plus backlog, divided by the capacity of one replica."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.decide.decide_world import (
    change,
    hold,
    hpa,
    instance,
    measured_capacity,
    policy,
    queue,
    remember,
    scale,
    snapshot,
    view,
)
from support.decide.tables import with_load

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.hold.stabilization import hold_demand
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import count_arrivals, record_work
from trimtab_controller.decide.replicas.methods.capacity.sizing import estimate_demand
from trimtab_controller.model.replicas_state import RecentDemandState, ReplicasState
from trimtab_controller.model.sample import Stale
from trimtab_controller.model.snapshot import Unknown
from trimtab_controller.model.state import PolicyState

FLEET = [instance(n, rate=10.0, cpu=0.5) for n in "abcd"]
TICK = 15.0
MEASURED = remember(capacity=measured_capacity(14.0))


def fleet(rate, *, size=4, **fields):
    """So many replicas of 20/s each, under so many requests/s in all."""
    return [instance(f"{n}", rate=rate / size, cpu=min(rate / size / 20.0, 1.0), **fields) for n in range(size)]


def run(ticks, *, before=None, start=1000.0, answers=16.0):
    """What is asked for tick by tick, from (instances, fields of the snapshot)."""
    found, came, needed = [], *(before or (None, RecentDemandState()))
    for number, (instances, fields) in enumerate(ticks):
        seen = view(instances, at=start + TICK * number, **fields)
        came = record_work(count_arrivals(*with_load(seen), came), 1.0)
        capacity = answers and measured_capacity(answers, seen.now)
        state = ReplicasState(arrivals=came, recent_demand=needed, capacity=capacity)
        found.append(hold_demand(seen, state, estimate_demand(*with_load(seen), state, 180.0), 180.0))
        needed = found[-1].state
    return found, (came, needed)


def floors(rates):
    return [asked.floor.replicas for asked in run([(fleet(rate, size=30), {}) for rate in rates])[0]]


@pytest.mark.parametrize(
    ("instances", "fields", "expected"),
    [
        pytest.param(FLEET, {}, 3, id="40/s over 16/s each"),
        pytest.param(FLEET, {"queue": queue(7500)}, 5, id="7,500 waiting are 25/s more for five minutes"),
        pytest.param(
            fleet(40.0, latency=0.5, extra={Signal.IN_FLIGHT: 3750.0}),
            {},
            3,
            id="requests in the servers count as arrivals only",
        ),
    ],
)
def test_demand_floor_is_load_divided_by_replica_capacity(instances, fields, expected):
    (found,), _ = run([(instances, fields)])
    assert (found.floor.replicas, found.missing) == (expected, "")


@pytest.mark.parametrize(("in_flight", "expected"), [(10.0, 2), (0.2, 1)])
def test_demand_floor_never_exceeds_two_replicas_per_request_in_flight(in_flight, expected):
    quiet = fleet(1.3, size=2, extra={Signal.IN_FLIGHT: in_flight})
    (found,), _ = run([(quiet, {})], answers=0.7)
    assert found.floor.replicas == expected


def test_demand_floor_leads_a_rising_load():
    rising = floors([40.0 + 0.1 * TICK * n for n in range(50)])
    assert rising[-1] >= (40.0 + 0.1 * (TICK * 49 + 180.0)) / 16.0, "the load after a startup time"


def test_request_queue_backlog_counts_fully_towards_demand():
    found, _ = run([(fleet(40.0), {})] * 40 + [(fleet(40.0), {"queue": queue(30000)})])
    assert found[-1].floor.replicas == 9, "(40 + 30,000 / 300) / 16"


@pytest.mark.slow
def test_demand_of_a_burst_is_stabilized_for_some_minutes():
    found, _ = run([(fleet(rate, size=30), {}) for rate in [40.0] * 240 + [400.0] * 12 + [40.0] * 60])
    assert found[251].floor.replicas >= 25
    assert [
        (asked.floor.replicas <= 5, asked.state.stabilized_replicas >= 25) for asked in (found[262], found[-1])
    ] == [
        (True, True),
        (True, False),
    ]


def test_stabilized_demand_follows_updated_replica_capacity():
    """Far too many replicas are there at first, so each of them shows little."""
    busy = fleet(40.0, size=10, latency=0.4)
    before, known = run([(busy, {})] * 10, answers=4.0)
    (after,), _ = run([(busy, {})], before=known, start=1150.0, answers=16.0)
    assert (before[-1].state.stabilized_replicas, after.state.stabilized_replicas) == (10, 3)


def test_rates_recovering_after_a_gap_are_not_a_trend():
    """Prometheus restarts: for a minute, its rates cover only a part of their window."""
    gap = [(FLEET, {"metrics_problem": "down"})] * 24
    found, _ = run([(fleet(40.0), {})] * 240 + gap + [(fleet(rate), {}) for rate in (20.0, 27.0, 34.0, *[40.0] * 60)])
    assert max(asked.floor.replicas for asked in found[264:]) <= found[239].floor.replicas


def test_demand_floor_drops_to_zero_without_traffic():
    assert floors([40.0] * 40 + [0.0] * 60)[-1] == 0


@pytest.mark.parametrize(
    ("instances", "fields", "missing"),
    [
        pytest.param(FLEET, {"metrics_problem": "down"}, "Prometheus: down", id="metrics"),
        pytest.param(FLEET, {"instances_complete": False}, "not every instance is known", id="instances"),
        pytest.param(FLEET, {"queue": Unknown("refused")}, "queue: refused", id="queue"),
        pytest.param(
            [*FLEET[:3], instance("d", rate=Stale(10.0, 99.0))], {}, "no fresh request rate from d", id="one is dark"
        ),
        pytest.param([], {}, "no serving instance is known", id="none"),
    ],
)
def test_incomplete_data_keeps_the_stabilized_demand_and_is_reported(instances, fields, missing):
    found, _ = run([(FLEET, {})] * 10 + [(instances, fields)] * 40)
    assert (found[-1].state.stabilized_replicas, found[-1].missing) == (found[9].state.stabilized_replicas, missing)


def test_fleet_within_slo_keeps_its_size_while_capacity_is_unknown():
    (found,), _ = run([([instance(name, cpu=None) for name in "abcd"], {})], answers=None)
    assert (found.floor.replicas, found.missing) == (len(FLEET), "")


def test_fleet_over_slo_has_no_demand_floor_while_capacity_is_unknown():
    (found,), _ = run([([instance(name, cpu=None, latency=1.0) for name in "abcd"], {})], answers=None)
    assert (found.floor, found.missing) == (None, "what one replica answers within the SLO")


def test_idle_service_needs_no_replicas_even_with_unknown_capacity():
    idle = [instance(n, rate=0.0, cpu=0.01) for n in "abcd"]
    assert run([(idle, {})] * 2, answers=None)[0][-1].floor.replicas == 0


@pytest.mark.slow
@given(st.lists(st.floats(0.0, 1e15), min_size=1, max_size=60))
def test_stabilized_demand_lies_between_current_need_and_recent_peak(rates):
    highest = []
    for found in run([(fleet(rate), {}) for rate in rates])[0]:
        highest.append(found.floor.replicas)
        assert found.min_replicas_for_load <= found.state.stabilized_replicas <= max(highest)


def rules():
    return policy(
        scaling={
            "scaleTargetRef": {"name": "m"},
            "minReplicas": {"from": 2, "to": 12},
            "maxReplicas": {"from": 20, "to": 40},
            "demand": {},
        }
    )


def tick(memory, instances, at, low, **fields):
    known = {"scale": scale(4), "hpa": hpa(low, 20), **fields}
    return decide(rules(), snapshot(instances, at=at, **known), memory)


def test_demand_raises_min_replicas_in_steps_despite_pending_pods():
    plan, _ = tick(MEASURED, fleet(78.0), 1000.0, 2, scale=scale(12))
    assert plan.hpa.after.min_replicas == 6
    assert "arriving" in change(plan, "minReplicas").reason
    assert "needed" in change(plan, "minReplicas").reason


def test_finished_burst_stops_raising_min_replicas():
    memory, lows = MEASURED, [2]
    for number, rate in enumerate([30.0] * 40 + [200.0] * 2 + [30.0] * 18):
        plan, memory = tick(memory, fleet(rate, size=16), 1000.0 + TICK * number, lows[-1])
        lows.append(lows[-1] if plan.hpa is None else plan.hpa.after.min_replicas)
    assert lows[40] < lows[46] == lows[-1] < 12


def test_demand_above_the_policy_ceiling_is_reported_as_a_hold():
    plan, _ = tick(PolicyState(), fleet(400.0, size=20), 1000.0, 12)
    assert plan.hpa is None
    assert hold(plan, "minReplicas").reason.startswith("already at 12, the policy's maximum; ")


@pytest.mark.slow
def test_min_replicas_follows_the_floor_down_to_one_replica():
    memory, low = MEASURED, 8
    for number in range(300):
        plan, memory = tick(memory, fleet(34.0), 1000.0 + TICK * number, low)
        low = low if plan.hpa is None else plan.hpa.after.min_replicas
    assert low == 3
    assert hold(plan, "minReplicas") is None


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        pytest.param({"queue": queue(depth=3)}, 2, id="requests wait"),
        pytest.param({"queue": queue()}, 0, id="nobody waits"),
        pytest.param({}, None, id="no queue tells it"),
        pytest.param({"queue": Unknown("no answer")}, None, id="the queue does not answer"),
    ],
)
def test_waiting_requests_raise_desired_replicas_for_keda_from_zero(fields, expected):
    plan, _ = decide(rules(), snapshot([], hpa=hpa(2, 20), scale=scale(0), ready_pods=0, **fields), PolicyState())
    assert plan.desired_replicas == expected


def kept(rates, size):
    return [asked.state.stabilized_replicas for asked in run([(fleet(rate, size=size), {}) for rate in rates])[0]]


def test_a_load_that_hovers_at_a_threshold_does_not_remove_and_restart_a_replica():
    assert set(kept(([65.0] * 60 + [62.0] * 60) * 3, size=5)) == {5}


def test_a_replica_that_was_just_started_serves_for_five_minutes_even_if_the_capacity_was_underestimated():
    busy = fleet(40.0, latency=0.4)
    _, known = run([(busy, {})], answers=8.0)
    found, _ = run([(busy, {})] * 40, before=known, start=1000.0 + TICK)
    assert [asked.state.stabilized_replicas for asked in found] == [5] * 31 + [3] * 9


@pytest.mark.parametrize(("created_at", "replicas"), [(900.0, 4), (100.0, 1)], ids=["progressing", "stalled"])
def test_no_replica_is_removed_during_a_rollout(created_at, replicas):
    pods = [*fleet(10.0, size=3, revision="old"), instance("new", rate=0.0, revision="new", created_at=created_at)]
    (found,), _ = run([(pods, {})], before=(None, RecentDemandState(stabilized_replicas=4)))
    assert found.state.stabilized_replicas == replicas
