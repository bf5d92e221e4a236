"""Parsing the CPU utilisation from an HPA's status."""

import pytest

from trimtab_controller.hpa_documents.parse import parse_autoscaler

ACTIVE = {"type": "ScalingActive", "status": "True", "reason": "ValidMetricFound"}
CPU = {"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 63, "averageValue": "630m"}}}
MEMORY = {"type": "Resource", "resource": {"name": "memory", "current": {"averageUtilization": 41}}}


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        pytest.param({"conditions": [ACTIVE], "currentMetrics": [MEMORY, CPU]}, 63, id="known"),
        pytest.param({"conditions": [ACTIVE], "currentMetrics": [MEMORY]}, None, id="no cpu metric"),
        pytest.param({"conditions": [ACTIVE], "currentMetrics": None}, None, id="nothing read yet"),
        pytest.param(
            {"conditions": [{**ACTIVE, "status": "False"}], "currentMetrics": [CPU]},
            None,
            id="what is left of a failed one",
        ),
        pytest.param({"currentMetrics": [CPU]}, None, id="no condition yet"),
        pytest.param(
            {"conditions": [ACTIVE], "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu"}}]},
            None,
            id="empty",
        ),
        pytest.param({}, None, id="new"),
    ],
)
def test_cpu_percent_is_parsed_from_hpa_status(status, expected):
    raw = {
        "metadata": {"name": "h", "namespace": "models", "resourceVersion": "1"},
        "spec": {"scaleTargetRef": {"kind": "Deployment", "name": "m"}, "maxReplicas": 10},
        "status": status,
    }
    assert parse_autoscaler(raw).cpu_percent == expected
