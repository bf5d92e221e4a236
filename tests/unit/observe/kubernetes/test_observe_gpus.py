"""Reading the GPUs of a pool's members, and the pool's ResourceQuota."""

import pytest
from support.objects import scaled_object
from test_observe_kubernetes import HPAS, PODS, SCALE, SCALED_OBJECTS, read, scale

from trimtab_common.errors import Denied, NotFound, Unreachable
from trimtab_common.kubernetes.extended_resources import extended_resources, parse_count
from trimtab_common.kubernetes.pods import parse_pod
from trimtab_common.policy.gpu_pool import GpuPool, PoolMember
from trimtab_common.policy.scaling import ScaleTarget
from trimtab_controller.model.gpu_pool import GpuQuota, GpuUsage
from trimtab_controller.model.snapshot import Known, NotAsked, Unknown
from trimtab_controller.observe.kubernetes.gpus import gpu_usage
from trimtab_controller.observe.kubernetes.reader import unknown_view

GPU = "nvidia.com/gpu"
KEY = f"requests.{GPU}"
DEPLOYMENT = SCALE.removesuffix("/scale")
QUOTA = "/api/v1/namespaces/models/resourcequotas/gpus"
FORBIDDEN = Denied("Kubernetes", "forbidden")


def container(gpus, side="limits", **fields):
    return {"resources": {side: {GPU: gpus, "cpu": "1"}}, **fields}


def template(gpus):
    return {"spec": {"containers": [container(str(gpus)) if gpus else {}]}}


def pod(name, gpus, phase="Running", labels=None, **metadata):
    return {"metadata": {"name": name, "labels": labels, **metadata}, "status": {"phase": phase}, **template(gpus)}


def workload(gpus=2):
    return {"spec": {"replicas": 8, "template": template(gpus)}}


def quota(hard, used):
    return {"metadata": {"name": "gpus", "namespace": "models"}, "spec": {"hard": hard}, "status": {"used": used}}


@pytest.fixture
def member(policy):
    def build(target=None, membership=None, inactive=(), **spec):
        metadata = {"name": "h100", "namespace": "models"}
        pool = GpuPool(apiVersion="trimtab/v1", kind="GpuPool", metadata=metadata, spec=spec or {"gpus": 8})
        scaling = {
            "scaleTargetRef": {"name": "svc", **(target or {})},
            "gpuPool": {"name": "h100", **(membership or {})},
        }
        return policy(scaling=scaling).with_gpu_pool(pool.with_inactive_members(inactive))

    return build


def view(policy, answers):
    return read(policy, answers={DEPLOYMENT: workload(), **answers})[1][policy.key]


def custom_kind(api, kind):
    """Return the API path of a custom workload, and the answers that find its scale."""
    plural = f"{kind.lower()}s"
    path = f"/apis/{api}/namespaces/models/{plural}/svc"
    resources = [{"name": plural, "kind": kind}, {"name": f"{plural}/scale", "kind": "Scale"}]
    return path, {f"/apis/{api}": {"resources": resources}, f"{path}/scale": scale()}


@pytest.mark.parametrize(("text", "count"), [("8", 8), (8, 8), ("1k", 1000), ("2000m", 2), ("1e1", 10), ("x", None)])
def test_quantities_are_parsed(text, count):
    assert parse_count(text) == count


SIDECAR = container("1", restartPolicy="Always")


@pytest.mark.parametrize(
    ("containers", "init", "gpus"),
    [
        pytest.param([container("2", "requests")], [], 2, id="request"),
        pytest.param([container("2"), container("1"), {}], [], 3, id="containers add up"),
        pytest.param([container("2")], [container("1"), container("2")], 2, id="init containers do not"),
        pytest.param([container("2")], [container("4")], 4, id="a larger init container"),
        pytest.param([container("2")], [SIDECAR], 3, id="a sidecar"),
        pytest.param([container("2")], [SIDECAR, container("4")], 5, id="init container after a sidecar"),
        pytest.param([container("2")], [container("4"), SIDECAR], 4, id="init container before a sidecar"),
    ],
)
def test_a_pods_gpus_are_summed_as_kubernetes_does(containers, init, gpus):
    assert extended_resources({"containers": containers, "initContainers": init}) == {GPU: gpus}


