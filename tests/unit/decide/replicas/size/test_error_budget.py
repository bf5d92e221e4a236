"""The scale-down window and the headroom follow from the service's own arrivals and its SLO."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.decide.decide_world import hpa, instance, measured_capacity, policy, remember, scale, snapshot

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.methods.capacity.reserve import MAX_HEADROOM, update_reserve
from trimtab_controller.model.capacity_state import ArrivalsState, Reserve

QUIET, PEAK = 10.0, 30.0


def pulses(period, count, length=4):
    return ([QUIET] * (period - length) + [PEAK] * length) * count


def reserve_for(rates, quantile=0.95, warm_up_seconds=180.0):
    history = tuple((60.0 * minute, rate) for minute, rate in enumerate(rates, 1))
    return update_reserve(Reserve(), ArrivalsState(60.0 * len(rates), rate_history=history), warm_up_seconds, quantile)


@pytest.mark.parametrize(
    ("rates", "minutes", "headroom"),
    [
        pytest.param([], 8, 1.0, id="no history"),
        pytest.param([0.0] * 180, 8, 1.0, id="no traffic"),
        pytest.param([QUIET] * 180, 8, 1.0, id="flat"),
        pytest.param([QUIET * 1.01**minute for minute in range(180)], 8, 1.0, id="a slow ramp"),
        pytest.param([QUIET * 1.08**minute for minute in range(60)], 8, 1.08**4 / 1.25, id="a fast ramp"),
        pytest.param(pulses(90, 1) + [QUIET] * 20, 8, 1.0, id="one surge"),
        pytest.param(pulses(80, 2), 8, 1.0, id="surges too far apart to keep replicas for"),
        pytest.param(pulses(12, 10), 18, 1.0, id="a pulse every 12 minutes"),
        pytest.param(pulses(30, 2), 52.5, 1.0, id="a second pulse"),
        pytest.param(pulses(60, 3), 70, 1.0, id="an hourly job"),
    ],
)
def test_the_cheapest_reserve_that_would_have_kept_the_slo_is_chosen(rates, minutes, headroom):
    reserve = reserve_for(rates)
    assert (reserve.window_seconds / 60.0, reserve.headroom) == pytest.approx((minutes, headroom))


@pytest.mark.parametrize(("quantile", "minutes"), [(0.5, 8), (0.95, 52.5)])
def test_a_looser_slo_keeps_fewer_replicas(quantile, minutes):
    assert reserve_for([QUIET] * 60 + pulses(30, 4), quantile).window_seconds == 60.0 * minutes


def test_a_replica_that_starts_quickly_needs_less_reserve():
    sawtooth = [QUIET + minute % 30 for minute in range(180)]
    assert reserve_for(sawtooth, warm_up_seconds=30.0) == Reserve(at=60.0 * 180)
    assert reserve_for(sawtooth, warm_up_seconds=600.0).window_seconds > 480.0


@given(st.lists(st.just(0.0) | st.floats(1e-3, 1e6), max_size=200), st.floats(0.5, 0.999), st.floats(0.0, 20_000.0))
def test_the_reserve_is_bounded_and_does_not_depend_on_the_unit(rates, quantile, warm_up_seconds):
    reserve = reserve_for(rates, quantile, warm_up_seconds)
    assert 480.0 <= reserve.window_seconds <= 4200.0
    assert 1.0 <= reserve.headroom <= MAX_HEADROOM
    assert 1.0 <= reserve.burst_factor < float("inf")
    assert reserve == reserve_for([4.0 * rate for rate in rates], quantile, warm_up_seconds)


def plans_for(rates):
    """Run the controller once a minute on replicas that each serve 5 requests/s at their target."""
    scaling = {"scaleTargetRef": {"name": "m"}, "minReplicas": 1, "maxReplicas": 20, "demand": {}}
    rules = policy(interval="60s", scaling=scaling | {"steps": {"replicas": 20, "lowerEvery": "1m"}})
    memory, replicas, arrived, plans = remember(capacity=measured_capacity(5.0)), 2, 0.0, []
    for minute, rate in enumerate(rates):
        arrived += 60.0 * rate
        signals = {Signal.ARRIVED: arrived / 10, Signal.IN_FLIGHT: rate}
        servers = [instance(f"s{n}", rate=rate / 10, cpu=None, extra=signals) for n in range(10)]
        world = snapshot(servers, at=10_000.0 + 60.0 * minute, hpa=hpa(replicas, 20), scale=scale(replicas))
        plan, memory = decide(rules, world, memory)
        replicas = replicas if plan.hpa is None else plan.hpa.after.min_replicas
        plans.append((replicas, plan))
    return plans


@pytest.mark.slow
def test_recurring_peaks_keep_their_replicas_until_the_traffic_calms_down():
    rates = pulses(20, 4) + [QUIET] * 200 + pulses(20, 1) + [QUIET] * 15
    plans = plans_for([(0.85 if rate == PEAK else 0.8) * rate for rate in rates])  # room for the scale-down margin
    minimums = [replicas for replicas, _ in plans]
    assert minimums[30] == 2, "one pulse is no pattern"
    assert min(minimums[40:80]) >= 6
    replicas, plan = plans[70]
    assert plan.desired_replicas == replicas == 6
    evidence = "keeping 6 replicas: peaks of 25.5/s recur within 30 min, and a replica takes 180 s to start"
    assert any(evidence in str(hold.reason) for hold in plan.holds)
    assert minimums[80 + 35] == 2
    assert minimums[-1] == 2, "the pattern is forgotten after three hours"
