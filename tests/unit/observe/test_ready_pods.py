"""Which pods belong to a policy, and how many of them are ready."""

import pytest

from lab.clock import VirtualClock
from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.model.snapshot import Instance, Known, Unknown
from trimtab_controller.observe.kubernetes import KubeView, ReadyPods, read_kubernetes

KEY = "models/svc"


def pod(name, workload="Deployment/svc", *, ready=True, terminating=False):
    """As the API server lists it: made by a ReplicaSet of that Deployment, or by nothing."""
    kind, _, owner = workload.partition("/")
    revision = name.rpartition("-")[0]
    metadata = {"name": name, "uid": name, "labels": {}}
    if kind == "Deployment":
        metadata["labels"]["pod-template-hash"] = revision
        metadata["ownerReferences"] = [{"kind": "ReplicaSet", "name": f"{owner}-{revision}", "controller": True}]
    elif owner:
        metadata["ownerReferences"] = [{"kind": kind, "name": owner, "controller": True}]
    if terminating:
        metadata["deletionTimestamp"] = "2026-12-01T00:00:00Z"
    conditions = [{"type": "Ready", "status": str(ready), "lastTransitionTime": "2026-12-01T00:00:00Z"}]
    return {"metadata": metadata, "status": {"podIP": "10.0.0.1", "conditions": conditions}}


class Kube:
    def __init__(self):
        self.pods = []

    def get(self, path, **_):
        assert path.endswith("/pods")
        return {"items": self.pods}


@pytest.fixture
def plain(policy):
    """A policy without `scaling`: Kubernetes lists every pod of the namespace for it."""
    return policy(endpoint="http://{pod_ip}:8000")


def instances(*names):
    return [Instance(name, None, {}, pod=name) for name in names]


def test_workload_is_inferred_from_series_and_remembered_without_scaling(plain):
    kube, ready = Kube(), ReadyPods()

    def tick(*pods, series=()):
        kube.pods = [pod("x-9", "Deployment/redis"), *pods]
        view = read_kubernetes(kube, [plain], Deadline.after(5, VirtualClock()))[0][KEY]
        return ready.learn(KEY, view, instances(*series))

    assert tick(pod("a-1"), pod("a-2")) is None  # no series yet: whose they are is not known
    assert tick(pod("a-1"), pod("a-2"), series=["a-1"]) == 2
    assert tick(pod("a-1", ready=False), pod("a-2", terminating=True), series=["a-1", "a-2"]) == 0
    assert tick(pod("a-1", terminating=True), pod("b-1"), series=["a-1"]) == 1  # the next roll-out's
    assert tick() == 0
    assert ready.read(kube, [plain], Deadline.after(5, VirtualClock())) == {KEY: 0}
    kube.pods.append(pod("c-1"))
    assert ready.read(kube, [plain], Deadline.after(5, VirtualClock())) == {KEY: 1}
    ready.retain_only([])
    assert ready.read(kube, [plain], Deadline.after(5, VirtualClock())) == {KEY: None}


@pytest.mark.parametrize(
    ("workload", "next_name", "expected"),
    [("StatefulSet/svc", "svc-1", 1), ("StatefulSet/other", "other-0", 0), ("", "another", 0)],
)
def test_pods_of_other_workloads_are_excluded(plain, workload, next_name, expected):
    kube, ready = Kube(), ReadyPods()
    kube.pods = [pod("svc-0", "StatefulSet/svc", ready=False), pod(next_name, workload)]
    view = read_kubernetes(kube, [plain], Deadline.after(5, VirtualClock()))[0][KEY]
    assert ready.learn(KEY, view, instances("svc-0")) == expected


def test_between_two_ticks_no_hpa_is_read(policy):
    class Strict(Kube):
        def get(self, path, **_):
            assert "autoscaling" not in path
            if path.endswith("/scale"):
                return {"spec": {"replicas": 2}, "status": {"replicas": 2, "selector": "app=svc"}}
            return {"items": [pod("a-1"), pod("a-2", ready=False)]}

    scaled = policy(scaling={"scaleTargetRef": {"name": "svc"}})
    assert ReadyPods().read(Strict(), [scaled], Deadline.after(5, VirtualClock())) == {KEY: 1}


def test_unknown_ready_count_is_not_zero():
    ready = ReadyPods()
    assert ready.count(KEY, KubeView(pods=Unknown("refused"), selected=True)) is None
    assert ready.count(KEY, KubeView()) is None
    assert ready.count(KEY, KubeView(pods=Known(()), selected=True)) == 0


def test_a_ready_pod_whose_server_is_asleep_is_not_counted_until_it_wakes(plain):
    kube, ready = Kube(), ReadyPods()
    kube.pods = [pod("r1-a"), pod("r1-b")]
    deadline = Deadline.after(1, VirtualClock())
    view = read_kubernetes(kube, [plain], deadline)[0][KEY]
    asleep = Instance("r1-a", None, {}, ready=False, pod="r1-a")
    assert ready.learn(KEY, view, [asleep, *instances("r1-b")]) == 1
    assert ready.read(kube, [plain], deadline) == {KEY: 1}
    assert ready.learn(KEY, view, instances("r1-a", "r1-b")) == 2
