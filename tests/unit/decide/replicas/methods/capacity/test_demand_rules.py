"""What counts as demand and as capacity, one rule at a time."""

import pytest
from support.decide.decide_world import change, hpa, queue
from support.decide.rule_world import MAX_REPLICAS, Controller, fleet, raised_minimum, reasons, web_policy

from trimtab_common.signals import Signal
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import AdmissionCounters, Known

LOW_MINIMUM = hpa(1, MAX_REPLICAS)
"""Makes each plan raise the minimum, and so give the demand as its reason."""


def demand_of(plan):
    return reasons(plan)[Code.Demand].values


@pytest.mark.slow(except_for=["a decline"])
@pytest.mark.parametrize(
    ("rps_by_minute", "rise_rps"),
    [
        # Four replicas gain 40 requests/s each minute, for the startup minute and two minutes of measurement lag.
        pytest.param([100 + 10 * minute for minute in range(13)], 120.0, id="a lasting ramp"),
        pytest.param([100 + 10 * minute for minute in range(7)], 0.0, id="a short ramp"),
        pytest.param([100] * 9 + [120] * 4, 0.0, id="a step"),
        pytest.param([220 - 10 * minute for minute in range(13)], 0.0, id="a decline"),
        pytest.param([100] * 13, 0.0, id="a constant load"),
    ],
)
def test_only_a_lasting_rise_is_extrapolated(rps_by_minute, rise_rps):
    controller = Controller()
    for rps in rps_by_minute:
        plan = controller.show(fleet(rps), 1, hpa=LOW_MINIMUM)
    demand = demand_of(plan)
    assert demand["expected"] - demand["rate"] == pytest.approx(rise_rps, abs=1.0)


def test_a_ramp_adds_replicas_before_they_are_needed():
    controller = Controller()
    for minute in range(13):
        plan = controller.show(fleet(100 + 10 * minute, p95=1.99), 1)
    assert plan.capacity.rps >= 220
    assert raised_minimum(plan) == 5


@pytest.mark.parametrize("place", ["gateways", "servers", "queue"])
def test_waiting_requests_are_demand_to_be_served_within_five_minutes(place):
    controller = Controller(web_policy(routing={}, concurrency={}, admission={}))
    waiting = dict.fromkeys(("gateways", "servers", "queue"), 0) | {place: 120}
    for tick in range(12):
        admitted = 6000 * tick
        counters = AdmissionCounters(0.0, admitted + waiting["gateways"], admitted, waiting=waiting["gateways"])
        readings = {"admission": Known(counters), "queue": queue(waiting["queue"], 400), "hpa": LOW_MINIMUM}
        plan = controller.tick(fleet(queued=waiting["servers"] / 4), **readings)
    demand = demand_of(plan)
    assert demand["waiting"] == 120
    assert demand["expected"] - demand["rate"] == pytest.approx(120 / 300)


def after_the_load_has_fallen(queued, rules=None):
    """Return the plans while eight replicas serve a tenth of their earlier load, and requests wait in one of them."""
    controller = Controller(rules)
    controller.show(fleet(size=8, p95=1.99), 3)
    servers = [*fleet(10.0, size=1, queued=queued), *fleet(10.0, size=8)[1:]]
    controller.show(servers, 12)
    return controller.plans


@pytest.mark.parametrize(
    ("queued", "may_fall"),
    [
        pytest.param(0.0, True, id="no request waits"),
        pytest.param(20.0, True, id="a few wait for the next batch"),
        pytest.param(100.0, False, id="a backlog"),
    ],
)
def test_neither_the_minimum_nor_the_desired_replicas_fall_during_a_backlog(queued, may_fall):
    plans = after_the_load_has_fallen(queued)
    assert (plans[-1].desired_replicas < 8) == may_fall
    assert (change(plans[-1], "minReplicas") is not None) == may_fall


def test_the_desired_replicas_still_rise_during_a_backlog():
    controller = Controller()
    controller.show(fleet(), 2)
    assert controller.show(fleet(100.0, 8.0, queued=50.0), 1).desired_replicas > 4


