"""Restoring the user's spelling from `trimtab/original`, whichever release or person wrote that annotation."""

import json
from dataclasses import replace

import pytest

from trimtab_controller.hpa_documents import give_back, patch
from trimtab_controller.hpa_documents.parse import parse_autoscaler
from trimtab_controller.model.plan import HpaWrite

ROUNDED = {"minReplicas": 0, "maxReplicas": 100, "requests": 8}
"""What earlier releases recorded for a ScaledObject without bounds and with the threshold "7.5"."""
EXACT = {**ROUNDED, "asWritten": {"maxReplicas": None, "metrics": "7.5", "minReplicas": None}}


def managed(original, threshold, running=2, **bounds):
    owned = {"f:spec": {f"f:{name}": {} for name in ("triggers", *bounds)}}
    metadata = {
        "name": "web",
        "resourceVersion": "1",
        "annotations": {"trimtab/policy": "models/web", "trimtab/original": json.dumps(original)},
        "managedFields": [{"manager": "trimtab", "operation": "Apply", "fieldsV1": owned}],
    }
    trigger = {"type": "prometheus", "metadata": {"query": "sum(vllm:num_requests_running)", "threshold": threshold}}
    spec = {"scaleTargetRef": {"name": "web"}, "triggers": [trigger], **bounds}
    view = parse_autoscaler({"kind": "ScaledObject", "metadata": metadata, "spec": spec})
    return replace(view, current_replicas=running)


def restored(live):
    """Return the value that the release gives each field; None if it removes the field."""
    operations = give_back.restore_patch(live)[0][1:]
    values = {operation["path"].removeprefix("/spec/"): operation.get("value") for operation in operations}
    return {**values, "triggers": values["triggers"][0]["metadata"]["threshold"]}


@pytest.mark.parametrize(
    ("original", "threshold", "expected"),
    [
        pytest.param(EXACT, "8", "7.5", id="moved back to the rounded value"),
        pytest.param(ROUNDED, "12", "8", id="an earlier release moved it"),
        pytest.param(ROUNDED, "7.5", "7.5", id="an earlier release never moved it"),
        pytest.param({"minReplicas": 0, "maxReplicas": 100}, "0.25", "0.25", id="too small to move"),
        pytest.param({**EXACT, "requests": 20}, "12", "20", id="a person edited the number"),
        pytest.param({**ROUNDED, "asWritten": {"metrics": "1e999", "x": "8"}}, "12", "8", id="an invalid spelling"),
        pytest.param({**ROUNDED, "asWritten": []}, "12", "8", id="an invalid entry"),
    ],
)
def test_the_threshold_is_restored_as_exactly_as_it_is_known(original, threshold, expected):
    assert restored(managed(original, threshold))["triggers"] == expected


def test_omitted_bounds_are_removed_unless_they_must_keep_replicas_running():
    bounds = {"minReplicaCount": 4, "maxReplicaCount": 200}
    assert restored(managed(EXACT, "8", **bounds)) == dict.fromkeys(bounds) | {"triggers": "7.5"}
    assert restored(managed(EXACT, "8", running=150, **bounds))["maxReplicaCount"] == 150
    assert restored(give_back.keeping_bounds(managed(EXACT, "8", **bounds))) == bounds | {"triggers": "7.5"}


def test_the_next_write_adds_the_spellings_that_an_earlier_release_did_not_record():
    live = managed(ROUNDED, "7.5")
    write = HpaWrite("models", "web", live.spec, replace(live.spec, min_replicas=3), "load")
    annotations = patch.apply_body(write, "models/web", live)["metadata"]["annotations"]
    assert json.loads(annotations["trimtab/original"]) == EXACT
