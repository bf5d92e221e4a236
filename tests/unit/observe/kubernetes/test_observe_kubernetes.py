"""Reading HPAs, ScaledObjects, workloads and pods from Kubernetes."""

from types import SimpleNamespace

import pytest
from support.fake_kube import StubKube

from lab.clock import VirtualClock
from lab.cluster.emulator.selectors import matches_labels
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, NotFound, Unreachable
from trimtab_common.kubernetes.list_watch import PAGE_SIZE
from trimtab_common.kubernetes.pods import UNFINISHED_FIELD_SELECTOR
from trimtab_controller.model.snapshot import Known, NotAsked, ResourceTarget, ScaleView, Unknown
from trimtab_controller.observe.kubernetes.pod_selectors import PodScope
from trimtab_controller.observe.kubernetes.reader import read_kubernetes, read_pods

SCALING = {"scaleTargetRef": {"kind": "Deployment", "name": "svc"}}
HPAS = "/apis/autoscaling/v2/namespaces/models/horizontalpodautoscalers"
SCALED_OBJECTS = "/apis/keda.sh/v1alpha1/namespaces/models/scaledobjects"
SCALE = "/apis/apps/v1/namespaces/models/deployments/svc/scale"
PODS = "/api/v1/namespaces/models/pods"
PAGES = {"fieldSelector": UNFINISHED_FIELD_SELECTOR, "limit": str(PAGE_SIZE)}


def stub_kube(answers=()):
    """An API that serves every kind, but has no objects of those that `answers` leaves out."""
    missing = NotFound("Kubernetes", "the server could not find the requested resource")
    answers = {HPAS: {"items": []}, SCALE: scale(), PODS: {"items": []}, **dict(answers)}
    return StubKube(answers, lambda path: missing if "/namespaces/" in path else {})


def scale(replicas=3):
    return {
        "kind": "Scale",
        "spec": {"replicas": replicas},
        "status": {"replicas": replicas, "selector": "app=svc"},
    }


def cpu(percent=70, kind="Utilization"):
    target = (
        {"type": kind, "averageUtilization": percent} if kind == "Utilization" else {"type": kind, "averageValue": "2"}
    )
    return {"type": "Resource", "resource": {"name": "cpu", "target": target}}


def hpa(name="svc-hpa", target="svc", metadata=None, spec=None, status=None):
    return {
        "metadata": {"name": name, "uid": "u1", "resourceVersion": "42", **(metadata or {})},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": target},
            "maxReplicas": 10,
            "metrics": [cpu()],
            **(spec or {}),
        },
        "status": status or {},
    }


def read(*policies, **answers):
    kube = stub_kube(answers.get("answers", {}))
    views, problems = read_kubernetes(kube, policies, Deadline.after(5, VirtualClock()))
    return kube, views, problems


def view_of(policy, item, *others):
    made = policy(scaling=SCALING)
    return read(made, answers={HPAS: {"items": [item, *others]}})[1][made.key].hpa


def test_all_hpa_fields_are_parsed(policy):
    external = {"type": "External", "external": {"metric": {"name": "q"}}}
    item = hpa(
        metadata={
            "annotations": {"trimtab/paused": "holiday", "trimtab/policy": "models/svc"},
            "managedFields": [{"manager": "trimtab", "operation": "Apply"}],
        },
        spec={"minReplicas": 2, "metrics": [cpu(65), external, cpu(kind="AverageValue")]},
        status={
            "currentReplicas": 10,
            "desiredReplicas": 10,
            "conditions": [{"type": "ScalingLimited", "status": "True", "reason": "TooManyReplicas"}],
        },
    )
    view = view_of(policy, item).value
    assert (view.spec.min_replicas, view.spec.max_replicas) == (2, 10)
    assert view.spec.targets == (ResourceTarget("cpu", 65),)
    assert len(view.metrics) == 3
    assert (view.current_replicas, view.desired_replicas, view.limited_by_max) == (10, 10, True)
    assert (view.paused, view.adopted, view.foreign_owner) == ("holiday", True, None)
    assert (view.uid, view.resource_version) == ("u1", "42")


@pytest.mark.parametrize(
    ("annotations", "operation"),
    [
        pytest.param({}, "Apply", id="handed over anew: the annotation is gone"),
        pytest.param({"trimtab/policy": "models/svc"}, "Update", id="our name, but no apply"),
    ],
)
def test_hpa_without_trimtabs_annotation_or_apply_needs_adoption(policy, annotations, operation):
    fields = [{"manager": "trimtab", "operation": operation}]
    item = hpa(metadata={"annotations": annotations, "managedFields": fields})
    assert view_of(policy, item).value.adopted is False