def test_pending_and_terminating_pods_hold_gpus_but_finished_ones_do_not(member):
    pods = [pod("a", 2), pod("b", 2, "Pending"), pod("c", 4, deletionTimestamp="2026-01-01T00:00:00Z")]
    finished = [pod("d", 2, "Failed"), pod("e", 2, "Succeeded")]
    assert view(member(), {PODS: {"items": pods + finished}}).gpus == Known(GpuUsage(2, pods=3, gpus=8))


@pytest.mark.parametrize(
    ("pod_gpus", "membership", "usage"),
    [
        pytest.param(0, {}, GpuUsage(None, 1, None), id="unknown is not zero"),
        pytest.param(4, {}, GpuUsage(4, 1, 4), id="added to the pod by a webhook"),
        pytest.param(4, {"gpusPerReplica": 2}, GpuUsage(None, 1, 4), id="the policy's number comes first"),
    ],
)
def test_a_template_without_gpus_falls_back_to_the_policy_and_then_the_pods(member, pod_gpus, membership, usage):
    answers = {DEPLOYMENT: workload(0), PODS: {"items": [pod("a", pod_gpus)]}}
    assert view(member(membership=membership), answers).gpus == Known(usage)


def test_only_the_pools_resource_counts(member):
    assert view(member(gpus=8, resource="amd.com/gpu"), {}).gpus.value.gpus_per_replica is None


def test_a_scaled_object_is_followed_to_its_workload(member):
    scaled = scaled_object("keda", "svc") | {"metadata": {"name": "keda", "resourceVersion": "1"}}
    policy = member({"kind": "ScaledObject", "name": "keda"})
    assert view(policy, {SCALED_OBJECTS: {"items": [scaled]}}).gpus == Known(GpuUsage(2, 0, 0))


def test_a_leader_worker_set_is_counted_by_whole_groups(member):
    path, answers = custom_kind("leaderworkerset.x-k8s.io/v1", "LeaderWorkerSet")
    group = {"size": 3, "leaderTemplate": template(1), "workerTemplate": template(4)}
    pods = [
        pod(f"svc-{index}-{number}", gpus, labels={"leaderworkerset.sigs.k8s.io/group-index": index})
        for index, sizes in (("0", (1, 4, 4)), ("1", (1,)))  # the second has not created its workers yet
        for number, gpus in enumerate(sizes)
    ]
    answers |= {path: {"spec": {"leaderWorkerTemplate": group}}, PODS: {"items": pods}}
    policy = member({"kind": "LeaderWorkerSet"})
    kube, views, _ = read(policy, answers=answers)
    assert views[policy.key].gpus == Known(GpuUsage(9, pods=2, gpus=18))
    assert "leaderworkerset.sigs.k8s.io/name=svc" in [query.get("labelSelector") for _, query in kube.asked]
    assert "add the verb get on leaderworkersets" in view(policy, answers | {path: FORBIDDEN}).gpus.reason


def test_another_kind_that_may_not_be_read_is_counted_by_its_pods(member):
    path, answers = custom_kind("argoproj.io/v1alpha1", "Rollout")
    pods = [pod(revision, 2, labels={"rollouts-pod-template-hash": revision}) for revision in "ab"]
    policy = member({"kind": "Rollout"})
    _, views, problems = read(policy, answers=answers | {path: FORBIDDEN, PODS: {"items": pods}})
    assert views[policy.key].gpus == Known(GpuUsage(2, 2, 4, is_rolling_out=True))
    assert not problems


PARTITION = {"updateStrategy": {"rollingUpdate": {"partition": 2}}}


