"""The replicas that run under KEDA when metrics are missing, or when a ScaledObject's fields override the policy."""

import time
from types import SimpleNamespace

import pytest
import yaml
from acceptance_world import holds
from keda_world import KEDA_HPA, REFERENCE, KedaDriver, prometheus_address, prometheus_trigger
from support.eventually import eventually
from vllm_fleet import CAPACITY_RPS, POLICY_SECTIONS, VllmFleet

from trimtab_common.policy.presets import load_preset
from trimtab_controller.commands.init import scaled_object
from trimtab_controller.commands.init.choice_flags import Choices

pytestmark = [pytest.mark.keda, pytest.mark.usefixtures("hpa_controller")]

NO_STABILIZATION = {"horizontalPodAutoscalerConfig": {"behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}}
"""Makes the HPA act on a low value at once, where it would otherwise wait in real time."""
OBSERVE = {**POLICY_SECTIONS, "mode": "observe"}
SETTLING_TICKS = 8


@pytest.fixture
def keda(world):
    with KedaDriver(world) as driver:
        yield driver


def write_policy(world, sections=POLICY_SECTIONS, **scaling):
    world.policy(least=None, most=None, sections=sections, scaleTargetRef=REFERENCE, warmUp="2s", **scaling)


def running_requests(world, threshold, **fields):
    query = f'sum(vllm:num_requests_running{{namespace="{world.namespace}"}})'
    return prometheus_trigger(world, query, threshold, **fields)


def hpa_reason(world):
    """Return the reason of the HPA's ScalingActive condition, which says whether it could read its metric."""
    conditions = world.hpa(KEDA_HPA)["status"].get("conditions", ())
    return next((condition["reason"] for condition in conditions if condition["type"] == "ScalingActive"), None)


def test_an_unscraped_pod_neither_shrinks_the_fleet_nor_keeps_it_from_growing(world, keda):
    world.deploy(replicas=4)
    fleet = VllmFleet(world, load_rps=4)
    fleet.unscraped = {fleet.pods()[0]}
    write_policy(world, OBSERVE, minReplicas=2, maxReplicas=8)
    with world.daemon() as keda.daemon:
        keda.apply(minReplicaCount=2, maxReplicaCount=8, advanced=NO_STABILIZATION)
        keda.poll()
        assert keda.seen == [4]
        eventually(lambda: hpa_reason(world) == "ValidMetricFound")
        assert min(keda.poll() for _ in range(SETTLING_TICKS)) >= 4
        assert world.ready() < 32 / CAPACITY_RPS
        fleet.load_rps = 32
        keda.poll_until(lambda _: world.ready() >= 32 / CAPACITY_RPS)
    assert min(keda.seen) >= 4


def test_an_idle_fleet_keeps_the_policys_minimum_if_the_scaled_object_has_none(world, keda):
    world.deploy(replicas=3)
    VllmFleet(world, load_rps=0)
    write_policy(world, OBSERVE, minReplicas=2, maxReplicas=8)
    with world.daemon() as keda.daemon:
        keda.apply(maxReplicaCount=8, advanced=NO_STABILIZATION)
        keda.poll_until(lambda replicas: replicas < 3)
        assert {keda.poll() for _ in range(SETTLING_TICKS)} == {2}
        assert world.ready() == 2


def test_the_scaled_object_of_init_stops_no_replica_while_no_pod_is_scraped(world, keda):
    world.deploy(replicas=4)
    fleet = VllmFleet(world, load_rps=4 * CAPACITY_RPS)
    fleet.unscraped = set(fleet.pods())
    fleet.publish()
    server = SimpleNamespace(preset=load_preset("vllm"), selector={"namespace": world.namespace})
    service = SimpleNamespace(namespace=world.namespace, workload=("Deployment", "web"), instances=2, target=server)
    service.choices = Choices()
    spec = yaml.safe_load(scaled_object._render_scaled_object(service, prometheus_address(world)))["spec"]
    keda.apply(**spec, advanced=NO_STABILIZATION)
    assert eventually(lambda: hpa_reason(world)) == "FailedGetExternalMetric"
    assert (world.replicas(), world.ready()) == (4, 4)


def test_a_hold_names_idle_replica_count_when_it_empties_an_open_schedule(world, keda):
    world.deploy(replicas=2)
    fleet = VllmFleet(world, load_rps=2)
    fleet.publish()
    keda.apply(triggers=[running_requests(world, 16)], idleReplicaCount=0, minReplicaCount=2, maxReplicaCount=8)
    opens, closes = (time.strftime("%H:%M", time.gmtime(world.clock.time() + offset)) for offset in (-3600, 3600))
    office = {"name": "office", "from": opens, "to": closes, "timezone": "UTC", "minReplicas": 4}
    write_policy(world, minReplicas=2, schedules=[office])
    with world.daemon() as keda.daemon:
        keda.poll_until(lambda _: world.ready() == 4)
        fleet.load_rps = 0
        keda.poll_until(lambda _: world.ready() == 0)
        assert "KEDA scales to idleReplicaCount" in holds(keda.tick())
        assert keda.bounds()[0] == 4


def test_scaling_modifiers_cause_a_hold_instead_of_a_target_change_without_effect(world, keda):
    world.deploy(replicas=2)
    VllmFleet(world, load_rps=8).publish()
    trigger = running_requests(world, 8, name="running")
    advanced = {"scalingModifiers": {"formula": "running", "target": "4"}}
    keda.apply(triggers=[trigger], minReplicaCount=2, maxReplicaCount=4, advanced=advanced)
    write_policy(world, minReplicas=2, requests={"between": [12, 64]})
    eventually(lambda: world.ready() == 4)  # 16 running requests at the modifiers' target of 4
    with world.daemon() as keda.daemon:
        assert {keda.poll() for _ in range(SETTLING_TICKS)} == {4}
        assert "advanced.scalingModifiers" in holds(keda.daemon.report)
    assert keda.live()["spec"]["triggers"] == [trigger]
    assert not [note for _, note in world.events(REFERENCE["name"]) if "requests target 8 ->" in note]
