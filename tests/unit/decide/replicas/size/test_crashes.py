"""Servers that crash under load are an overload, within a bound for crashes that have another cause."""

from dataclasses import replace

import pytest
from support.decide.rule_world import START, Controller, fleet, raised_minimum, reasons, server

from trimtab_common.kubernetes.pods import parse_pod
from trimtab_common.signals import Signal
from trimtab_controller.model.reason import Code


class Crashing(Controller):
    """A controller that has watched a healthy fleet, whose pods a test then changes."""

    def __init__(self, size=4, **fields):
        super().__init__()
        self.servers = fleet(size=size, created_at=START - 3600.0, **fields)
        self.wait(2)

    def wait(self, minutes):
        return self.show(self.servers, minutes)

    def change(self, numbers, **fields):
        for number in numbers:
            self.servers[number] = replace(self.servers[number], **fields)
        return self.tick(self.servers)

    def restart(self, *ticks, **readings):
        """Restart the pods with these numbers, one group in each tick."""
        for numbers in ticks:
            for number in numbers:
                self.servers[number] = replace(self.servers[number], restarts=self.servers[number].restarts + 1)
            self.tick(self.servers, **readings)
        return self.plans[-1]

    def grow(self, size):
        """Add pods that share the same total load."""
        rps = 100.0 * 4 / size
        old = [server(pod.name, rps, created_at=pod.created_at, restarts=pod.restarts) for pod in self.servers]
        self.servers = old + fleet(rps, size=size, created_at=self.at)[len(old) :]
        return self.tick(self.servers)


def replicas_for_crashes(plan):
    reason = reasons(plan).get(Code.ServersCrash)
    return reason and reason.values["replicas"]


@pytest.mark.parametrize(
    ("size", "ticks", "replicas"),
    [
        pytest.param(4, [[0], [1]], 8, id="two pods, one after the other"),
        pytest.param(4, [[0]], None, id="a single crash"),
        pytest.param(4, [[0], [0], [0]], None, id="one faulty pod"),
        pytest.param(4, [[0, 1, 2], []], None, id="one lost node"),
        pytest.param(16, [[0, 1, 2, 3], [9]], None, id="a lost node and an unrelated restart"),
        pytest.param(4, [[0, 1, 2, 3], [0, 1, 2, 3]], None, id="two outages of the whole fleet"),
        pytest.param(1, [[0], [0]], 2, id="the only pod, twice"),
        pytest.param(20, [[0], [1], [2], [3]], None, id="the usual failures of a large fleet"),
        pytest.param(20, [[0], [1], [2], [3], [4]], 40, id="a quarter of a large fleet"),
    ],
)
def test_crashes_that_spread_through_the_fleet_double_it(size, ticks, replicas):
    plan = Crashing(size).restart(*ticks)
    assert replicas_for_crashes(plan) == replicas
    assert plan.capacity.is_measured == (replicas is not None)
    if replicas is not None:
        assert (raised_minimum(plan), plan.desired_replicas) == (replicas, replicas)


def test_the_reason_names_the_pod_that_crashed_last():
    plan = Crashing().restart([0], [1], [2])
    assert "kubectl describe pod m-2 -n models" in str(reasons(plan)[Code.ServersCrash])


@pytest.mark.parametrize(
    ("fields", "is_crash"),
    [
        pytest.param({"restarts": 1}, True, id="restarted between two ticks"),
        pytest.param({"ready": False}, True, id="lost its readiness"),
        pytest.param({"ready": None}, False, id="readiness unknown"),
        pytest.param({"ready": False, "terminating": True}, False, id="terminating"),
        pytest.param({"ready": False, "signals": server("", extra={Signal.AWAKE: 0.0}).signals}, False, id="asleep"),
        pytest.param({"ready": False, "uid": "new"}, False, id="replaced by a pod of the same name"),
    ],
)
def test_only_a_serving_pod_that_stops_unasked_has_crashed(fields, is_crash):
    controller = Crashing()
    controller.change([0], **fields)
    controller.wait(1)
    plan = controller.change([1], **fields | ({"uid": "newer"} if "uid" in fields else {}))
    assert (replicas_for_crashes(plan) is not None) == is_crash


def test_pods_that_crash_before_they_have_ever_served_are_no_overload():
    controller = Crashing()
    controller.servers += [server(name, ready=False) for name in ("new-0", "new-1")]
    controller.wait(1)
    assert replicas_for_crashes(controller.restart([4], [5])) is None


def test_instances_that_are_no_pods_do_not_crash():
    assert replicas_for_crashes(Crashing(size=1, uid=None).restart([0], [0])) is None


def test_restarts_from_before_the_first_tick_do_not_count():
    assert replicas_for_crashes(Crashing(restarts=7).restart([0], [])) is None


@pytest.mark.parametrize(
    ("in_flight", "is_overload"), [pytest.param(0.0, False, id="idle"), pytest.param(5.0, True, id="nothing finishes")]
)
def test_crashes_of_an_idle_fleet_are_no_overload(in_flight, is_overload):
    controller = Crashing()
    controller.change(range(4), signals=server("", 0.0, extra={Signal.IN_FLIGHT: in_flight}).signals)
    assert (replicas_for_crashes(controller.restart([0], [1])) is not None) == is_overload


