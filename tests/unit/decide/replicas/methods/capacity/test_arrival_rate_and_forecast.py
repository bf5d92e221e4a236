"""Arrival rate measurement across replica churn and counter resets, and the forecast built on it."""

import pytest
from support.decide.decide_world import instance, policy, view
from support.decide.tables import with_load

from trimtab_common.signals import Signal
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import arrival_rps, count_arrivals
from trimtab_controller.decide.replicas.methods.capacity.forecast import expected_rise
from trimtab_controller.model.capacity_state import ArrivalsState
from trimtab_controller.model.sample import Absent

TICK = 15.0


def server(name, arrived, *, ready_at=0.0, rate=10.0):
    return instance(name, rate=rate, ready_at=ready_at, extra={Signal.ARRIVED: arrived})


def counted(ticks, before=None, start=1000.0, apart=TICK, rules=None):
    """The state after these fleets, a tick apart."""
    for number, fleet in enumerate(ticks):
        before = count_arrivals(*with_load(view(fleet, rules, at=start + apart * number)), before)
    return before


@pytest.mark.parametrize(
    ("last", "came"),
    [
        pytest.param([("a", 1150.0), ("b", 2150.0)], 300.0, id="two that stay"),
        pytest.param([("a", 1150.0)], 150.0, id="one is gone: what came to it before still counts"),
        pytest.param([("a", 1150.0), ("b", 30.0)], 180.0, id="one begins anew: all that it has counted is new"),
        pytest.param([("a", 1148.0), ("b", 1998.0)], 146.0, id="two users hang up"),
        pytest.param([("a", 1150.0), ("b", Absent("no answer"))], 150.0, id="one is dark"),
    ],
)
def test_arrivals_are_counted_from_counter_increases_between_ticks(last, came):
    state = counted([[server("a", 1000.0), server("b", 2000.0)], [server(*one) for one in last]])
    assert state.total == came


@pytest.mark.parametrize("ready_at", [pytest.param(1020.0, id="new"), pytest.param(10.0, id="old, and seen late")])
def test_requests_served_before_a_replica_is_first_seen_are_not_a_burst(ready_at):
    """The others' counters are as old as their last scrape: what they lack is as much."""
    ticks = [
        [server("a", 1000.0)],
        *[[server("a", 1000.0), server("b", had, ready_at=ready_at)] for had in (500.0, 650.0)],
    ]
    assert [counted(ticks[:n]).total for n in (2, 3)] == [0.0, 150.0]


def test_arrivals_during_a_scrape_gap_are_counted_afterwards():
    dark = [server("a", Absent("down"))]
    state = counted([[server("a", 1000.0)], *[dark] * 8, [server("a", 1900.0)]])
    assert state.total == 900.0


def test_scrape_gap_on_one_replica_causes_no_burst():
    both = [
        [server("a", 150.0 * n), server("b", 150.0 * n if n not in range(5, 25) else Absent("down"))] for n in range(30)
    ]
    rates = [arrival_rps(counted(both[:n])) for n in range(1, 31)]
    assert max(rates[1:]) <= 20.0 + 1e-9


def test_without_a_counter_arrivals_are_completions_plus_backlog_growth():
    """What waits, as slowly as the rate, which is a mean: a backlog that goes is neither a fall nor a rise."""
    fleets = [[instance("a", rate=10.0, extra={Signal.QUEUE: inside})] for inside in (20.0, *[50.0] * 40)]
    assert counted(fleets).total == pytest.approx(10.0 * TICK * 40 + 30.0, abs=0.1)
    assert counted(fleets[:2]).total == pytest.approx(10.0 * TICK + 30.0 / 4)


def test_arrival_rate_includes_queue_growth_on_saturated_servers():
    """They finish 10/s, and what waits inside grows by 5/s."""
    state = counted([[server("a", 15.0 * TICK * n)] for n in range(20)])
    assert arrival_rps(state) == pytest.approx(15.0)


def test_first_tick_uses_the_completion_rate_as_the_arrival_rate():
    assert arrival_rps(counted([[server("a", 1e6), server("b", 2e6)]])) == 20.0


def test_rare_requests_are_averaged_over_more_than_a_minute():
    """Twelve requests arrive at once, every two minutes."""
    ticks = [[server("a", 12.0 * (n // 8), rate=0.1)] for n in range(90)]
    assert [arrival_rps(counted(ticks[:n])) for n in (82, 87)] == pytest.approx([0.1, 0.1], rel=0.1)


@pytest.mark.parametrize("apart", [15.0, 60.0, 120.0, 300.0])
def test_the_arrival_rate_does_not_depend_on_the_tick_interval(apart):
    ticks = [[server("a", 10.0 * apart * n)] for n in range(20)]
    assert arrival_rps(counted(ticks, apart=apart, rules=policy(interval=f"{apart}s"))) == pytest.approx(10.0)


@pytest.mark.parametrize(
    ("minutes", "rise"),
    [
        pytest.param([20.0] * 30, 0.0, id="steady"),
        pytest.param(range(50, 20, -1), 0.0, id="falling"),
        pytest.param(range(20, 50), 5.0, id="a ramp, over three minutes of startup and two of lag"),
        pytest.param(range(20, 25), 0.0, id="too short to tell"),
        pytest.param([20.0] * 26 + [40.0] + [60.0] * 3, 0.0, id="a step"),
        pytest.param([20.0, 30.0] * 15, 0.0, id="noise"),
    ],
)
def test_only_a_lasting_rise_is_extrapolated(minutes, rise):
    history = tuple((60.0 * minute, work) for minute, work in enumerate(minutes))
    assert expected_rise(ArrivalsState(history[-1][0], rate_history=history), 180.0) == pytest.approx(rise)
