"""Pods have plausible ages on the controller's clock, whatever the clocks of the API server and the nodes say."""

from dataclasses import replace

import pytest

from trimtab_common.kubernetes.pods import Pod
from trimtab_controller.model.gpu_pool import GpuUsage
from trimtab_controller.model.snapshot import Known, Unknown
from trimtab_controller.observe.kubernetes.pod_times import PodTimes
from trimtab_controller.observe.kubernetes.view import KubeView

AT = 1_790_000_000.0
SKEWS = pytest.mark.parametrize("skew", [-400.0, 150.0], ids=["cluster behind", "cluster ahead"])


def pod(name, created_at, ready_at=None, **fields):
    times = {"created_at": created_at, "scheduled_at": created_at, "ready_at": ready_at, "last_ready_at": ready_at}
    return Pod(name, name, None, ready=ready_at is not None, terminating=False, **times | fields)


def view(*pods, **fields):
    return replace(KubeView(pods=Known(pods), selected=True, workload_selector="app=m"), **fields)


def read(times, at, *pods):
    return times.translate("models/m", view(*pods), at).pods.value


@pytest.fixture
def times():
    """A translator that has seen the workload without pods one tick before `AT`."""
    times = PodTimes()
    read(times, AT - 15.0)
    return times


@pytest.mark.parametrize("created_at", [AT - 16.0, AT - 45.0, AT + 30.0], ids=["whole seconds", "late", "slow read"])
def test_a_plausible_timestamp_stays_exactly_as_it_is(times, created_at):
    seen = view(pod("a", created_at))
    assert times.translate("models/m", seen, AT) is seen


@SKEWS
def test_a_new_pod_ages_from_when_it_was_first_seen_and_keeps_its_startup_time(times, skew):
    created_at = AT + skew - 5.0
    for at in (AT, AT + 90.0):
        (starting,) = read(times, at, pod("a", created_at))
        assert (starting.created_at, starting.scheduled_at) == (AT, AT)
    for at in (AT + 105.0, AT + 900.0):
        (ready,) = read(times, at, pod("a", created_at, created_at + 100.0))
        assert (ready.created_at, ready.ready_at, ready.last_ready_at) == (AT, AT + 100.0, AT + 100.0)


@SKEWS
def test_pods_keep_their_order_under_skew(times, skew):
    first, second = read(times, AT, pod("a", AT + skew - 9.0), pod("b", AT + skew - 2.0))
    assert second.created_at - first.created_at == 7.0


@SKEWS
def test_a_node_with_a_wrong_clock_moves_only_its_own_pod(times, skew):
    read(times, AT, pod("a", AT), pod("b", AT))
    wrong, right = read(times, AT + 15.0, pod("a", AT, AT + skew), pod("b", AT, AT + 10.0))
    assert (wrong.ready_at, right.ready_at) == (AT + 15.0, AT + 10.0)


def test_the_first_read_moves_only_timestamps_in_the_future():
    old, future = read(PodTimes(), AT, pod("a", AT - 9000.0, AT - 8000.0), pod("b", AT + 50.0, AT + 140.0))
    assert (old.ready_at, future.created_at, future.ready_at) == (AT - 8000.0, AT - 90.0, AT)


def test_a_pod_that_stops_being_ready_does_not_become_new():
    times = PodTimes()
    read(times, AT - 15.0, pod("a", AT - 9000.0, AT - 8000.0))
    assert read(times, AT, pod("a", AT - 9000.0))[0].created_at == AT - 9000.0


def test_timestamps_return_once_the_controllers_clock_is_corrected(times):
    read(times, AT, pod("a", AT - 400.0))
    assert read(times, AT - 385.0, pod("a", AT - 400.0))[0].created_at == AT - 400.0


OLD = pod("old", AT - 9000.0, AT - 8000.0)


@pytest.mark.parametrize(
    "seen",
    [
        pytest.param(view(related_pods=Known((OLD,))), id="of another workload"),
        pytest.param(view(OLD, workload_selector="app=other"), id="of a new scale target"),
        pytest.param(view(OLD, selected=False), id="found by its series"),
    ],
)
def test_an_old_pod_that_is_discovered_late_stays_old(times, seen):
    assert times.translate("models/m", seen, AT) is seen


def test_a_related_pod_is_translated_too(times):
    seen = times.translate("models/m", view(related_pods=Known((pod("a", AT + 150.0),))), AT)
    assert seen.related_pods.value[0].created_at == AT


def test_a_failed_read_does_not_make_pods_new():
    times = PodTimes()
    read(times, AT - 30.0, OLD)
    times.translate("models/m", view(pods=Unknown("down")), AT - 15.0)
    assert read(times, AT, OLD) == (OLD,)


def test_a_removed_policy_is_forgotten(times):
    times.retain_only(())
    assert read(times, AT, OLD) == (OLD,)


@SKEWS
def test_the_wait_for_gpus_starts_on_the_controllers_clock(times, skew):
    waiting = pod("a", AT + skew, scheduled_at=None, unschedulable_since=AT + skew)
    usage = GpuUsage(1, 1, 1, unschedulable=1, unschedulable_since=AT + skew)
    seen = times.translate("models/m", view(waiting, gpus=Known(usage)), AT)
    assert seen.gpus.value.unschedulable_since == seen.pods.value[0].unschedulable_since == AT