def test_the_replicas_for_the_recent_peak_are_kept_through_a_backlog():
    plan = after_the_load_has_fallen(100.0)[-1]
    assert reasons(plan)[Code.RecentDemand].values["replicas"] == 8


@pytest.mark.parametrize(("queued", "desired"), [(0.0, 4), (500.0, 12)], ids=["no backlog", "a backlog"])
def test_the_desired_replicas_of_a_schedule_outlast_it_during_a_backlog(queued, desired):
    schedule = {"name": "day", "from": "00:00", "to": "23:00", "timezone": "UTC", "minReplicas": 12}
    controller = Controller(web_policy({"schedules": [schedule]}))
    servers = [*fleet(size=1, p95=1.99, queued=queued), *fleet(p95=1.99)[1:]]
    controller.show(servers)
    controller.rules = web_policy()
    assert controller.tick(servers).desired_replicas == pytest.approx(desired, abs=1)


@pytest.mark.parametrize(("queued", "may_fall"), [(0.0, True), (100.0, False)], ids=["no backlog", "a backlog"])
def test_without_demand_the_minimum_does_not_fall_during_a_backlog_either(queued, may_fall):
    plan = after_the_load_has_fallen(queued, web_policy({"demand": None}))[-1]
    assert (change(plan, "minReplicas") is not None) == may_fall


@pytest.mark.parametrize("signal", [Signal.CPU, Signal.UTILISATION], ids=["CPU", "GPU"])
@pytest.mark.parametrize(
    ("seconds", "minimum"), [pytest.param(1.0, None, id="within the SLO"), pytest.param(8.0, 7, id="over the SLO")]
)
def test_utilisation_changes_neither_the_capacity_nor_a_scale_up(signal, seconds, minimum):
    outcomes = set()
    for utilisation in (None, 0.05, 1.0):
        controller = Controller()
        controller.show(fleet(extra={signal: utilisation}), 2)
        plan = controller.show(fleet(100.0, seconds, extra={signal: utilisation}), 2.25)
        outcomes.add((plan.capacity, plan.desired_replicas))
        assert raised_minimum(plan) == minimum
    assert len(outcomes) == 1


@pytest.mark.parametrize(
    ("servers", "minutes", "is_measured"),
    [
        pytest.param(fleet(cpu=1.0), 5, False, id="busy, but within the SLO"),
        pytest.param(fleet(p95=1.99), 5, False, id="close to the SLO"),
        pytest.param(fleet(100.0, 8.0), 5, False, id="slow, before more replicas were tried"),
        pytest.param(fleet(100.0, 8.0, queued=50.0), 0.75, False, id="a burst"),
        pytest.param(fleet(100.0, 8.0, queued=50.0), 1.5, True, id="a standing queue"),
    ],
)
def test_the_capacity_is_called_measured_only_after_saturation(servers, minutes, is_measured):
    controller = Controller()
    controller.show(fleet(), 2)
    assert controller.show(servers, minutes).capacity.is_measured == is_measured


@pytest.mark.parametrize(
    ("mean", "p95", "latency", "statistic"),
    [
        pytest.param(8.0, 1.0, 8.0, "mean", id="the histogram ends below the target"),
        pytest.param(8.0, 3.0, 8.0, "mean", id="it ends above the target, but below the mean"),
        pytest.param(3.0, 8.0, 8.0, "p95", id="the quantile is higher"),
        pytest.param(1.5, 1.0, 1.0, "p95", id="the mean is within the target"),
    ],
)
def test_a_mean_above_the_target_counts_where_the_quantile_is_clipped(mean, p95, latency, statistic):
    plan = Controller().show(fleet(100.0, mean, p95=p95), 2)
    objective = next(objective for objective in plan.level.objectives if objective.name == "latency")
    assert (plan.level.latency, objective.measured, objective.statistic) == (latency, latency, statistic)
    assert [other.measured for other in plan.level.objectives if other is not objective] == [0.0]
    assert (raised_minimum(plan) is not None) == (latency > 2.0)


def test_no_replica_is_planned_with_less_than_half_a_request_in_flight():
    plan = Controller().show(fleet(100.0, 0.001, size=20), 2, hpa=LOW_MINIMUM)
    assert demand_of(plan)["needed"] == 4
