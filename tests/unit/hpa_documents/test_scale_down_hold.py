"""When Trimtab disables an autoscaler's scale-down, what it writes for that, and what it removes again."""

import json
from dataclasses import replace

import pytest
from test_ownership import entry, ours

from trimtab_controller.hpa_documents import give_back, patch, scale_down_hold
from trimtab_controller.hpa_documents.behavior import UNTHROTTLED_UP_POLICIES
from trimtab_controller.hpa_documents.parse import (
    HOLD_ENDED,
    LAST_APPLIED,
    MANAGED_BY,
    ORIGINAL,
    PAUSED,
    SCALE_DOWN_HOLD,
    parse_autoscaler,
)
from trimtab_controller.hpa_documents.scale_down_hold import Fleet, HoldChange, due_change
from trimtab_controller.hpa_model.behavior import History, normalize_recommendation, parse_behavior
from trimtab_controller.model.plan import HpaWrite

SET, RELEASE = HoldChange.SET, HoldChange.RELEASE
AT_MINIMUM = Fleet(replicas=4, minimum=4, is_guarded=True)
KUBECTL = entry("kubectl-client-side-apply", "scaleTargetRef")
MARK = {SCALE_DOWN_HOLD: scale_down_hold.EXPLANATION}
HOLD = {"scaleUp": {"policies": UNTHROTTLED_UP_POLICIES}, "scaleDown": {"selectPolicy": "Disabled"}}
DISABLED = {"scaleDown": {"selectPolicy": "Disabled"}}
WINDOW = {"stabilizationWindowSeconds": 7}


def with_defaults(up=None, **down):
    """Return a `behavior` as the API server stores it."""
    double = {"type": "Percent", "value": 100, "periodSeconds": 15}
    policies = up or [{"type": "Pods", "value": 4, "periodSeconds": 15}, double]
    return {
        "scaleUp": {"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": policies},
        "scaleDown": {"selectPolicy": "Max", "policies": [double], **down},
    }


def select_owner(manager, operation="Update", directions=("scaleDown",)):
    owned = {"f:behavior": {f"f:{direction}": {"f:selectPolicy": {}} for direction in directions}}
    return entry(manager, operation=operation) | {"fieldsV1": {"f:spec": owned}}


def applied(**spec):
    return {LAST_APPLIED: json.dumps({"spec": spec})}


def live(*entries, minimum=4, annotations=(), kind="HorizontalPodAutoscaler", labels=None, desired=4, **spec):
    """Return an autoscaler that kubectl deploys with a minimum of 1, which Trimtab has raised."""
    names = ("minReplicaCount", "maxReplicaCount") if kind == "ScaledObject" else ("minReplicas", "maxReplicas")
    marks = {"trimtab/policy": "models/web", ORIGINAL: json.dumps({"minReplicas": 1, "maxReplicas": 10})}
    metadata = {
        "name": "web",
        "resourceVersion": "1",
        "labels": labels,
        "annotations": marks | applied(**{names[0]: 1}) | dict(annotations),
        "managedFields": [ours(*names[:1] * (minimum > 1)), KUBECTL, *entries],
    }
    spec |= {"scaleTargetRef": {"name": "web"}, names[0]: minimum, names[1]: 10}
    return parse_autoscaler({"kind": kind, "metadata": metadata, "spec": spec, "status": {"desiredReplicas": desired}})


def held(*entries, annotations=(), **fields):
    fields.setdefault("behavior", with_defaults(UNTHROTTLED_UP_POLICIES, selectPolicy="Disabled"))
    return live(*entries or [select_owner("trimtab", "Apply")], annotations=MARK | dict(annotations), **fields)


def held_scaled_object(**config):
    advanced = {"horizontalPodAutoscalerConfig": {"behavior": HOLD, **config}}
    owned = {"f:advanced": {"f:horizontalPodAutoscalerConfig": select_owner("")["fieldsV1"]["f:spec"]}}
    owner = ours() | {"fieldsV1": {"f:spec": owned}}
    return live(owner, kind="ScaledObject", annotations=MARK, advanced=advanced)


def apply(view, minimum, **options):
    write = HpaWrite("models", "web", view.spec, replace(view.spec, min_replicas=minimum), "")
    return patch.apply_body(write, "models/web", view, **options)


