"""A released autoscaler has exactly the values that its user wrote, in their spelling, and no others."""

import json

import pytest
from acceptance_world import repeat_until, run_command
from aibrix import define, pod_autoscaler
from support.eventually import eventually
from support.objects import hpa, scaled_object
from test_restored_hpa import removes, turns_until

from lab.cluster.keda import Keda

pytestmark = pytest.mark.usefixtures("hpa_controller")  # an HPA is released only if its status shows replicas

QUERY = "sum(vllm:num_requests_running)"
ACTIVE_TRIGGER = json.dumps({"status": "success", "data": {"resultType": "vector", "result": [{"value": [0, "10"]}]}})
TARGET_COOLDOWN_SECONDS = 61
"""The policy's warm-up and one rate window."""


def with_threshold(threshold):
    metadata = {"serverAddress": "http://prometheus:9090", "query": QUERY, "threshold": threshold}
    return scaled_object(triggers=[{"type": "prometheus", "metadata": metadata}])


def with_average_value(kind, quantity):
    source = {"metric": {"name": "num_requests_running"}, "target": {"type": "AverageValue", "averageValue": quantity}}
    if kind == "Object":
        source["describedObject"] = {"kind": "Service", "name": "web"}
    body = hpa(least=None)
    body["spec"]["metrics"].append({"type": kind, kind.lower(): source})
    body["spec"]["behavior"] = {"scaleDown": {"stabilizationWindowSeconds": 7}}
    return body


def read(world, body):
    return json.loads(world.kubectl("get", body["kind"], "web", "-o", "json"))


def report_two_replicas(world, body):
    """Stand in for the controller of a custom resource, because nothing is released while no replica is known."""
    if body["kind"] == "ScaledObject":
        with Keda(world.cluster, world.clock, namespace=world.namespace, fetch=lambda *_: ACTIVE_TRIGGER) as keda:
            keda.reconcile()
            # KEDA may stop a workload whose trigger has never been active.
            eventually(lambda: read(world, body).get("status", {}).get("lastActiveTime"))
        name = "keda-hpa-web"
    elif body["kind"] == "PodAutoscaler":
        status = json.dumps({"status": {"actualScale": 2, "desiredScale": 2}})
        world.kubectl("patch", body["kind"], "web", "--subresource=status", "--type=merge", "-p", status)
        return
    else:
        name = "web"
    eventually(lambda: world.hpa(name)["status"].get("currentReplicas"))


@pytest.mark.parametrize(
    ("body", "release"),
    [
        pytest.param(with_threshold("7.5"), "uninstall", id="threshold 7.5", marks=pytest.mark.keda),
        pytest.param(with_threshold("10.0"), "removal", id="threshold 10.0", marks=pytest.mark.keda),
        pytest.param(with_threshold("1e3"), "removal", id="threshold 1e3", marks=pytest.mark.keda),
        pytest.param(with_average_value("Pods", "7500m"), "removal", id="Pods 7500m"),
        pytest.param(with_average_value("Object", "12500m"), "removal", id="Object 12500m"),
        pytest.param(pod_autoscaler(maxReplicas=10), "removal", id="PodAutoscaler without a minimum"),
    ],
)
def test_a_released_autoscaler_has_the_spec_that_the_user_wrote(world, body, release):
    kind = body["kind"]
    define(world.cluster)
    world.deploy()
    world.kubectl("apply", body=body)
    report_two_replicas(world, body)
    before = read(world, body)
    target = {"kind": "Deployment" if kind == "HorizontalPodAutoscaler" else kind, "name": "web"}
    requests = {} if kind == "PodAutoscaler" else {"requests": {"between": [2, 4]}}
    moved = {"ScaledObject": "triggers", "PodAutoscaler": "minReplicas"}.get(kind, "metrics")
    world.policy(scaleTargetRef=target, warmUp="1s", **requests)
    world.policy("other")
    with world.daemon() as daemon:
        daemon.tick()

        def has_moved():
            daemon.tick(after_seconds=TARGET_COOLDOWN_SECONDS)  # a change of the bounds may restart the cooldown
            return read(world, body)["spec"].get(moved) != before["spec"].get(moved)

        repeat_until(has_moved, daemon.describe)
        if release == "removal":
            removes(world)
            turns_until(daemon, lambda: "trimtab/policy" not in read(world, body)["metadata"]["annotations"])
    if release == "uninstall":
        flags = [flag for flag in world.flags() if not flag.startswith("--policies")]
        assert run_command("uninstall", world.namespace, *flags).returncode == 0
    after = read(world, body)
    assert after["spec"] == before["spec"]
    assert after["metadata"]["annotations"] == before["metadata"]["annotations"]
