"""A policy with a latency target and no `minReplicas` raises an existing HPA's minimum, if its owner allows that."""

import json

import pytest

from trimtab_controller.hpa_documents.give_back import restore_patch
from trimtab_controller.hpa_documents.parse import parse_autoscaler

HPAS = "horizontalpodautoscalers"
OWN_MINIMUM = 2
SCALING = {"scaleTargetRef": {"name": "chat"}, "steps": {"every": "0s"}}


def create_hpa(world, manager):
    """Create the user's HPA, and a policy whose latency target is missed."""
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "chat"}
    spec = {"scaleTargetRef": target, "minReplicas": OWN_MINIMUM, "maxReplicas": 10}
    world.store.create(HPAS, world.namespace, {"metadata": {"name": "chat"}, "spec": spec}, manager)
    world.store.set_status(HPAS, world.namespace, "chat", {"currentReplicas": 3})
    world.write_chat_policy(slo={"latency": "1ms"}, scaling=SCALING, concurrency=None)


def original_minimum(world):
    annotations = world.store.get(HPAS, world.namespace, "chat")["metadata"]["annotations"]
    return json.loads(annotations["trimtab/original"])["minReplicas"]


@pytest.mark.slow
def test_the_owners_minimum_outlasts_a_raise_and_a_restart_and_is_given_back(world):
    create_hpa(world, "helm")
    first = world.start_controller()
    world.run_ticks(8)
    assert world.hpa_bounds()[0] > OWN_MINIMUM
    first.stop()
    world.start_controller()
    world.run_ticks(4)
    assert original_minimum(world) == OWN_MINIMUM
    operations, _ = restore_patch(parse_autoscaler(world.store.get(HPAS, world.namespace, "chat")))
    restored_minimum = {"op": "add", "path": "/spec/minReplicas", "value": OWN_MINIMUM}
    assert operations[1:] == [restored_minimum, {"op": "remove", "path": "/spec/behavior"}]


@pytest.mark.slow
def test_an_hpa_that_was_adopted_without_its_minimum_needs_a_hand_over(world):
    create_hpa(world, "argocd-controller")
    world.write_chat_policy(scaling=SCALING, concurrency=None)
    controller = world.start_controller()
    world.run_ticks(2)
    assert original_minimum(world) == OWN_MINIMUM
    world.write_chat_policy(slo={"latency": "1ms"}, scaling=SCALING, concurrency=None)
    world.run_ticks(8)
    assert world.hpa_bounds()[0] == OWN_MINIMUM
    assert "argocd-controller" in str(controller.last_plan(world.chat)["holds"])
    world.store.merge(
        HPAS, world.namespace, "chat", {"metadata": {"annotations": {"trimtab/policy": "adopt"}}}, "kubectl"
    )
    world.run_ticks(4)
    assert world.hpa_bounds()[0] > OWN_MINIMUM


def edit_minimum(world, replicas, manager="kubectl-patch"):
    world.store.merge(HPAS, world.namespace, "chat", {"spec": {"minReplicas": replicas}}, manager)


def set_load(world, *, is_overloaded):
    for server in world.servers.values():
        server.rps = 20.0 if is_overloaded else 0.0
        server.cpu = 0.5 if is_overloaded else 0.0


def start_idle_service(world):
    """Return a controller that has adopted the HPA, and has never raised its minimum."""
    create_hpa(world, "helm")
    scaling = SCALING | {"steps": {"every": "0s", "lowerEvery": "15s"}}
    world.write_chat_policy(slo={"latency": "1ms"}, scaling=scaling, concurrency=None)
    set_load(world, is_overloaded=False)
    world.run_ticks(1)
    controller = world.start_controller()
    assert (world.hpa_bounds()[0], original_minimum(world)) == (OWN_MINIMUM, OWN_MINIMUM)
    return controller


@pytest.mark.slow(except_for=["kubectl-patch"])
@pytest.mark.parametrize("manager", ["kubectl-patch", "kubectl-edit", "trimtab-user", "helm", "kustomize-controller"])
def test_only_a_persons_edit_of_the_minimum_needs_no_hand_over(world, manager):
    is_person = manager not in {"helm", "kustomize-controller"}
    controller = start_idle_service(world)
    edit_minimum(world, 3, manager)
    world.run_ticks(1)
    assert ("not steered" not in str(controller.last_plan(world.chat)["holds"])) == is_person
    set_load(world, is_overloaded=True)
    world.run_ticks(5)
    assert (world.hpa_bounds()[0] > 3) == is_person


@pytest.mark.slow
@pytest.mark.parametrize("edits", [[3], [6, OWN_MINIMUM]], ids=["raised", "raised and put back"])
def test_an_edited_minimum_is_the_floor_after_load_has_come_and_gone(world, edits):
    start_idle_service(world)
    for replicas in edits:
        edit_minimum(world, replicas)
        world.run_ticks(2)
        assert world.hpa_bounds()[0] == replicas
    floor = edits[-1]
    set_load(world, is_overloaded=True)
    world.run_ticks(8)
    assert world.hpa_bounds()[0] > floor
    set_load(world, is_overloaded=False)
    world.run_ticks(48)
    assert (world.hpa_bounds()[0], original_minimum(world)) == (floor, floor)