@pytest.mark.parametrize(
    ("view", "fleet", "change"),
    [
        pytest.param(live(), AT_MINIMUM, SET, id="at a raised minimum"),
        pytest.param(live(kind="ScaledObject"), AT_MINIMUM, SET, id="a ScaledObject"),
        pytest.param(live(minimum=1, desired=1), Fleet(1, 4, True), SET, id="about to be raised"),
        pytest.param(live(behavior=with_defaults(**WINDOW)), AT_MINIMUM, SET, id="with its own window"),
        pytest.param(live(annotations={PAUSED: "in"}), AT_MINIMUM, SET, id="only decreases are paused"),
        pytest.param(live(kind="PodAutoscaler"), AT_MINIMUM, None, id="a kind without a behavior"),
        pytest.param(live(labels={MANAGED_BY: "trimtab"}), AT_MINIMUM, None, id="created by Trimtab"),
        pytest.param(live(annotations=applied()), AT_MINIMUM, None, id="the manifest omits the minimum"),
        pytest.param(live(minimum=1, desired=1), Fleet(1, 1, True), None, id="the owner's minimum"),
        pytest.param(live(), Fleet(4, 4, False), None, id="the minimum would not be restored"),
        pytest.param(live(behavior=with_defaults(selectPolicy="Min")), AT_MINIMUM, None, id="the owner's policy"),
        pytest.param(live(behavior=with_defaults(selectPolicy="Disabled")), None, None, id="the owner's Disabled"),
        pytest.param(held(), AT_MINIMUM, None, id="already held"),
        pytest.param(held(), Fleet(4, 4, False), None, id="held while not steered"),
        pytest.param(held(minimum=1), AT_MINIMUM, None, id="reset, and about to be restored"),
        pytest.param(held(minimum=1, annotations=applied()), AT_MINIMUM, None, id="reset by leaving the manifest"),
        pytest.param(held(), Fleet(4, 3, True), None, id="a lower minimum was not written"),
        pytest.param(held(behavior=None), AT_MINIMUM, SET, id="removed by a deployment"),
        pytest.param(held(), Fleet(5, 4, True), RELEASE, id="the replicas exceed the minimum"),
        pytest.param(held(desired=5), AT_MINIMUM, RELEASE, id="the HPA has just scaled up"),
        pytest.param(held(minimum=1), Fleet(4, 1, True), RELEASE, id="reset, and not restored"),
        pytest.param(held(annotations={PAUSED: "true"}), AT_MINIMUM, RELEASE, id="paused"),
        pytest.param(held(annotations=applied()), AT_MINIMUM, RELEASE, id="the manifest has lost the minimum"),
        pytest.param(held(select_owner("helm", "Apply")), AT_MINIMUM, RELEASE, id="the owner has taken it over"),
        pytest.param(held(), None, RELEASE, id="observe"),
        pytest.param(live(annotations={SCALE_DOWN_HOLD: HOLD_ENDED}), None, None, id="already ended"),
    ],
)
def test_the_hold_lasts_while_the_fleet_stands_at_a_minimum_that_a_deployment_may_reset(view, fleet, change):
    assert due_change(view, fleet, 0.0) is change


BOTH = ("scaleUp", "scaleDown")
MAX = {"scaleDown": {"selectPolicy": "Max"}}


@pytest.mark.parametrize(
    ("view", "is_chosen"),
    [
        pytest.param(live(select_owner("helm", directions=BOTH), behavior=with_defaults()), False, id="a default"),
        pytest.param(
            live(select_owner("kubectl-patch", directions=BOTH), behavior=with_defaults()),
            False,
            id="a patch's default",
        ),
        pytest.param(live(select_owner("kubectl-patch"), behavior=with_defaults()), True, id="patched to Max"),
        pytest.param(live(select_owner("helm", "Apply"), behavior=with_defaults()), True, id="Max, server-side"),
        pytest.param(live(annotations=applied(behavior=MAX), behavior=with_defaults()), True, id="Max, client-side"),
        pytest.param(
            live(kind="ScaledObject", advanced={"horizontalPodAutoscalerConfig": {"behavior": MAX}}),
            True,
            id="Max, in a kind without defaults",
        ),
        pytest.param(held(), False, id="Trimtab's"),
        pytest.param(held(select_owner("velero", directions=BOTH)), False, id="Trimtab's, from a backup"),
        pytest.param(held(select_owner("kubectl-edit", directions=BOTH)), True, id="Disabled by a person"),
        pytest.param(held(annotations=applied(behavior=DISABLED)), True, id="Disabled, client-side, during a hold"),
    ],
)
def test_a_select_policy_is_the_owners_unless_it_is_a_default_or_the_hold(view, is_chosen):
    assert view.has_own_select_policy is is_chosen


