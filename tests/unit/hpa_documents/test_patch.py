"""Building the patches that create, adopt, update and release an HPA."""

import json
import re

import pytest

from trimtab_controller.hpa_documents import give_back, patch
from trimtab_controller.hpa_documents.parse import owns, parse_autoscaler, seen_by_policy
from trimtab_controller.model.plan import HpaWrite
from trimtab_controller.model.snapshot import HpaSpec, ResourceTarget

POLICY = "models/svc"
NOW = 1_790_000_000.0
TARGETS = (ResourceTarget("cpu", 70), ResourceTarget("memory", 80))
BEFORE = HpaSpec("Deployment", "svc", 2, 10, TARGETS)


def resource(name, percent):
    return {
        "type": "Resource",
        "resource": {"name": name, "target": {"type": "Utilization", "averageUtilization": percent}},
    }


QUEUE_METRIC = {
    "type": "External",
    "external": {"metric": {"name": "queue"}, "target": {"type": "Value", "value": "30"}},
}


def make_live(**changes):
    live = {
        "metadata": {"name": "hpa", "namespace": "models", "uid": "u-1", "resourceVersion": "41"},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "svc"},
            "minReplicas": 2,
            "maxReplicas": 10,
            "metrics": [resource("cpu", 70), QUEUE_METRIC, resource("memory", 80)],
        },
        "status": {"currentReplicas": 4, "desiredReplicas": 4},
    }
    for path, value in changes.items():
        part, _, name = path.partition("__")
        live[part][name] = value
    return seen_by_policy(parse_autoscaler(live), POLICY)


def make_write(minimum=2, maximum=10, before=BEFORE, targets=TARGETS):
    return HpaWrite("models", "hpa", before, HpaSpec("Deployment", "svc", minimum, maximum, targets), "because")


def test_foreign_metrics_are_preserved_in_order():
    live = make_live()
    body = patch.apply_body(make_write(targets=(ResourceTarget("cpu", 60), ResourceTarget("memory", 80))), POLICY, live)
    assert body["spec"]["metrics"] == [resource("cpu", 60), QUEUE_METRIC, resource("memory", 80)]


def test_a_target_that_the_plan_drops_is_dropped_and_a_new_one_is_added():
    only_cpu = (ResourceTarget("cpu", 70),)
    assert patch.apply_body(make_write(targets=only_cpu), POLICY, make_live())["spec"]["metrics"] == [
        resource("cpu", 70),
        QUEUE_METRIC,
    ]
    live = make_live(spec__metrics=[QUEUE_METRIC])
    assert patch.apply_body(make_write(), POLICY, live)["spec"]["metrics"] == [
        QUEUE_METRIC,
        resource("cpu", 70),
        resource("memory", 80),
    ]


def test_a_new_hpa_is_labelled_as_ours_and_has_no_original():
    body = patch.apply_body(make_write(before=None), POLICY, None)
    assert body["metadata"] == {
        "name": "hpa",
        "namespace": "models",
        "annotations": {"trimtab/policy": POLICY},
        "labels": {"app.kubernetes.io/managed-by": "trimtab"},
    }
    assert body["spec"]["scaleTargetRef"] == {"apiVersion": "apps/v1", "kind": "Deployment", "name": "svc"}


def test_an_adopted_hpa_keeps_the_bounds_that_it_was_found_with():
    live = make_live()
    body = patch.apply_body(make_write(minimum=4), POLICY, live)
    original = body["metadata"]["annotations"]["trimtab/original"]
    assert json.loads(original) == {"minReplicas": 2, "maxReplicas": 10, "cpu": 70, "memory": 80}
    assert "labels" not in body["metadata"]
    assert body["metadata"]["resourceVersion"] == "41"
    later = make_live(spec__minReplicas=4, metadata__annotations={"trimtab/original": original})
    assert (
        patch.apply_body(make_write(minimum=6), POLICY, later)["metadata"]["annotations"]["trimtab/original"]
        == original
    )


def test_created_hpa_keeps_its_label_and_records_no_original():
    live = make_live(metadata__labels={"app.kubernetes.io/managed-by": "trimtab"})
    metadata = patch.apply_body(make_write(minimum=3), POLICY, live)["metadata"]
    assert metadata["labels"] == {"app.kubernetes.io/managed-by": "trimtab"}
    assert set(metadata["annotations"]) == {"trimtab/policy"}