@pytest.mark.parametrize(
    ("kind", "spec", "updated", "is_rolling_out"),
    [
        pytest.param("Deployment", {}, {"updatedReplicas": 3}, False, id="complete"),
        pytest.param("Deployment", {}, {"updatedReplicas": 2}, True, id="under way"),
        pytest.param("Deployment", {}, {}, True, id="the quota refuses the first pod"),
        pytest.param("Deployment", {"paused": True}, {}, False, id="paused"),
        pytest.param("StatefulSet", PARTITION, {}, True, id="above the partition"),
        pytest.param("StatefulSet", PARTITION, {"updatedReplicas": 1}, False, id="at the partition"),
        pytest.param("StatefulSet", {"updateStrategy": {"type": "OnDelete"}}, {}, False, id="OnDelete"),
    ],
)
def test_a_rollout_is_read_from_the_workloads_status(kind, spec, updated, is_rolling_out):
    raw = {"spec": spec, "status": {"observedGeneration": 2, "replicas": 3, **updated}}
    assert gpu_usage(kind, raw, (), GPU, stated_gpus=None).is_rolling_out is is_rolling_out


def rolling(**steps):
    return {"strategy": {"rollingUpdate": steps}}


@pytest.mark.parametrize(
    ("kind", "spec", "needs_surge"),
    [
        pytest.param("Deployment", {"replicas": 3}, True, id="25% of 3 rounds down"),
        pytest.param("Deployment", {"replicas": 4}, False, id="25% of 4"),
        pytest.param("Deployment", {"replicas": 9, **rolling(maxUnavailable=0)}, True, id="none unavailable"),
        pytest.param("Deployment", rolling(maxUnavailable=1), False, id="one unavailable"),
        pytest.param("Deployment", rolling(maxSurge=0, maxUnavailable="10%"), False, id="both 0 means one unavailable"),
        pytest.param("Deployment", {"strategy": {"type": "Recreate"}}, False, id="Recreate"),
        pytest.param("StatefulSet", {}, False, id="StatefulSet"),
        pytest.param("LeaderWorkerSet", {}, False, id="LeaderWorkerSet"),
        pytest.param(
            "LeaderWorkerSet",
            {"rolloutStrategy": {"rollingUpdateConfiguration": {"maxUnavailable": 0, "maxSurge": 1}}},
            True,
            id="LeaderWorkerSet with a surge",
        ),
    ],
)
def test_the_need_for_a_surge_follows_kubernetes_rounding(kind, spec, needs_surge):
    assert gpu_usage(kind, {"spec": spec}, (), GPU, stated_gpus=None).needs_surge is needs_surge


@pytest.mark.parametrize("path", [SCALE, PODS, DEPLOYMENT])
def test_a_failed_read_makes_the_gpus_unknown(member, path):
    failure = Unreachable("Kubernetes", "internal error", server_answered=True)
    assert isinstance(view(member(), {path: failure}).gpus, Unknown)


def test_an_outage_makes_the_gpus_and_the_quota_unknown(member):
    unknown = unknown_view(member(resourceQuota="gpus"), "down")
    assert unknown.gpus == unknown.gpu_quota == Unknown("down")


def test_an_outage_does_not_free_the_gpus_of_a_member_with_an_invalid_policy(member):
    policy = member(inactive=[PoolMember("models/broken", ScaleTarget(name="broken"))])
    assert unknown_view(policy, "down").inactive_member_gpus == Unknown("down")
    assert unknown_view(member(), "down").inactive_member_gpus == NotAsked()


def test_a_workload_that_does_not_exist_holds_nothing(member):
    assert view(member(), {SCALE: NotFound("Kubernetes", "not found")}).gpus == Known(GpuUsage(None, 0))


