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
    assert operations[1:] == [{"op": "add", "path": "/spec/minReplicas", "value": OWN_MINIMUM}]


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