def test_a_new_hpa_has_defaults_and_no_status(policy):
    view = view_of(policy, hpa()).value
    assert (view.spec.min_replicas, view.current_replicas, view.adopted, view.limited_by_max) == (1, None, False, False)


def steered_as(name, kind="ScaledObject", by="KEDA"):
    return f"{by} {kind} {name} (to steer that, write scaleTargetRef: {{kind: {kind}, name: {name}}})"


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [
        pytest.param({}, None, id="nobody"),
        pytest.param({"managedFields": [{"manager": "kubectl-client-side-apply"}]}, None, id="applied by hand"),
        pytest.param(
            {"ownerReferences": [{"kind": "ScaledObject", "name": "x", "controller": True}]},
            steered_as("x"),
            id="KEDA",
        ),
        pytest.param({"labels": {"scaledobject.keda.sh/name": "y"}}, steered_as("y"), id="KEDA label"),
        pytest.param({"labels": {"app.kubernetes.io/managed-by": "keda-operator"}}, "KEDA", id="managed by KEDA"),
        pytest.param(
            {
                "ownerReferences": [
                    {"kind": "PodAutoscaler", "name": "pa", "apiVersion": "autoscaling.aibrix.ai/v1alpha1"}
                ]
            },
            steered_as("pa", "PodAutoscaler", "AIBrix"),
            id="AIBrix",
        ),
        pytest.param(
            {
                "ownerReferences": [
                    {"kind": "PodAutoscaler", "name": "pa", "apiVersion": "autoscaling.internal.knative.dev/v1alpha1"}
                ]
            },
            "PodAutoscaler pa",
            id="Knative",
        ),
        pytest.param(
            {"ownerReferences": [{"kind": "Thing", "name": "t", "controller": True}]}, "Thing t", id="controller"
        ),
        pytest.param({"ownerReferences": [{"kind": "Thing", "name": "t"}]}, None, id="owner that controls nothing"),
        pytest.param(
            {"annotations": {"trimtab/policy": "models/other"}}, "Trimtab policy models/other", id="another policy"
        ),
        pytest.param({"annotations": {"trimtab/policy": "models/svc"}}, None, id="this policy"),
    ],
)
def test_foreign_hpa_owner_is_detected(policy, metadata, expected):
    assert view_of(policy, hpa(metadata=metadata)).value.foreign_owner == expected


def test_second_hpa_on_the_target_is_reported_as_a_rival(policy):
    keda = hpa("keda-hpa-svc", metadata={"labels": {"scaledobject.keda.sh/name": "svc"}})
    assert (
        view_of(policy, hpa(), keda).value.foreign_owner == f"HPA keda-hpa-svc on the same target ({steered_as('svc')})"
    )


@pytest.mark.parametrize(
    ("items", "found"),
    [
        pytest.param([hpa("any-name")], ("any-name", "svc"), id="by what it scales"),
        pytest.param([hpa("svc", target="other"), hpa("any-name")], ("any-name", "svc"), id="not by its name"),
        pytest.param(
            [hpa("svc", target="other")], ("svc", "other"), id="but no new one is made in the place of another"
        ),
        pytest.param(
            [hpa("a"), hpa("b", metadata={"annotations": {"trimtab/policy": "models/svc"}})],
            ("b", "svc"),
            id="of two the one that is steered",
        ),
    ],
)
def test_the_hpa_is_found_by_the_workload(policy, items, found):
    view = view_of(policy, *items).value
    assert (view.name, view.spec.target_name) == found


def test_absent_hpa_is_known_to_be_absent(policy):
    assert view_of(policy, hpa("other", target="other")) == Known(None)


def test_workload_with_a_non_hpa_autoscaler_is_left_to_it(policy):
    item = {"kind": "ScaledObject", "metadata": {"name": "so", "resourceVersion": "1"}}
    item["spec"] = {"scaleTargetRef": {"name": "svc"}, "triggers": []}
    made = policy(scaling=SCALING)
    view = read(made, answers={SCALED_OBJECTS: {"items": [item]}})[1][made.key].hpa.value
    assert view.foreign_owner.endswith("write scaleTargetRef: {kind: ScaledObject, name: so})")


