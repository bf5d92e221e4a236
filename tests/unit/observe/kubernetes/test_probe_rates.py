"""A pod's probes are known by the paths that its server sees, also if Istio has rewritten them."""

import json

import pytest

from trimtab_common.kubernetes.pods import parse_pod

REWRITTEN = "/app-health/model/readyz"
ORIGINAL = json.dumps({REWRITTEN: {"httpGet": {"path": "/?deep=1", "port": 8000}}})


@pytest.mark.parametrize("place", ["containers", "initContainers"], ids=["sidecar", "native sidecar"])
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        pytest.param(ORIGINAL, {"/": 0.5, "/live": 0.1}, id="HTTP"),
        pytest.param(json.dumps({REWRITTEN: {"httpGet": {"port": 8000}}}), {"/": 0.5, "/live": 0.1}, id="no path"),
        pytest.param(json.dumps({REWRITTEN: {"tcpSocket": {"port": 8000}}}), {"/live": 0.1}, id="TCP"),
        pytest.param("{", {REWRITTEN: 0.5, "/live": 0.1}, id="invalid JSON"),
        pytest.param("[]", {REWRITTEN: 0.5, "/live": 0.1}, id="a list"),
        pytest.param(None, {REWRITTEN: 0.5, "/live": 0.1}, id="no value"),
    ],
)
def test_a_rewritten_probe_counts_under_its_original_path(place, value, expected):
    model = {
        "readinessProbe": {"httpGet": {"path": REWRITTEN, "port": 15020}, "periodSeconds": 2},
        "livenessProbe": {"httpGet": {"path": "/live", "port": 8000}},
    }
    spec = {"containers": [model], "initContainers": []}
    spec[place].append({"name": "istio-proxy", "env": [{"name": "ISTIO_KUBE_APP_PROBERS", "value": value}]})
    assert parse_pod({"metadata": {"name": "p", "uid": "1"}, "spec": spec, "status": {}}).probe_rps == expected