def test_the_quota_is_read(member):
    answers = {QUOTA: quota({KEY: "16"}, {KEY: "5"})}
    assert view(member(resourceQuota="gpus"), answers).gpu_quota == Known(GpuQuota(16, 5))


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        pytest.param(FORBIDDEN, "add the verb get on resourcequotas", id="forbidden"),
        pytest.param(NotFound("Kubernetes", "gpus not found"), "gpus not found", id="missing"),
        pytest.param(quota({GPU: "16"}, {}), f"does not limit {KEY}", id="a key that Kubernetes ignores"),
        pytest.param(quota({KEY: "16"}, None), "does not report its use", id="not counted yet"),
    ],
)
def test_a_quota_that_cannot_be_used_is_unknown_and_reported(member, answer, message):
    policy = member(resourceQuota="gpus")
    _, views, (problem,) = read(policy, answers={DEPLOYMENT: workload(), QUOTA: answer})
    assert message in problem
    assert message in views[policy.key].gpu_quota.reason


@pytest.mark.parametrize(("pod_gpus", "held"), [(4, 8), (0, 6)], ids=["from its pods", "from its policy"])
def test_the_gpus_of_a_member_with_an_invalid_policy_are_read(member, pod_gpus, held):
    policy = member(inactive=[PoolMember("models/broken", ScaleTarget(name="broken"), gpus_per_replica=3)])
    path = DEPLOYMENT.replace("svc", "broken")
    answers = {path: workload(0), f"{path}/scale": scale(), PODS: {"items": [pod("a", pod_gpus), pod("b", pod_gpus)]}}
    assert view(policy, answers).inactive_member_gpus == Known(held)
    assert isinstance(view(policy, answers | {path: FORBIDDEN}).inactive_member_gpus, Unknown)


def test_a_policy_outside_a_pool_costs_no_further_call(policy):
    alone = policy(scaling={"scaleTargetRef": {"name": "svc"}})
    scaler = {"metadata": {"name": "svc", "resourceVersion": "1"}, "spec": {"scaleTargetRef": {"name": "svc"}}}
    kube, views, _ = read(alone, answers={HPAS: {"items": [scaler]}})
    assert [path for path, _ in kube.asked] == [HPAS, SCALE, PODS]
    assert views[alone.key].gpus == NotAsked()


DRA = "gpu.nvidia.com.deviceclass.resource.k8s.io/devices"


@pytest.mark.parametrize("resource", [GPU, DRA], ids=["the vendor's class", "stated"])
def test_a_dra_quota_gives_the_size_of_the_pool(member, resource):
    seen = view(member(resourceQuota="gpus", resource=resource), {QUOTA: quota({DRA: "8"}, {DRA: "3"})})
    assert seen.gpu_quota == Known(GpuQuota(8, 3))


def test_a_quota_for_another_device_class_is_named(member):
    seen = view(member(resourceQuota="gpus", resource="amd.com/gpu"), {QUOTA: quota({DRA: "8"}, {DRA: "3"})})
    assert f"set the GPU pool's resource to {DRA}" in seen.gpu_quota.reason


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        pytest.param(f"2 Insufficient {GPU}.", (1, 60.0), id="no GPU"),
        pytest.param(f"1 Insufficient {GPU}.shared, 1 Insufficient {GPU}, 1 x.", (1, 60.0), id="among others"),
        pytest.param(f"2 Insufficient {GPU}.shared.", (0, None), id="shared GPUs"),
        pytest.param(f"2 Insufficient {GPU}mem.", (0, None), id="GPU memory"),
        pytest.param("2 cannot allocate all claims.", (1, 60.0), id="no DRA device"),
        pytest.param("pod has unbound immediate PersistentVolumeClaims.", (0, None), id="another cause"),
    ],
)
def test_only_a_pod_that_lacks_gpus_counts_as_unschedulable(message, expected):
    raw = pod("a", 1, "Pending")
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
    raw["status"]["conditions"] = [condition | {"lastTransitionTime": "1970-01-01T00:01:00Z"}]
    usage = gpu_usage("Deployment", workload(1), [parse_pod(raw)], GPU, stated_gpus=None)
    assert (usage.unschedulable, usage.unschedulable_since) == expected