@pytest.mark.parametrize(
    ("view", "removed", "window"),
    [
        pytest.param(held(), ["behavior"], None, id="with the server's defaults"),
        pytest.param(
            held(behavior=with_defaults(selectPolicy="Disabled", **WINDOW)),
            ["behavior/scaleDown/selectPolicy"],
            7,
            id="beside the owner's window",
        ),
        pytest.param(
            held(behavior=with_defaults(UNTHROTTLED_UP_POLICIES, selectPolicy="Disabled", **WINDOW)),
            ["behavior/scaleDown/selectPolicy", "behavior/scaleUp/policies"],
            7,
            id="a window that was added during the hold",
        ),
        pytest.param(
            held(behavior=with_defaults(selectPolicy="Min", **WINDOW)), [], 7, id="replaced by the owner's policy"
        ),
        pytest.param(live(behavior=with_defaults(**WINDOW)), [], 7, id="never held"),
        pytest.param(held_scaled_object(), ["advanced"], None, id="a ScaledObject"),
        pytest.param(
            held_scaled_object(name="web"),
            ["advanced/horizontalPodAutoscalerConfig/behavior"],
            None,
            id="a ScaledObject that names its HPA",
        ),
    ],
)
def test_decisions_and_a_release_see_the_behavior_without_the_hold(view, removed, window):
    assert "Disabled" not in str(view.behavior)
    assert (view.behavior and view.behavior["scaleDown"]["stabilizationWindowSeconds"]) == window
    operations, _ = give_back.restore_patch(give_back.keeping_bounds(view))
    assert [each["path"].removeprefix("/spec/") for each in operations if each["op"] == "remove"] == removed


@pytest.mark.parametrize(
    ("body", "behavior", "is_marked"),
    [
        pytest.param(apply(live(), 5), None, False, id="a raise does not depend on the hold"),
        pytest.param(apply(live(), 4, sets_hold=True), HOLD, True, id="set"),
        pytest.param(apply(live(behavior=with_defaults()), 4, sets_hold=True), DISABLED, True, id="set in a behavior"),
        pytest.param(apply(held(), 4), HOLD, True, id="the same minimum keeps it"),
        pytest.param(apply(held(minimum=1), 4), HOLD, True, id="a restore keeps it"),
        pytest.param(apply(held(), 3), None, False, id="a lower minimum ends it"),
        pytest.param(apply(held(select_owner("velero")), 3), HOLD, True, id="one from a backup needs a patch"),
        pytest.param(apply(held(annotations=applied(behavior=DISABLED)), 3), DISABLED, False, id="the owner's stays"),
        pytest.param(apply(held(select_owner("helm", "Apply")), 3), None, False, id="the owner's is not shared"),
    ],
)
def test_an_apply_states_the_hold_only_while_it_lasts(body, behavior, is_marked):
    assert body["spec"].get("behavior") == behavior
    assert (SCALE_DOWN_HOLD in body["metadata"]["annotations"]) is is_marked


@pytest.mark.parametrize("replicas", [1, 2, 5, 20])
def test_the_added_behavior_allows_every_scale_up_that_an_hpa_without_one_makes(replicas):
    def next_replicas(behavior):
        after_a_raise = History().rescaled(behavior, 1, replicas, at=0.0)
        limits = (replicas, 100)
        return normalize_recommendation(behavior, after_a_raise, 99, replicas, limits, at=1.0, down_window_seconds=300)

    behavior = parse_behavior(apply(live(), 4, sets_hold=True)["spec"]["behavior"])
    assert next_replicas(behavior).replicas >= next_replicas(None).replicas
    assert behavior.down.window_seconds is None


def test_a_release_touches_only_the_hold_of_the_version_that_was_read():
    metadata = {"resourceVersion": "1", "annotations": {SCALE_DOWN_HOLD: None}}
    assert scale_down_hold.release_body(held()) == {"metadata": metadata, "spec": {"behavior": None}}


def test_a_scaled_objects_annotation_changes_so_that_an_older_keda_rewrites_its_hpa():
    for body in (scale_down_hold.release_body(held_scaled_object()), apply(held_scaled_object(), 3)):
        assert body["metadata"]["annotations"][SCALE_DOWN_HOLD] == HOLD_ENDED
        assert not body["spec"].get("advanced")
    assert SCALE_DOWN_HOLD not in apply(live(kind="ScaledObject"), 3)["metadata"]["annotations"]


def test_giving_back_removes_the_annotation_and_the_hold_that_keda_has_copied():
    removal = {"op": "remove", "path": "/metadata/annotations/trimtab~1scale-down-hold"}
    assert removal in give_back.release_patch(held(), renamed=False)
    assert removal not in give_back.release_patch(held(), renamed=True)
    assert give_back.copies_patch(held(select_owner("keda", directions=BOTH)))["spec"] == {"behavior": None}
