"""A controller that sets a workload's replicas is reported, and one that leaves them alone changes nothing."""

import pytest
from acceptance_world import holds
from support.eventually import eventually
from support.objects import deployment

from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.status import status
from trimtab_controller.hpa_documents.replica_conflict import RESET_WINDOW_SECONDS

OPERATOR = "model-operator"


def owned_deployment(world):
    """Return a Deployment with a controller reference. Its owner exists, so that it is not garbage collected."""
    owner = world.api.post(f"/api/v1/namespaces/{world.namespace}/configmaps", {"metadata": {"name": "llama"}})
    reference = {"apiVersion": "v1", "kind": "ConfigMap", "name": "llama", "uid": owner["metadata"]["uid"]}
    body = deployment()
    body["metadata"]["ownerReferences"] = [{**reference, "controller": True}]
    return body


def create(world, body):
    world.api.post(world.paths.deployments, body, fieldManager=OPERATOR)
    eventually(lambda: world.ready() == 2)


def outputs(world):
    return world.output_of(plan), world.output_of(status, watch_seconds=None)


def test_no_hpa_is_created_while_the_owner_applies_the_replicas(world):
    body, path = owned_deployment(world), f"{world.paths.deployments}/web"
    world.api.apply(path, body, OPERATOR)
    world.policy()
    with world.daemon() as daemon:
        for _ in range(3):
            report = daemon.tick()
        assert world.hpa() is None
        for text in (holds(report), *outputs(world), str(world.events())):
            assert "ConfigMap llama" in text
            assert "scaleTargetRef" in text
        del body["spec"]["replicas"]
        world.api.apply(path, body, OPERATOR)
        daemon.tick_until(lambda _: world.hpa())


@pytest.mark.parametrize("has_owner", [True, False])
@pytest.mark.usefixtures("hpa_controller")
def test_repeated_resets_of_the_replicas_are_reported_until_they_stop(world, has_owner):
    create(world, owned_deployment(world) if has_owner else deployment())
    world.policy(least=(3, 6))

    def reset_until_reported(report):
        if "resets the replicas" in holds(report):
            return True
        world.api.merge(f"{world.paths.deployments}/web", {"spec": {"replicas": 2}}, fieldManager=OPERATOR)
        return False

    with world.daemon() as daemon:
        daemon.tick_until(reset_until_reported)
        for text in (*outputs(world), str(world.events())):
            assert "resets the replicas of Deployment web" in text
            assert ("ConfigMap llama" in text) is has_owner
        daemon.tick()
        daemon.tick(after_seconds=RESET_WINDOW_SECONDS + 1)
        assert "resets the replicas" not in holds(daemon.tick())


@pytest.mark.usefixtures("hpa_controller")
def test_an_owner_that_leaves_the_replicas_alone_is_named_once_and_holds_nothing(world):
    create(world, owned_deployment(world))
    world.policy()
    with world.daemon() as daemon:
        world.backlog(9)
        daemon.tick_until(lambda _: world.ready() == 6)
    assert sum("ConfigMap llama" in note for _, note in world.events()) == 1
    assert not any("resets the replicas of" in note for _, note in world.events())
