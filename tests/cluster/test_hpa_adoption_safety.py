"""Trimtab never harms an HPA or its pods, whether the HPA is adopted, deleted, created or missing."""

import itertools
import re
import shlex

import pytest
from acceptance_world import IDLE, done, holds, outcome_of
from support.eventually import eventually
from support.objects import hpa, managers, utilization

QUEUE = {
    "type": "Pods",
    "pods": {"metric": {"name": "queue_depth"}, "target": {"type": "AverageValue", "averageValue": "5"}},
}


def with_metrics(*metrics, least=2, most=10):
    body = hpa(least=least, most=most, cpu=None, memory=None)
    body["spec"]["metrics"] = list(metrics)
    return body


@pytest.mark.parametrize(
    ("metrics", "named", "expected"),
    [
        pytest.param(
            [utilization("cpu", 60)], {}, [utilization("cpu", 60)], id="CPU alone, and a policy that names none"
        ),
        pytest.param([QUEUE], {}, [QUEUE], id="waiting requests alone"),
        pytest.param([QUEUE], {"cpu": None, "memory": None}, [QUEUE], id="and a policy that wants no others"),
        pytest.param(
            [utilization("cpu", 60), QUEUE],
            {"cpu": {"target": 50}, "memory": {"target": 80}},
            [utilization("cpu", 50), QUEUE],
            id="a target that the policy names, where the HPA has that metric",
        ),
    ],
)
def test_an_adopted_hpa_gets_no_metric_that_it_did_not_have(steered, daemon, metrics, named, expected):
    """A PyTorch server always uses 95 % of its memory, so a memory target would scale it to the maximum."""
    steered.cluster.metrics.set(steered.namespace, "*", 0.12, 0.95 * 2**30)
    steered.kubectl("apply", body=with_metrics(*metrics))
    steered.policy(**named)
    steered.backlog(9)
    daemon.tick_until(lambda _: steered.bounds()[0] >= 4)  # it is steered all the same
    assert steered.hpa()["spec"]["metrics"] == expected


def test_an_adopted_hpa_keeps_the_bounds_that_the_policy_does_not_name(steered, daemon):
    steered.policy(least=None, most=None)
    steered.kubectl("apply", body=hpa(least=1, most=3))
    steered.backlog(9)
    daemon.tick_until(done("hpa"))
    for _ in range(4):
        assert not outcome_of(daemon.tick(), "hpa")
    assert steered.bounds() == (1, 3)


@pytest.mark.parametrize("theirs", [None, hpa(least=2, most=12)], ids=["created by Trimtab", "applied by a person"])
@pytest.mark.usefixtures("hpa_controller")
def test_deleted_hpa_is_not_recreated_until_requested(steered, theirs):
    # A write that conflicts with the HPA's status takes another tick, which must not be time to lower the floor.
    steered.policy(steps={"replicas": 2, "every": "1s", "lowerEvery": "1h"})
    if theirs:
        steered.kubectl("apply", body=theirs)
    with steered.daemon() as daemon:
        daemon.tick_until(done("hpa"))
        daemon.tick()
        steered.kubectl("delete", "hpa", "web")
        steered.kubectl("scale", "deployment", "web", "--replicas=7")
        eventually(lambda: steered.ready() == 7)
        reports = [daemon.tick() for _ in range(3)]
    with steered.daemon() as daemon:  # nor does a restart forget it
        reports += [daemon.tick() for _ in range(3)]
        assert steered.hpa() is None
        assert steered.replicas() == 7
        assert all("web is left alone: it was deleted" in holds(report) for report in reports)
        advice = re.search(r"To have it back: kubectl (.*)", holds(reports[-1]))[1]
        steered.kubectl(*shlex.split(advice))
        daemon.tick_until(lambda _: "trimtab/policy" in steered.hpa()["metadata"].get("annotations", {}))
        eventually(lambda: steered.hpa()["status"].get("currentMetrics"))
        for _ in range(3):
            daemon.tick()
    assert steered.bounds() == (7, 10)
    assert steered.replicas() == 7