def test_no_hpa_is_made_where_kserve_would_overwrite_it(policy):
    item = {"metadata": {"name": "a", "labels": {"serving.kserve.io/inferenceservice": "llama"}}}
    made = policy(scaling=SCALING)
    view = read(made, answers={PODS: {"items": [item]}})[1][made.key].hpa.value
    assert view.foreign_owner.startswith("InferenceService llama (")
    assert "an HPA of another name" in view.foreign_owner


@pytest.mark.parametrize("known", [True, False])
def test_forbidden_kind_matters_only_if_the_server_serves_it(policy, known):
    made = policy(scaling=SCALING)
    api = {} if known else NotFound("Kubernetes", "the server could not find the requested resource")
    answers = {SCALED_OBJECTS: Denied("Kubernetes", "may not list scaledobjects"), "/apis/keda.sh/v1alpha1": api}
    view = read(made, answers=answers)[1][made.key].hpa
    assert isinstance(view, Unknown) if known else view == Known(None)


def test_pod_fields_are_parsed(policy):
    made = policy(scaling=SCALING)
    ready = {"type": "Ready", "status": "True"}
    items = [
        {
            "metadata": {"name": "b", "uid": "2", "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "status": {
                "phase": "Running",
                "podIP": "10.0.0.2",
                "startTime": "2026-01-01T00:00:10Z",
                "conditions": [ready],
            },
        },
        {
            "metadata": {"name": "a", "uid": "1", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "status": {"phase": "Pending"},
        },
        {"metadata": {"name": "done", "uid": "3"}, "status": {"phase": "Succeeded"}},
        {"metadata": {"name": "evicted", "uid": "4"}, "status": {"phase": "Failed"}},
    ]
    kube, views, problems = read(made, answers={PODS: {"items": items}})
    a, b = views[made.key].pods.value
    assert (a.name, a.ready, a.ip, a.terminating, a.created_at) == ("a", False, None, False, 1767225600.0)
    assert (b.name, b.ready, b.ip, b.terminating) == ("b", True, "10.0.0.2", True)
    assert (PODS, {"labelSelector": "app=svc", **PAGES}) in kube.asked
    assert problems == []


SINCE = {"lastTransitionTime": "2026-01-01T00:03:00Z"}
RUNNING = {"containerStatuses": [{"name": "model", "restartCount": 0}]}


@pytest.mark.parametrize(
    ("status", "ready_at"),
    [
        pytest.param(
            {"conditions": [{"type": "Ready", "status": "True", **SINCE}], **RUNNING}, 1767225780.0, id="ready"
        ),
        pytest.param({"conditions": [{"type": "Ready", "status": "False", **SINCE}], **RUNNING}, None, id="not ready"),
        pytest.param({"conditions": [{"type": "PodScheduled", "status": "True", **SINCE}]}, None, id="only scheduled"),
        pytest.param(
            {"conditions": [{"type": "Ready", "status": "True"}]}, None, id="the server does not say since when"
        ),
        pytest.param(
            {
                "conditions": [{"type": "Ready", "status": "True", **SINCE}],
                "containerStatuses": [{"name": "model", "restartCount": 1}],
            },
            None,
            id="crashed and became ready again",
        ),
        pytest.param(
            {
                "conditions": [{"type": "Ready", "status": "True", **SINCE}],
                **RUNNING,
                "initContainerStatuses": [{"name": "sidecar", "restartCount": 2}],
            },
            None,
            id="its sidecar crashed",
        ),
        pytest.param({}, None, id="no status"),
    ],
)
def test_pod_creation_and_ready_times_are_parsed(policy, status, ready_at):
    made = policy(scaling=SCALING)
    item = {"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}, "status": status}
    (pod,) = read(made, answers={PODS: {"items": [item]}})[1][made.key].pods.value
    assert (pod.created_at, pod.ready_at) == (1767225600.0, ready_at)


@pytest.mark.parametrize(("status", "scheduled_at"), [("True", 1767225600.0), ("False", None)])
def test_the_time_at_which_a_pod_got_its_node_is_parsed(policy, status, scheduled_at):
    made = policy(scaling=SCALING)
    condition = {"type": "PodScheduled", "status": status, "lastTransitionTime": "2026-01-01T00:00:00Z"}
    item = {"metadata": {"name": "a"}, "status": {"conditions": [condition]}}
    (pod,) = read(made, answers={PODS: {"items": [item]}})[1][made.key].pods.value
    assert pod.scheduled_at == scheduled_at


def test_calls_are_shared_by_policies(policy):
    policies = [policy(f"p{i}", scaling=SCALING) for i in range(10)]
    kube, views, _ = read(*policies)
    assert len(kube.asked) == len({path for path, _ in kube.asked})
    assert len(views) == 10


def test_policy_that_needs_no_kubernetes_makes_no_calls(policy):
    made = policy(endpoint="http://{instance}")
    kube, views, _ = read(made)
    assert kube.asked == []
    assert (views[made.key].hpa, views[made.key].pods) == (NotAsked(), NotAsked())


@pytest.mark.parametrize("is_malformed", [False, True])
def test_workloads_share_one_list_of_only_their_pods_unless_that_fails(policy, is_malformed):
    selectors = {"a": "app=a,tier=x", "b": "app=b,tier=y", "c": "app=c,tier notin (y)"}
    pods = [
        {"metadata": {"name": app + tier, "labels": {"app": app, "tier": tier}}, "spec": {"containers": []}}
        for app in "abcd"
        for tier in "xy"
    ]
    if is_malformed:
        pods[1]["status"] = "not an object"
    lists = []

    def get(path, query=None, **_):
        if path.endswith("/scale"):
            return scale() | {"status": {"replicas": 3, "selector": selectors[path.split("/")[-2]]}}
        if path != PODS:
            return {"items": []}
        lists.append(query["labelSelector"])
        return {"items": [pod for pod in pods if matches_labels(lists[-1], pod["metadata"]["labels"])]}

    policies = [policy(name=name, scaling={"scaleTargetRef": {"name": name}}) for name in selectors]
    views, problems = read_kubernetes(SimpleNamespace(get=get), policies, Deadline.after(5, VirtualClock()))
    assert [[pod.name for pod in views[each.key].pods.value] for each in policies] == [["ax"], ["by"], ["cx"]]
    assert (lists[0], len(lists), problems) == ("app in (a,b),tier in (x,y)", 4 if is_malformed else 2, [])


def test_pods_are_listed_with_pagination():
    class Paged:
        def get(self, _path, *, query, **_):
            first = int(query.get("continue") or 0)
            items = [{"metadata": {"name": f"pod-{first + i}"}, "spec": {"containers": []}} for i in range(PAGE_SIZE)]
            return {"items": items, "metadata": {"continue": str(first + PAGE_SIZE)} if first < 2 * PAGE_SIZE else {}}

    pods = read_pods(Paged(), ["models"], {"app": "svc"}, Deadline.after(5, VirtualClock()))
    assert len({pod.name for pod in pods["models"].value}) == 3 * PAGE_SIZE


@pytest.mark.parametrize(("policies", "pod_lists"), [(1, 1), (25, 1), (100, 4)])
def test_policies_without_scaling_share_their_calls_and_list_only_their_services_pods(policy, policies, pod_lists):
    names = [f"svc-{number}" for number in range(policies)]
    made = [policy(name, selector={"service": name}, endpoint="http://{pod_ip}:80") for name in names]
    services = [{"metadata": {"name": name}, "spec": {"selector": {"app": name}}} for name in [*names, "unrelated"]]
    kube = stub_kube({"/api/v1/namespaces/models/services": {"items": services}})
    scopes = {each.key: PodScope() for each in made}
    read_kubernetes(kube, made, Deadline.after(5, VirtualClock()), scopes=scopes)
    selectors = [query["labelSelector"] for path, query in kube.asked if path == PODS]
    assert (len(selectors), len(kube.asked)) == (pod_lists, pod_lists + 1)
    listed = {name for name in [*names, "unrelated"] for each in selectors if matches_labels(each, {"app": name})}
    assert listed == set(names)


def test_absent_target_is_known_absent_and_its_pods_are_unknown(policy):
    made = policy(scaling=SCALING)
    _, views, problems = read(made, answers={SCALE: NotFound("Kubernetes", "no such object")})
    assert views[made.key].scale == Known(None)
    assert views[made.key].pods == Unknown("Deployment models/svc does not exist")
    assert problems == []


def test_omitted_scale_replicas_mean_zero(policy):
    made = policy(scaling=SCALING)
    _, views, _ = read(made, answers={SCALE: {"spec": {}, "status": {"replicas": 0, "selector": "app=svc"}}})
    assert views[made.key].scale == Known(ScaleView(0, 0))


def test_one_forbidden_call_does_not_affect_other_reads(policy):
    made = policy(scaling=SCALING)
    _, views, problems = read(made, answers={HPAS: Denied("Kubernetes", "may not list horizontalpodautoscalers")})
    assert isinstance(views[made.key].hpa, Unknown)
    assert views[made.key].scale == Known(ScaleView(3, 3))
    assert [(problem, problem.partial) for problem in problems] == [
        ("Kubernetes: may not list horizontalpodautoscalers", True)
    ]


def test_every_policy_is_eventually_read_under_a_short_deadline(policy):
    targets = [f"svc-{i}" for i in range(4)]
    policies = [policy(name, scaling={"scaleTargetRef": {"name": name}}) for name in targets]
    answers = {SCALE.replace("svc", name): scale() for name in targets}
    read_once = set()
    for _ in range(100):
        kube = stub_kube(answers)
        clock = SimpleNamespace(monotonic=kube.asked.__len__)  # each call takes a second
        views, (problem,) = read_kubernetes(kube, policies, Deadline(5, clock))  # the calls of one policy
        read_once |= {
            key for key, view in views.items() if (view.scale, view.pods) == (Known(ScaleView(3, 3)), Known(()))
        }
        assert problem.partial
    assert len(read_once) == 4


def test_unreachable_api_server_is_called_once_per_tick(policy):
    policies = [policy(f"p{i}", scaling=SCALING) for i in range(3)]
    kube, views, problems = read(*policies, answers={HPAS: Unreachable("Kubernetes", "connection refused")})
    assert len(kube.asked) == 1
    assert all(isinstance(view.pods, Unknown) and isinstance(view.scale, Unknown) for view in views.values())
    assert [(problem, problem.partial) for problem in problems] == [("Kubernetes: connection refused", False)]


def test_malformed_response_is_unknown(policy):
    made = policy(scaling=SCALING)
    _, views, problems = read(made, answers={HPAS: {"kind": "Status"}})
    assert isinstance(views[made.key].hpa, Unknown)
    assert len(problems) == 1


@pytest.mark.parametrize(
    "odd",
    [
        {"maxReplicas": "10"},
        {"maxReplicas": 10**400},
        {"minReplicas": -1},
        {"minReplicas": 11},
        {"scaleTargetRef": {"kind": "Deployment", "name": "\ud800"}},
        {"metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": True}}}]},
    ],
    ids=str,
)
def test_mistyped_hpa_is_unknown_to_its_own_policy_only(policy, odd):
    theirs, ours = (
        policy("theirs", scaling={**SCALING, "scaleTargetRef": {"name": "other"}}),
        policy("ours", scaling=SCALING),
    )
    _, views, _ = read(theirs, ours, answers={HPAS: {"items": [hpa("theirs", "other", spec=odd), hpa()]}})
    assert isinstance(views[theirs.key].hpa, Unknown)
    assert views[ours.key].hpa.value.spec.max_replicas == 10


