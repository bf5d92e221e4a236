"""AIBrix's PodAutoscaler is managed like an HPA, whether it creates an HPA or sets the replicas itself."""

import pytest
from acceptance_world import holds
from aibrix import Aibrix, define, pod_autoscaler
from support.objects import managers
from test_restored_hpa import removes, turns_until

REFERENCE = {"kind": "PodAutoscaler", "name": "web"}


@pytest.fixture
def aibrix(steered):
    define(steered.cluster)
    return Aibrix(steered)


def ticks(daemon, aibrix, condition):
    """Ticks, with AIBrix at work in between, until the condition holds."""

    def turn(report):
        aibrix.reconcile()
        return condition(report)

    return daemon.tick_until(turn)


@pytest.mark.parametrize("strategy", ["APA", "HPA"])
@pytest.mark.usefixtures("hpa_controller")
def test_pod_autoscaler_bounds_follow_load_and_are_restored_on_policy_removal(steered, aibrix, strategy):
    world = steered
    world.policy(least=(1, 6), most=(4, 8), scaleTargetRef=REFERENCE)
    world.policy("other", least=(1, 2), most=(3, 4))
    world.kubectl("apply", body=pod_autoscaler(strategy=strategy, minReplicas=2, maxReplicas=4))
    before = aibrix.live()["spec"]
    with world.daemon() as daemon:
        world.backlog(9)
        ticks(daemon, aibrix, lambda _: aibrix.bounds()[0] == 6 and world.ready() >= 6)
        assert {**aibrix.live()["spec"], "minReplicas": 2, "maxReplicas": 4} == before
        assert world.hpa() is None
        world.backlog(0)
        removes(world)
        turns_until(daemon, lambda: "trimtab" not in {manager for manager, _ in managers(aibrix.live())})
    assert aibrix.bounds() == (2, max(4, world.replicas()))
    assert not any(mark.startswith("trimtab/") for mark in aibrix.live()["metadata"].get("annotations", {}))


@pytest.mark.parametrize(
    ("reference", "narrowed", "says"),
    [
        pytest.param({"name": "web"}, {}, "write scaleTargetRef: {kind: PodAutoscaler, name: web}", id="its workload"),
        pytest.param(REFERENCE, {"roleName": "decode"}, "a part of Deployment web", id="one role of its workload"),
    ],
)
def test_workload_of_a_pod_autoscaler_gets_no_hpa_and_sub_targets_are_left_alone(
    steered, aibrix, reference, narrowed, says
):
    more = {"subTargetSelector": narrowed} if narrowed else {}
    steered.kubectl("apply", body=pod_autoscaler(minReplicas=2, maxReplicas=4, **more))
    steered.policy(least=(1, 6), most=(4, 8), scaleTargetRef=reference)
    version = aibrix.live()["metadata"]["resourceVersion"]
    with steered.daemon() as daemon:
        steered.backlog(9)
        for _ in range(3):
            assert says in holds(daemon.tick())
    assert steered.hpa() is None
    assert aibrix.live()["metadata"]["resourceVersion"] == version