@pytest.mark.parametrize("theirs", [None, hpa(least=2, most=12)], ids=["created by Trimtab", "applied by a person"])
def test_manually_recreated_hpa_is_respected_while_it_covers_the_need(steered, theirs):
    recreate_hpa(steered, theirs, hpa(least=11, most=13))
    with steered.daemon() as daemon:
        reports = [daemon.tick() for _ in range(4)]
        assert steered.bounds() == (11, 13)
        advice = re.search(r"recreated with .* To hand it over: kubectl (.*)", holds(reports[-1]))[1]
        steered.kubectl(*shlex.split(advice))
        daemon.tick_until(lambda _: steered.bounds()[0] < 11)


def test_manually_recreated_hpa_below_the_need_is_raised(steered):
    recreate_hpa(steered, None, hpa(least=3, most=5))
    with steered.daemon() as daemon:
        daemon.tick_until(lambda _: steered.bounds() == (9, 10))


def recreate_hpa(steered, original, replacement):
    """Replace a managed HPA while the controller is down, and make the load need 9 replicas."""
    if original:
        steered.kubectl("apply", body=original)
    with steered.daemon() as daemon:
        daemon.tick_until(done("hpa"))
        daemon.tick()
    steered.kubectl("delete", "hpa", "web")
    steered.kubectl("create", body=replacement)
    steered.policy(least=(8, 9))
    steered.backlog(30)


def test_reapplied_manifest_after_a_deletion_is_adopted_again(steered, daemon):
    theirs = hpa(least=2, most=12)
    steered.kubectl("apply", body=theirs)
    steered.backlog(30)
    daemon.tick_until(lambda _: steered.bounds()[0] > 2)
    daemon.tick()
    steered.kubectl("delete", "hpa", "web")
    steered.kubectl("apply", body=theirs)
    daemon.tick_until(lambda _: steered.bounds()[0] > 2)


def test_a_new_workload_of_the_same_name_gets_an_hpa_of_its_own(steered, daemon):
    daemon.tick_until(done("hpa"))
    daemon.tick()
    steered.kubectl("delete", "hpa", "web")
    steered.kubectl("scale", "deployment", "web", "--replicas=0")
    eventually(lambda: steered.api.get(steered.paths.pods)["items"] == [])
    steered.kubectl("delete", "deployment", "web")
    steered.deploy()
    daemon.tick_until(lambda _: steered.hpa() is not None)


def test_created_hpa_starts_at_the_running_replicas_and_steps_down(world):
    world.policy(least=(2, 6), most=(10, 20))
    world.deploy(replicas=7)
    world.exporter.set(IDLE)
    lows = []
    with world.daemon() as daemon:
        while 2 not in lows:
            daemon.tick_until(lambda _: world.hpa() and world.bounds()[0] not in lows)
            lows.append(world.bounds()[0])
    assert lows[0] == 7
    assert all(0 < before - after <= 2 for before, after in itertools.pairwise(lows)), lows


@pytest.mark.parametrize(
    ("selector", "label"),
    [({"service": "wbe"}, 'service="web"'), ({"app": "web"}, "without the label app")],
    ids=["a wrong value", "a wrong label"],
)
@pytest.mark.parametrize("exists", [True, False], ids=["an HPA is there", "none is"])
def test_nothing_is_written_while_the_selector_finds_nothing(steered, daemon, selector, label, exists):
    if exists:
        steered.kubectl("apply", body=hpa(least=1, most=3))
    before = steered.hpa()
    instances = {"selector": {"namespace": steered.namespace, **selector}}
    steered.policy(sections={"instances": instances})
    steered.backlog(9)
    reports = [daemon.tick() for _ in range(4)]
    assert label in holds(reports[-1])
    for report in reports:
        assert "nothing is written until a fresh sample of this service has been seen" in holds(report)
        assert not outcome_of(report, "hpa")
    if exists:
        assert steered.hpa()["spec"] == before["spec"]
        assert "trimtab" not in {manager for manager, _ in managers(steered.hpa())}
    else:
        assert steered.hpa() is None
    steered.policy()
    daemon.tick_until(done("hpa"))
