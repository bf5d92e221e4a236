"""The emulator's HPA follows the rules that the demo relies on."""

import pytest
from support.eventually import eventually
from support.objects import Paths, deployment, hpa

pytestmark = pytest.mark.integration
PATHS = Paths("default")


@pytest.fixture
def api(emulator):
    api = emulator.api()
    emulator.metrics.set("default", "*", 0.7, 2**29)
    api.post(PATHS.deployments, deployment(replicas=2))
    eventually(lambda: replicas(api) == 2)
    api.apply(f"{PATHS.hpas}/web", hpa(), "trimtab")
    eventually(lambda: conditions(api).get("ScalingActive") == "ValidMetricFound")
    return api


def replicas(api):
    return api.get(f"{PATHS.deployments}/web")["status"].get("readyReplicas", 0)


def conditions(api):
    return {c["type"]: c["reason"] for c in api.get(f"{PATHS.hpas}/web")["status"].get("conditions", ())}


def test_hpa_scales_to_the_maximum_under_load_and_to_the_minimum_when_idle(emulator, api):
    assert replicas(api) == 2
    emulator.metrics.set("default", "*", 1.5, 2**28)
    eventually(lambda: replicas(api) == 10)
    assert conditions(api)["ScalingLimited"] == "TooManyReplicas"
    emulator.metrics.set("default", "*", 0.1, 2**27)
    eventually(lambda: replicas(api) == 2)


def test_missing_metrics_hold_the_replica_count(emulator, api):
    emulator.metrics.clear("default")
    eventually(lambda: conditions(api)["ScalingActive"] == "FailedGetResourceMetric")
    assert replicas(api) == 2


def test_a_quiet_fleet_keeps_its_resource_versions(emulator, api):
    eventually(lambda: api.get(f"{PATHS.hpas}/web")["status"]["currentReplicas"] == 2)
    before = api.get(f"{PATHS.hpas}/web")["metadata"]["resourceVersion"]
    calls = []
    emulator.metrics.set("default", "*", lambda pod: calls.append(pod) or 0.7, 2**29)
    eventually(lambda: len(calls) > 6)  # some syncs later
    assert api.get(f"{PATHS.hpas}/web")["metadata"]["resourceVersion"] == before


def test_idle_hpa_with_equal_bounds_is_limited_by_its_minimum(emulator, api):
    api.merge(f"{PATHS.hpas}/web", {"spec": {"maxReplicas": 2}})
    emulator.metrics.set("default", "*", 0.1, 2**27)
    eventually(lambda: conditions(api)["ScalingLimited"] != "DesiredWithinRange")
    assert conditions(api)["ScalingLimited"] == "TooFewReplicas"