def test_list_of_the_wrong_kind_does_not_prove_the_hpa_absent(policy):
    made = policy(scaling=SCALING)
    _, views, _ = read(made, answers={HPAS: {"kind": "PodList", "items": []}})
    assert isinstance(views[made.key].hpa, Unknown)


KEDA = {"scaleTargetRef": {"kind": "ScaledObject", "name": "so"}}


def scaled_object(kind=None, marks=None, **spec):
    return {
        "kind": "ScaledObject",
        "metadata": {"name": "so", "namespace": "models", "resourceVersion": "7", "annotations": marks},
        "spec": {"scaleTargetRef": {"name": "svc", **({"kind": kind} if kind else {})}, **spec},
        "status": {"hpaName": "keda-hpa-so"},
    }


def read_keda(policy, *items):
    made = hpa("keda-hpa-so", status={"currentReplicas": 4, "desiredReplicas": 5})
    made_policy = policy(scaling=KEDA)
    answers = {HPAS: {"items": [made]}, SCALED_OBJECTS: {"items": list(items)}}
    return read(made_policy, answers=answers)[1][made_policy.key]


@pytest.mark.parametrize(
    ("item", "bounds", "least"),
    [
        pytest.param(scaled_object(), (0, 100), 0, id="KEDA's defaults"),
        pytest.param(scaled_object(minReplicaCount=2, maxReplicaCount=8), (2, 8), None, id="as given"),
        pytest.param(scaled_object(minReplicaCount=4, idleReplicaCount=1), (4, 100), 2, id="above the idle ones"),
        pytest.param(
            scaled_object(minReplicaCount=4, marks={"trimtab/original": '{"minReplicas": 0, "maxReplicas": 9}'}),
            (4, 100),
            0,
            id="raised from 0 by Trimtab",
        ),
    ],
)
def test_a_scaled_object_has_its_own_bounds_and_the_status_of_its_hpa(policy, item, bounds, least):
    view = read_keda(policy, item).hpa.value
    assert (view.spec.min_replicas, view.spec.max_replicas) == bounds
    assert (view.spec.target_kind, view.spec.target_name) == ("Deployment", "svc")
    assert (view.current_replicas, view.desired_replicas, view.idle_min_replicas) == (4, 5, least)
    assert view.foreign_owner is None


