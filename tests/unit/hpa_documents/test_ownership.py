"""Field ownership: which manager's bounds and targets must be preserved."""

import json
from dataclasses import replace

import pytest

from trimtab_controller.hpa_documents import patch
from trimtab_controller.hpa_documents.ownership import restricted_to
from trimtab_controller.hpa_documents.parse import blocking_owner, owners_minimum, parse_autoscaler
from trimtab_controller.model.plan import HpaWrite

ORIGINAL = {"minReplicas": 2, "maxReplicas": 10, "cpu": 70}
CPU = {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 70}}}


def entry(manager, *fields, operation="Update"):
    owned = {"f:spec": {f"f:{field}": {} for field in fields}}
    return {"manager": manager, "operation": operation, "time": "2026-12-17T06:30:00Z", "fieldsV1": owned}


def ours(*fields):
    return entry("trimtab", *fields, operation="Apply")


def live(*entries, least=2, policy="models/web"):
    marks = {"trimtab/original": json.dumps(ORIGINAL)} | ({"trimtab/policy": policy} if policy else {})
    return {
        "metadata": {"name": "web", "resourceVersion": "1", "annotations": marks, "managedFields": list(entries)},
        "spec": {
            "scaleTargetRef": {"kind": "Deployment", "name": "web"},
            "minReplicas": least,
            "maxReplicas": 10,
            "metrics": [CPU],
        },
    }


ALL = ("minReplicas", "maxReplicas", "metrics")
REST = ALL[1:]


@pytest.mark.parametrize(
    ("raw", "holder"),
    [
        pytest.param(live(ours(*ALL), least=6), None, id="ours"),
        pytest.param(live(ours(*ALL), entry("argocd-controller", *ALL)), None, id="shared with a program that agrees"),
        pytest.param(live(ours(*REST), entry("kubectl-client-side-apply", *ALL)), None, id="the same manifest again"),
        pytest.param(live(ours(*REST), entry("helm", *ALL)), None, id="the same chart again"),
        pytest.param(
            live(ours(*REST), entry("kubectl-client-side-apply", *ALL), least=3),
            ("kubectl-client-side-apply", "minReplicas", True),
            id="an edited manifest",
        ),
        pytest.param(
            live(ours(*REST), entry("trimtab-user", "minReplicas")),
            ("trimtab-user", "minReplicas", True),
            id="a person with the manual's field manager",
        ),
        pytest.param(
            live(ours(*REST), entry("kubectl-edit", "minReplicas")),
            ("kubectl-edit", "minReplicas", True),
            id="a person in an editor",
        ),
        pytest.param(
            live(ours(*REST), entry("kubectl-patch", "minReplicas")),
            ("kubectl-patch", "minReplicas", True),
            id="a person, even to the first value",
        ),
        pytest.param(
            live(ours("minReplicas", "metrics"), entry("argocd-controller", *ALL)),
            ("argocd-controller", "maxReplicas", False),
            id="a program",
        ),
        pytest.param(live(entry("kubectl-create", *ALL), policy=None), None, id="a person's, not adopted yet"),
        pytest.param(
            live(entry("Terraform", *ALL), policy=None),
            ("Terraform", "minReplicas", False),
            id="a program's, not adopted",
        ),
        pytest.param(live(entry("Terraform", *ALL), policy="adopt"), None, id="a program's, handed over"),
        pytest.param(
            live(ours(*REST), entry("kubectl-patch", "minReplicas"), policy=None), None, id="handed over anew"
        ),
    ],
)
def test_manager_that_holds_the_hpa_is_identified(raw, holder):
    found = parse_autoscaler(raw).holder
    assert (None if found is None else (found.manager, found.field, found.by_hand)) == holder
    assert found is None or found.since == "2026-12-17T06:30:00Z"


