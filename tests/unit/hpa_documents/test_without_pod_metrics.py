"""What is read from pods and from an HPA that cannot compute their utilisation."""

import pytest
from support.objects import hpa

from trimtab_common.kubernetes.pods import parse_pod
from trimtab_controller.hpa_documents.parse import MANAGED_BY, MANAGER, parse_autoscaler
from trimtab_controller.hpa_documents.replica_conflict import Resets, count_resets

CPU = {"resources": {"requests": {"cpu": "100m"}}}


@pytest.mark.parametrize(
    ("spec", "cpu", "gpu"),
    [
        ({"containers": [CPU], "initContainers": [{}]}, True, False),
        ({"containers": [CPU, {}]}, False, False),
        ({"containers": [CPU], "initContainers": [{"restartPolicy": "Always"}]}, False, False),
        ({"containers": [{}], **CPU}, True, False),
        ({"containers": [CPU], "resourceClaims": [{"name": "device"}]}, True, True),
        ({"containers": [{"resources": {"limits": {"nvidia.com/mig-1g.5gb": "1"}}}]}, False, True),
        ({"containers": [{"resources": {"limits": {"vpc.amazonaws.com/pod-eni": "1"}}}]}, False, False),
    ],
)
def test_a_pods_cpu_and_gpu_requests_are_recognised(spec, cpu, gpu):
    pod = parse_pod({"metadata": {"name": "m"}, "spec": spec})
    assert (pod.requests_cpu, pod.requests_gpu) == (cpu, gpu)


def created_hpa(minimum, replicas, last_scaled):
    """Return an HPA without metrics, whose status still has the three replicas that it last asked for."""
    raw = hpa(least=minimum)
    raw["metadata"] |= {"resourceVersion": "1", "labels": {MANAGED_BY: MANAGER}}
    conditions = [
        {"type": "ScalingActive", "status": "False", "reason": "FailedGetResourceMetric"},
        {"type": "ScalingLimited", "status": "True", "reason": "TooManyReplicas"},
    ]
    status = {"currentReplicas": replicas, "desiredReplicas": 3, "lastScaleTime": last_scaled}
    return parse_autoscaler(raw | {"status": status | {"conditions": conditions}})


def test_an_outdated_status_does_not_count_as_a_wish_for_more_replicas():
    view = created_hpa(1, 1, "a")
    assert (view.desired_replicas, view.limited_by_max) == (1, False)


@pytest.mark.parametrize(("minimum_between", "count"), [(1, 0), (3, 1)])
def test_scaling_to_the_same_count_again_is_a_reset_only_if_the_minimum_stayed(minimum_between, count):
    resets = Resets()
    for seen in ((3, 3, "a"), (minimum_between, 3, "a"), (3, 1, "a"), (3, 3, "b")):
        resets = count_resets(resets, created_hpa(*seen), 0.0)
    assert resets.count == count