@pytest.mark.parametrize(
    ("live", "write", "words"),
    [
        pytest.param(None, make_write(), "gone since it was read", id="gone"),
        pytest.param(make_live(), make_write(before=None), "exists by now", id="exists"),
        pytest.param(make_live(metadata__deletionTimestamp="now"), make_write(), "being deleted", id="deleting"),
        pytest.param(
            make_live(metadata__ownerReferences=[{"kind": "ScaledObject", "name": "so"}]),
            make_write(),
            "belongs to KEDA ScaledObject so",
            id="keda-owner",
        ),
        pytest.param(
            make_live(metadata__labels={"scaledobject.keda.sh/name": "so"}),
            make_write(),
            "belongs to KEDA ScaledObject so",
            id="keda-label",
        ),
        pytest.param(
            make_live(metadata__labels={"app.kubernetes.io/managed-by": "keda-operator"}),
            make_write(),
            "belongs to KEDA",
            id="keda-managed",
        ),
        pytest.param(
            make_live(metadata__ownerReferences=[{"kind": "Rollout", "name": "r", "controller": True}]),
            make_write(),
            "belongs to Rollout r",
            id="owner",
        ),
        pytest.param(
            make_live(metadata__annotations={"trimtab/policy": "models/other"}),
            make_write(),
            "belongs to Trimtab policy models/other",
            id="other-policy",
        ),
        pytest.param(
            make_live(spec__scaleTargetRef={"kind": "Deployment", "name": "other"}),
            make_write(),
            "scales Deployment other, the policy says Deployment svc",
            id="other-target",
        ),
        pytest.param(
            make_live(spec__minReplicas=3), make_write(), "changed since it was read: min 2, .* -> min 3", id="moved"
        ),
        pytest.param(
            make_live(spec__metrics=[resource("cpu", 50)]),
            make_write(),
            "changed since it was read",
            id="metrics-moved",
        ),
        pytest.param(
            make_live(metadata__annotations={"trimtab/paused": "true"}),
            make_write(),
            "paused by trimtab/paused",
            id="paused",
        ),
        pytest.param(
            make_live(metadata__annotations={"trimtab/paused": str(NOW + 60)}), make_write(), "paused until", id="until"
        ),
        pytest.param(
            make_live(metadata__annotations={"trimtab/paused": "out"}), make_write(minimum=4), "paused", id="paused-out"
        ),
        pytest.param(
            make_live(metadata__annotations={"trimtab/paused": "in"}), make_write(maximum=8), "paused", id="paused-in"
        ),
        pytest.param(
            make_live(status__currentReplicas=9),
            make_write(maximum=8),
            "9 replicas run, maxReplicas 8",
            id="max-below-running",
        ),
        pytest.param(
            make_live(status__desiredReplicas=9), make_write(maximum=8), "9 replicas run", id="max-below-desired"
        ),
    ],
)
def test_unsafe_write_is_refused_with_a_reason(live, write, words):
    assert re.search(words, patch.write_objection(live, write, NOW) or "")


@pytest.mark.parametrize(
    ("live", "write"),
    [
        pytest.param(make_live(), make_write(minimum=4), id="raise-min"),
        pytest.param(make_live(), make_write(maximum=8), id="lower-max-above-running"),
        pytest.param(make_live(status__currentReplicas=14), make_write(maximum=12), id="raise-max-while-more-run"),
        pytest.param(
            make_live(metadata__annotations={"trimtab/paused": "in"}), make_write(minimum=4), id="paused-in-raises"
        ),
        pytest.param(
            make_live(metadata__annotations={"trimtab/paused": "false"}), make_write(minimum=4), id="unpaused"
        ),
        pytest.param(
            make_live(metadata__annotations={"trimtab/paused": str(NOW - 1)}), make_write(), id="pause-is-over"
        ),
        pytest.param(None, make_write(before=None), id="create"),
    ],
)
def test_safe_write_is_not_refused(live, write):
    assert patch.write_objection(live, write, NOW) is None


def test_an_unknown_number_of_replicas_freezes_max():
    live = make_live(status__currentReplicas=None, status__desiredReplicas=None)
    assert "is not known" in patch.write_objection(live, make_write(maximum=9), NOW)
    assert patch.write_objection(live, make_write(maximum=12), NOW) is None


OWNED = {"f:spec": {"f:minReplicas": {}, "f:metrics": {}}, "f:metadata": {"f:annotations": {"f:trimtab/policy": {}}}}


@pytest.mark.parametrize(
    ("entry", "field", "expected"),
    [
        pytest.param({}, "minReplicas", True, id="ours"),
        pytest.param({}, "metrics", True, id="ours, a list as a whole"),
        pytest.param({}, "maxReplicas", False, id="taken by another"),
        pytest.param({"manager": "kubectl"}, "minReplicas", False, id="another manager's entry"),
        pytest.param({"operation": "Update"}, "minReplicas", False, id="our name, but no apply"),
        pytest.param({"fieldsV1": None}, "minReplicas", False, id="an entry without fields"),
    ],
)
def test_field_ownership_of_the_last_apply_is_detected(entry, field, expected):
    ours = {"manager": "trimtab", "operation": "Apply", "fieldsV1": OWNED}
    live = make_live(metadata__managedFields=[{"manager": "helm", "operation": "Update"}, {**ours, **entry}])
    assert owns(live, field) is expected