def test_absent_scaled_object_is_known_to_be_absent(policy):
    gone = read_keda(policy)
    assert (gone.hpa, gone.scale) == (Known(None), Known(None))


LWS = "/apis/leaderworkerset.x-k8s.io/v1"
SERVED = {
    "kind": "APIResourceList",
    "resources": [
        {"name": "leaderworkersets", "kind": "LeaderWorkerSet"},
        {"name": "leaderworkersets/scale", "kind": "Scale"},
    ],
}


def test_any_kind_with_a_scale_subresource_is_found_by_api_discovery(policy):
    made = policy(scaling={"scaleTargetRef": {"kind": "LeaderWorkerSet", "name": "svc"}})
    spec = {"scaleTargetRef": {"apiVersion": LWS.removeprefix("/apis/"), "kind": "LeaderWorkerSet", "name": "svc"}}
    found = {
        LWS: SERVED,
        f"{LWS}/namespaces/models/leaderworkersets/svc/scale": scale(5),
        HPAS: {"items": [hpa(spec=spec)]},
    }
    kube, views, problems = read(made, answers=found)
    assert problems == []
    assert views[made.key].scale == Known(ScaleView(5, 5))
    assert views[made.key].hpa.value.name == "svc-hpa"
    assert (PODS, {"labelSelector": "app=svc", **PAGES}) in kube.asked