def test_servers_without_an_in_flight_gauge_are_not_idle():
    assert replicas_for_crashes(Crashing(extra={Signal.IN_FLIGHT: None}).restart([0], [1])) == 8


def test_crashes_are_no_overload_before_any_load_was_measured():
    assert replicas_for_crashes(Crashing(rps=0.0, queued=1.0).restart([0], [1])) is None


def test_an_incomplete_list_of_pods_does_not_hide_a_crash():
    controller = Crashing()
    controller.restart([0])
    controller.tick([], instances_complete=False)
    assert replicas_for_crashes(controller.restart([1])) == 8


@pytest.mark.parametrize(("minutes", "replicas"), [(14, 8), (16, None)], ids=["14 minutes", "16 minutes"])
def test_crashes_count_together_for_a_quarter_of_an_hour(minutes, replicas):
    controller = Crashing()
    controller.restart([0])
    controller.wait(minutes)
    assert replicas_for_crashes(controller.restart([1])) == replicas


@pytest.mark.parametrize(("minutes", "replicas"), [(14, 8), (16, None)], ids=["14 minutes", "16 minutes"])
def test_the_floor_ends_a_quarter_of_an_hour_after_the_last_crash(minutes, replicas):
    controller = Crashing()
    controller.restart([0], [1])
    assert replicas_for_crashes(controller.wait(minutes)) == replicas


def test_pods_that_turn_unready_within_45_seconds_have_failed_together():
    controller = Crashing()
    assert [replicas_for_crashes(controller.change([number], ready=False)) for number in range(3)] == [None] * 3


@pytest.mark.parametrize(("seconds", "lost"), [(1.0, None), (3.0, 2)], ids=["within the SLO", "too slow"])
def test_lost_pods_are_replaced_only_while_the_others_are_behind(seconds, lost):
    controller = Crashing(seconds=seconds)
    reason = reasons(controller.change([0, 1], ready=False)).get(Code.ReplacingLost)
    assert (reason and reason.values["lost"]) == lost


def test_a_collapsed_fleet_is_doubled_twice():
    controller = Crashing()
    controller.change([0], ready=False)
    controller.wait(1)
    assert replicas_for_crashes(controller.change([1], ready=False)) == 8
    assert replicas_for_crashes(controller.change([2], ready=False)) == 16


def test_crashes_lower_the_capacity_so_that_replicas_stay_afterwards():
    assert Crashing().restart([0], [1]).capacity.rps == pytest.approx(60.0, rel=0.06)


def test_the_capacity_recovers_when_replicas_serve_more_without_crashing():
    controller = Crashing()
    controller.restart([0], [1])
    assert controller.show(fleet(200.0), 4).capacity.rps > 150.0


def test_a_crash_does_not_raise_a_capacity_that_a_queue_has_shown_to_be_lower():
    controller = Crashing()
    controller.restart([0], [1])
    controller.servers = fleet(30.0, 8.0, queued=50.0)
    controller.wait(4)
    assert controller.restart([2]).capacity.rps == pytest.approx(27.0)


def test_crashes_at_a_low_load_cost_a_bounded_share_of_the_capacity():
    controller = Crashing()
    controller.servers = fleet(10.0)
    before = controller.wait(5).capacity.rps
    assert controller.restart([0], [1]).capacity.rps == pytest.approx(0.36 * before)


def test_further_crashes_neither_double_the_fleet_nor_lower_the_capacity_again():
    controller = Crashing()
    first = controller.restart([0], [1])
    controller.grow(8)
    controller.wait(5)
    plan = controller.restart([2], [3], [4])
    assert plan.desired_replicas == 8
    assert plan.capacity.rps == pytest.approx(first.capacity.rps)


def test_crashes_three_hours_later_get_a_new_bound():
    controller = Crashing()
    controller.restart([0], [1])
    controller.grow(8)
    controller.tick(controller.servers, seconds=3 * 3600.0)
    assert replicas_for_crashes(controller.restart([2], [3])) == 16


@pytest.mark.parametrize(
    ("size", "minutes", "ticks", "is_reported"),
    [
        pytest.param(8, 2, [[2]], True, id="after the added replicas have started"),
        pytest.param(8, 0.25, [[2]], False, id="while they start"),
        pytest.param(6, 2, [[2]], False, id="before all were added"),
        pytest.param(8, 2, [[]], False, id="no further crash"),
    ],
)
def test_crashes_that_continue_at_the_bound_are_reported(size, minutes, ticks, is_reported):
    controller = Crashing()
    controller.restart([0], [1])
    controller.grow(size)
    controller.wait(minutes)
    reason = reasons(controller.restart(*ticks)).get(Code.CrashesContinue)
    assert (reason and dict(reason.values)) == (
        {"replicas": 8, "pod": "m-2", "namespace": "models"} if is_reported else None
    )


@pytest.mark.parametrize(
    ("status", "restarts"),
    [
        pytest.param({}, 0, id="no status"),
        pytest.param({"containerStatuses": [{"restartCount": 2}, {"restartCount": 3}]}, 5, id="two containers"),
        pytest.param(
            {"containerStatuses": [{"restartCount": 1}], "initContainerStatuses": [{"restartCount": 2}]},
            3,
            id="a sidecar",
        ),
    ],
)
def test_a_pods_restarts_are_those_of_all_its_containers(status, restarts):
    assert parse_pod({"metadata": {"name": "m-0"}, "status": status}).restarts == restarts