ORIGINAL = {"minReplicas": 2, "maxReplicas": 10, "cpu": 70, "memory": 80}
OURS = {"manager": "trimtab", "operation": "Apply", "fieldsV1": {"f:spec": {"f:minReplicas": {}}}}
THEIRS = {"manager": "kubectl-client-side-apply", "operation": "Update", "fieldsV1": {"f:spec": {"f:maxReplicas": {}}}}
MARKS = {
    "trimtab/policy": POLICY,
    "trimtab/original": "{}",
    "trimtab/installation": "here",
    "example.com/team": "vision",
}


def removed(operations):
    return {o["path"].rpartition("/")[2].replace("~1", "/") for o in operations if o["op"] == "remove"}


@pytest.mark.parametrize(
    ("managers", "last"),
    [
        pytest.param([OURS, THEIRS], {"op": "remove", "path": "/metadata/managedFields/0"}, id="shared"),
        pytest.param(
            [OURS], {"op": "replace", "path": "/metadata/managedFields", "value": [{}]}, id="alone: that resets it"
        ),
    ],
)
def test_release_removes_only_trimtabs_annotations_and_managed_fields(managers, last):
    live = make_live(metadata__annotations=MARKS, metadata__managedFields=managers)
    operations = give_back.release_patch(live, renamed=False)
    assert operations[0] == {"op": "test", "path": "/metadata/resourceVersion", "value": "41"}
    assert removed(operations) - {"0"} == set(MARKS) - {"example.com/team"}
    assert operations[-1] == last
    assert all(o["path"].startswith("/metadata/") for o in operations)


def test_release_of_a_created_hpa_also_removes_its_label():
    label = {"app.kubernetes.io/managed-by": "trimtab"}
    live = make_live(metadata__annotations=MARKS, metadata__labels=label, metadata__managedFields=[OURS])
    assert "app.kubernetes.io/managed-by" in removed(give_back.release_patch(live, renamed=False))


def test_renamed_policy_keeps_the_recorded_original_bounds():
    live = make_live(metadata__annotations=MARKS, metadata__managedFields=[OURS])
    operations = give_back.release_patch(live, renamed=True)
    assert removed(operations) == {"trimtab/policy"}
    assert len(operations) == 2


def test_the_installation_is_written_when_it_is_known():
    annotations = patch.apply_body(make_write(), POLICY, make_live(), "trimtab-system")["metadata"]["annotations"]
    assert annotations["trimtab/installation"] == "trimtab-system"
    assert "trimtab/installation" not in patch.apply_body(make_write(), POLICY, make_live())["metadata"]["annotations"]


def left_over(*ours, least=6, most=14, running=4, **original):
    entry = {"manager": "trimtab", "operation": "Apply", "fieldsV1": {"f:spec": {f"f:{name}": {} for name in ours}}}
    marks = {"trimtab/policy": POLICY, "trimtab/original": json.dumps({**ORIGINAL, **original})}
    return make_live(
        spec__minReplicas=least,
        spec__maxReplicas=most,
        status__currentReplicas=running,
        metadata__annotations=marks,
        metadata__managedFields=[entry],
    )


BOTH = ("minReplicas", "maxReplicas")


@pytest.mark.parametrize(
    ("live", "bounds"),
    [
        pytest.param(left_over(*BOTH), {"minReplicas": 2, "maxReplicas": 10}, id="as it was found"),
        pytest.param(left_over(*BOTH, running=12), {"minReplicas": 2, "maxReplicas": 12}, id="max not below what runs"),
        pytest.param(left_over("minReplicas"), {"minReplicas": 2}, id="max is its owner's again"),
        pytest.param(
            left_over("minReplicas", least=4, most=5, minReplicas=8),
            {"minReplicas": 5},
            id="min not above the owner's new max",
        ),
        pytest.param(left_over("maxReplicas", least=12), {"maxReplicas": 12}, id="max not below the owner's new min"),
        pytest.param(left_over(), {}, id="all is its owner's again"),
        pytest.param(left_over(*BOTH, minReplicas="two"), {}, id="what it was is not known"),
    ],
)
def test_restored_bounds_force_no_scaling_beyond_the_original_ones(live, bounds):
    operations, words = give_back.restore_patch(live)
    sent = {o["path"].removeprefix("/spec/"): o["value"] for o in operations if o["op"] == "add"}
    assert sent == bounds
    assert ("stays as it is" in words) == (not bounds)
