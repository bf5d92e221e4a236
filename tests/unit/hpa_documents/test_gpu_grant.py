"""Writing, protecting and releasing a maxReplicas that is a GPU pool's grant."""

import json
from dataclasses import replace

import pytest
from test_ownership import entry, ours

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.hpa_documents import give_back, patch
from trimtab_controller.hpa_documents.ownership import restricted_to
from trimtab_controller.hpa_documents.parse import MANAGED_BY, ORIGINAL, OWN_MAX, parse_autoscaler
from trimtab_controller.hpa_documents.restore import within_grant
from trimtab_controller.model.plan import HpaWrite

GRANTED = (ours("maxReplicas"), entry("helm", "minReplicas"))


def scaling(**fields):
    return Scaling.model_validate({"scaleTargetRef": {"name": "web"}, "gpuPool": {"name": "h100"}, **fields})


def live(entries=GRANTED, maximum=3, *, is_marked=True, is_created=False, **annotations):
    """Return a member's HPA that was adopted with 2 to 10 replicas, and runs 3."""
    annotations |= {"trimtab/policy": "models/web", ORIGINAL: json.dumps({"minReplicas": 2, "maxReplicas": 10})}
    metadata = {
        "name": "web",
        "resourceVersion": "1",
        "annotations": annotations | ({OWN_MAX: "10"} if is_marked else {}),
        "labels": {MANAGED_BY: "trimtab"} if is_created else {},
        "managedFields": list(entries),
    }
    spec = {"scaleTargetRef": {"name": "web"}, "minReplicas": 2, "maxReplicas": maximum}
    raw = {"metadata": metadata, "spec": spec, "status": {"currentReplicas": 3}}
    return restricted_to(parse_autoscaler(raw), scaling().handed_over)


def lowering(view):
    return HpaWrite("models", "web", view.spec, replace(view.spec, max_replicas=2), "")


def reset_by(manager):
    return (ours(), entry(manager, "maxReplicas"))


def test_joining_hands_over_only_the_maximum():
    assert live().moved == ("maxReplicas",)
    assert restricted_to(live(), scaling(gpuPool=None).handed_over).moved == ()


def test_only_a_pool_may_lower_the_maximum_below_the_running_replicas():
    assert patch.write_objection(live(), lowering(live()), 0.0, is_pooled=True) is None
    assert "would stop some at once" in patch.write_objection(live(), lowering(live()), 0.0)


@pytest.mark.parametrize(
    ("view", "rules", "own_max"),
    [
        pytest.param(live(is_marked=False), scaling(), "10", id="the original"),
        pytest.param(live(), scaling(maxReplicas=20), "20", id="the policy's"),
        pytest.param(live(), scaling(gpuPool=None, maxReplicas=20), "10", id="a former member's stays until restored"),
        pytest.param(live([entry("velero", "maxReplicas")]), scaling(), "10", id="an HPA from a backup"),
        pytest.param(live(is_marked=False), scaling(gpuPool=None), None, id="never a member"),
    ],
)
def test_a_write_records_the_models_own_maximum_and_never_the_grant(view, rules, own_max):
    annotations = patch.apply_body(lowering(view), "models/web", view, scaling=rules)["metadata"]["annotations"]
    assert annotations.get(OWN_MAX) == own_max
    assert json.loads(annotations[ORIGINAL])["maxReplicas"] == 10


@pytest.mark.parametrize(
    ("view", "maximum"),
    [
        pytest.param(live(reset_by("helm"), 10), 3, id="Helm resets it"),
        pytest.param(live(reset_by("argocd-controller"), 10), 3, id="Argo CD resets it"),
        pytest.param(live(reset_by("argocd-controller"), 10, is_marked=False), 10, id="before the first grant"),
        pytest.param(live(reset_by("argocd-controller"), 12), 12, id="another owner's new value"),
        pytest.param(live(reset_by("kubectl-edit"), 10), 10, id="set by a person"),
        pytest.param(live(reset_by("helm"), 10, **{"trimtab/paused": "in"}), 10, id="paused"),
        pytest.param(live(maximum=5), 5, id="a newer grant"),
    ],
)
def test_a_maximum_that_a_deployment_resets_returns_to_the_grant(view, maximum):
    assert within_grant(view.spec, 3, view, 0.0).max_replicas == maximum


@pytest.mark.parametrize(
    "view",
    [
        pytest.param(live(), id="adopted"),
        pytest.param(live(is_created=True), id="created"),
        pytest.param(give_back.keeping_bounds(live()), id="--keep-bounds"),
    ],
)
def test_a_released_hpa_does_not_keep_its_grant(view):
    operations, _ = give_back.restore_patch(view)
    assert {"op": "add", "path": "/spec/maxReplicas", "value": 10} in operations
    removal = {"op": "remove", "path": f"/metadata/annotations/{OWN_MAX.replace('/', '~1')}"}
    assert removal in give_back.release_patch(view, renamed=False)


def test_leaving_keeps_a_maximum_that_another_manager_has_set():
    assert give_back.without_grant(live(reset_by("kubectl-edit"), 4)).max_replicas == 4