def applied_fields(raw, *named):
    """Return the spec fields in the apply of a policy that names these fields, when it raises the minimum."""
    view = restricted_to(parse_autoscaler(raw), named)
    write = HpaWrite("models", "web", view.spec, replace(view.spec, min_replicas=4), "load")
    return set(patch.apply_body(write, "models/web", view)["spec"])


ARGO = entry("argocd-controller", *ALL, "scaleTargetRef")


@pytest.mark.parametrize(
    ("raw", "named", "fields"),
    [
        pytest.param(live(ARGO, policy="adopt"), ["minReplicas"], {"minReplicas"}, id="only what the policy names"),
        pytest.param(live(ARGO, policy="adopt"), [*ALL[:2], "cpu"], set(ALL), id="a hand-over covers unchanged fields"),
        pytest.param(live(ARGO, policy="adopt"), ["minReplicas", "memory"], {"minReplicas"}, id="an absent target"),
        pytest.param(live(ours(*ALL), ARGO), ["minReplicas"], {"minReplicas"}, id="shared ownership is given up"),
        pytest.param(
            live(ours(*ALL, "scaleTargetRef")),
            ["minReplicas"],
            {*ALL, "scaleTargetRef"},
            id="fields without another owner are kept, or they would be deleted",
        ),
    ],
)
def test_trimtab_applies_only_the_expected_fields(raw, named, fields):
    assert applied_fields(raw, *named) == fields


def test_another_manager_may_own_fields_that_the_policy_does_not_move():
    view = parse_autoscaler(live(ours("minReplicas"), entry("argocd-controller", *REST)))
    assert restricted_to(view, ["minReplicas"]).holder is None
    assert restricted_to(view, ["minReplicas", "maxReplicas"]).holder.field == "maxReplicas"


@pytest.mark.parametrize(
    ("manager", "is_rival"), [("keda", False), ("keda-operator", False), ("argocd-controller", True)]
)
def test_keda_is_no_rival_for_the_triggers_of_its_own_object(manager, is_rival):
    raw = live(ours("minReplicaCount"), entry(manager, "triggers"))
    raw |= {"kind": "ScaledObject", "spec": {"scaleTargetRef": {"name": "web"}, "triggers": []}}
    assert (blocking_owner(parse_autoscaler(raw), ("metrics",)) is not None) is is_rival


@pytest.mark.parametrize(
    ("entries", "is_inherited", "held"),
    [
        pytest.param([entry("kubectl-patch", "minReplicas")], True, None, id="a person sets the floor"),
        pytest.param([entry("kubectl-patch", "minReplicas")], False, "minReplicas", id="the policy states the floor"),
        pytest.param([entry("helm", "minReplicas")], True, "minReplicas", id="a chart"),
        pytest.param([entry("kubectl-edit", *ALL)], True, "maxReplicas", id="a person also sets the maximum"),
        pytest.param(
            [entry("trimtab-user", "minReplicas"), entry("argocd-controller", "minReplicas")],
            True,
            "minReplicas",
            id="a tool declares the same value",
        ),
    ],
)
def test_only_a_persons_edit_of_an_inherited_minimum_is_no_conflict(entries, is_inherited, held):
    view = restricted_to(parse_autoscaler(live(ours(), *entries, least=4)), ALL[:2], inherits_minimum=is_inherited)
    assert (view.holder and view.holder.field, view.moved) == (held, ALL[:2])


def test_an_edited_minimum_above_the_original_maximum_stays_the_floor():
    raw = live(ours(*REST), entry("kubectl-patch", "minReplicas"), least=12)
    raw["spec"]["maxReplicas"] = 20
    view = parse_autoscaler(raw)
    write = HpaWrite("models", "web", view.spec, replace(view.spec, min_replicas=15), "load")
    raised = live(ours(*ALL), least=15)
    raised["spec"]["maxReplicas"] = 20
    raised["metadata"]["annotations"] = patch.apply_body(write, "models/web", view)["metadata"]["annotations"]
    assert owners_minimum(parse_autoscaler(raised)) == 12