@pytest.mark.parametrize(
    "answer", [NotFound("Kubernetes", "none"), Denied("Kubernetes", "no"), {"resources": []}], ids=str
)
def test_unreadable_workload_falls_back_to_the_hpas_replica_count(policy, answer):
    made = policy(scaling=KEDA)
    rollout = {"scaleTargetRef": {"apiVersion": "argoproj.io/v1alpha1", "kind": "Rollout", "name": "svc"}}
    run = hpa("keda-hpa-so", status={"currentReplicas": 4, "desiredReplicas": 5})
    answers = {HPAS: {"items": [run]}, SCALED_OBJECTS: {"items": [scaled_object(**rollout)]}}
    view = read(made, answers=answers | {"/apis/argoproj.io/v1alpha1": answer})[1][made.key]
    assert view.scale == Known(ScaleView(5, 4))
    assert view.pods == Known(())


@pytest.mark.parametrize(
    ("mark", "value", "paused"),
    [
        ("autoscaling.keda.sh/paused", "true", True),
        ("autoscaling.keda.sh/paused", "0", False),
        ("autoscaling.keda.sh/paused", "False", False),
        ("autoscaling.keda.sh/paused-replicas", "false", True),
        ("autoscaling.keda.sh/paused-replicas", "3", True),
    ],
)
def test_keda_pause_annotations_are_detected(policy, mark, value, paused):
    view = read_keda(policy, scaled_object(marks={mark: value})).hpa.value
    assert (view.paused is not None) is paused


@pytest.mark.parametrize(("ready", "low", "told"), [("False", 8, True), ("False", 1, False), ("True", 8, False)])
def test_bounds_that_keda_does_not_propagate_are_reported(policy, ready, low, told):
    item = scaled_object(minReplicaCount=low, maxReplicaCount=10)
    item["status"]["conditions"] = [{"type": "Ready", "status": ready, "message": "error creating kafka scaler"}]
    made = hpa("keda-hpa-so", spec={"minReplicas": 1})
    mine = policy(scaling=KEDA)
    _, _, problems = read(mine, answers={HPAS: {"items": [made]}, SCALED_OBJECTS: {"items": [item]}})
    assert [problem.policy for problem in problems] == [mine.key] * told
    assert all("8 to 10, its HPA still has 1 to 10): error creating kafka scaler" in str(p) for p in problems)
