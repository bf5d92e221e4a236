"""Whether an autoscaler's manifest states its minimum, and the warnings about one that does."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
from test_ownership import entry, ours

from trimtab_controller.commands.init.templates import manifest_advice
from trimtab_controller.hpa_documents import give_back, patch
from trimtab_controller.hpa_documents.advice import manifest_warning, minimum_warnings
from trimtab_controller.hpa_documents.manifest import MANIFEST, find_manifest
from trimtab_controller.hpa_documents.parse import LAST_APPLIED, parse_autoscaler
from trimtab_controller.model.plan import HpaWrite
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Known, ServiceSnapshot, Snapshot
from trimtab_controller.observe.kubernetes.cluster_inventory import AutoscalerInfo

RAISED = ours("minReplicas")
STATES_ONE = {LAST_APPLIED: json.dumps({"spec": {"minReplicas": 1}})}
OMITS = {LAST_APPLIED: json.dumps({"spec": {"maxReplicas": 10}})}
LATER = {"time": "2026-12-18T06:30:00Z"}


def updater(manager, *fields):
    return entry(manager, "scaleTargetRef", *fields)


def applier(manager, *fields):
    return entry(manager, "scaleTargetRef", *fields, operation="Apply")


def live(*entries, minimum=1, annotations=None, kind="HorizontalPodAutoscaler"):
    metadata = {"name": "web", "namespace": "models", "annotations": annotations, "managedFields": list(entries)}
    metadata["resourceVersion"] = "1"
    names = ("minReplicaCount", "maxReplicaCount") if kind == "ScaledObject" else ("minReplicas", "maxReplicas")
    spec = {"scaleTargetRef": {"name": "web"}, names[0]: minimum, names[1]: 10}
    return parse_autoscaler({"kind": kind, "metadata": metadata, "spec": spec})


def annotations_after_a_raise(view):
    write = HpaWrite("models", "web", view.spec, replace(view.spec, min_replicas=4), "")
    return patch.apply_body(write, "models/web", view)["metadata"]["annotations"]


def raised(before, *entries):
    return live(RAISED, *entries, minimum=4, annotations=annotations_after_a_raise(before))


KUBECTL = updater("kubectl-client-side-apply", "minReplicas")
FLUX_STATES = live(applier("flux", "minReplicas"))
HELM_3_STATES = live(updater("helm", "minReplicas"), minimum=2)
SCALED_OBJECT = live(updater("helm", "minReplicaCount"), kind="ScaledObject")


@pytest.mark.parametrize(
    ("view", "is_stated"),
    [
        pytest.param(live(KUBECTL, annotations=STATES_ONE), True, id="client-side, 1"),
        pytest.param(live(KUBECTL, annotations=OMITS), False, id="client-side, omitted"),
        pytest.param(live(KUBECTL, annotations={LAST_APPLIED: "[1"}), None, id="client-side, invalid"),
        pytest.param(FLUX_STATES, True, id="server-side, 1"),
        pytest.param(live(applier("flux")), False, id="server-side, omitted"),
        pytest.param(live(applier("flux"), annotations=STATES_ONE), False, id="server-side, after kubectl"),
        pytest.param(HELM_3_STATES, True, id="Helm 3, 2"),
        pytest.param(live(updater("helm", "minReplicas")), None, id="Helm 3, 1 or the default"),
        pytest.param(live(updater("helm", "minReplicas"), annotations=OMITS), None, id="Helm 3, after kubectl"),
        pytest.param(SCALED_OBJECT, True, id="Helm 3, a kind without defaults"),
        pytest.param(live(applier("old", "minReplicas"), applier("new") | LATER), True, id="its owner counts"),
        pytest.param(raised(FLUX_STATES, applier("flux")), True, id="remembered after a raise"),
        pytest.param(raised(live(applier("flux")), applier("flux")), False, id="an omission is remembered"),
        pytest.param(raised(FLUX_STATES, applier("flux") | LATER), False, id="applied again without it"),
        pytest.param(raised(HELM_3_STATES, updater("helm") | LATER), True, id="an update shows no omission"),
        pytest.param(raised(FLUX_STATES, applier("flux"), applier("argo") | LATER), None, id="another tool"),
        pytest.param(live(RAISED, applier("flux"), minimum=4), None, id="raised by an earlier release"),
        pytest.param(live(RAISED, applier("flux"), annotations={MANIFEST: "["}), None, id="an invalid record"),
        pytest.param(live(RAISED, applier("flux"), annotations={MANIFEST: "[]"}), None, id="a record of another type"),
    ],
)
def test_a_stated_minimum_is_told_from_a_default_wherever_the_object_shows_it(view, is_stated):
    assert find_manifest(view).states_minimum is is_stated


@pytest.mark.parametrize("manager", ["trimtab", "kubectl-edit", "keda"])
def test_an_object_that_no_tool_deploys_has_no_manifest(manager):
    assert find_manifest(live(updater(manager, "minReplicas"), entry("labeller"))) is None


def test_the_record_exists_only_where_it_is_needed_and_ends_with_the_policy():
    assert MANIFEST not in annotations_after_a_raise(live(KUBECTL, annotations=STATES_ONE))
    removals = give_back.release_patch(raised(FLUX_STATES, applier("flux")), renamed=False)
    assert {"op": "remove", "path": "/metadata/annotations/trimtab~1manifest"} in removals


@pytest.mark.parametrize(
    ("view", "words"),
    [
        pytest.param(live(KUBECTL, annotations=STATES_ONE), "#migrate-an-existing-manifest", id="kubectl"),
        pytest.param(raised(FLUX_STATES, applier("flux")), "HPA models/web states minReplicas, so flux", id="raised"),
        pytest.param(SCALED_OBJECT, "gitops.md#scaledobject", id="a ScaledObject"),
        pytest.param(live(KUBECTL, annotations=OMITS), None, id="omitted"),
        pytest.param(live(updater("helm", "minReplicas")), None, id="not known"),
        pytest.param(replace(FLUX_STATES, moved=("maxReplicas",)), None, id="the policy leaves the minimum alone"),
        pytest.param(replace(FLUX_STATES, foreign_owner="KEDA"), None, id="another controller's"),
        pytest.param(None, None, id="no HPA"),
    ],
)
def test_a_manifest_that_states_a_moved_minimum_is_a_standing_warning(view, words):
    warnings = minimum_warnings(Snapshot(0.0, {"models/web": ServiceSnapshot("models/web", 0.0, (), hpa=Known(view))}))
    assert [words in warning for warning in warnings] == ([] if words is None else [True])


@pytest.mark.parametrize(("annotations", "code"), [(STATES_ONE, Code.WillReset), (OMITS, None)], ids=["1", "omitted"])
def test_the_adoption_warns_of_a_stated_minimum_of_one(annotations, code):
    warning = manifest_warning(live(KUBECTL, annotations=annotations))
    assert (warning and warning.code) is code


@pytest.mark.parametrize(
    ("view", "beginnings"),
    [
        pytest.param(FLUX_STATES, ["The manifest of HPA models/web states minReplicas.", "Once"], id="stated"),
        pytest.param(live(updater("helm", "minReplicas")), ["Once"], id="not known"),
        pytest.param(live(applier("flux")), [], id="omitted"),
    ],
)
def test_init_names_a_manifest_that_states_the_minimum(view, beginnings):
    scaler = AutoscalerInfo(view.scaler, "web", 1, 10, view=view)
    service = SimpleNamespace(namespace="models", scaler=scaler, workload=("Deployment", "web"), replicas_conflict=None)
    advice = manifest_advice([service])
    assert all(line.startswith(beginning) for line, beginning in zip(advice, beginnings, strict=True))
