"""Trimtab leaves `trimtab/policy: adopt` alone if a manifest declares it, and manages the HPA all the same."""

import re

import pytest
from acceptance_world import holds
from support.objects import hpa
from test_restored_hpa import removes, turns_until

from lab.cluster.gitops import ArgoCd, Flux, Helm, Kubectl

DECLARED = {"trimtab/policy": "adopt", "trimtab/paused": "false"}
TOOLS = {
    "argo": lambda world, _: ArgoCd(world.cluster, world.namespace),
    "argo-server-side": lambda world, _: ArgoCd(world.cluster, world.namespace, server_side=True),
    "flux": lambda world, _: Flux(world.cluster, world.namespace),
    "kubectl": lambda world, _: Kubectl(world.cluster, world.namespace),
    "helm": lambda world, helm: Helm(world.cluster, world.namespace, helm, world.folder / "release"),
}


def manifests(**spec):
    body = hpa(**{"least": None, **spec})
    body["metadata"]["annotations"] = dict(DECLARED)
    return [body]


def marks(world):
    return {key: value for key, value in world.hpa()["metadata"]["annotations"].items() if key.startswith("trimtab/")}


@pytest.mark.parametrize("name", TOOLS)
@pytest.mark.usefixtures("hpa_controller")
def test_declared_annotations_survive_adoption_deployments_and_release(steered, helm_program, name):
    world = steered
    tool = TOOLS[name](world, helm_program)
    tool.deploy(manifests())
    world.policy(least=(3, 6), most=None)
    world.policy("other")
    with world.daemon() as daemon:
        daemon.tick_until(lambda _: world.bounds()[0] == 3)
        assert DECLARED.items() <= marks(world).items()
        tool.deploy(manifests())
        plan = next(plan for plan in daemon.tick().plans if plan.policy == world.key())
        assert plan.hpa is None
        world.policy(least=(4, 6), most=None)
        daemon.tick_until(lambda _: world.bounds()[0] == 4)
        assert [reason for reason, _ in world.events()].count("TrimtabAdopted") == 1
        removes(world)
        turns_until(daemon, lambda: marks(world) == DECLARED)
    assert world.bounds()[0] == 1


def test_a_manual_edit_holds_the_hpa_until_the_printed_command_is_run(steered, daemon):
    world = steered
    argo = ArgoCd(world.cluster, world.namespace)
    argo.deploy(manifests())
    world.policy(least=(2, 6), most=None)
    daemon.tick_until(lambda _: world.bounds()[0] == 2)
    world.kubectl("patch", "hpa", "web", "-p", '{"spec":{"minReplicas":8}}')
    command = re.search(r"To hand it back: kubectl (\S+ hpa web) -n \S+ ([^\s;]+)", holds(daemon.tick()))
    world.kubectl(*command[1].split(), command[2])
    assert not argo.self_heal(manifests())
    daemon.tick_until(lambda _: world.bounds()[0] < 8)
    assert not argo.self_heal(manifests())


def test_a_target_that_the_declaring_tool_keeps_reverting_is_reported_and_left_alone(steered, daemon):
    world = steered
    argo = ArgoCd(world.cluster, world.namespace)
    argo.deploy(manifests())
    world.policy(most=None, cpu={"target": 50})
    syncs = 0
    for _ in range(12):
        daemon.tick()
        syncs += argo.self_heal(manifests())
    assert syncs == 2
    notes = [note for reason, note in world.events() if reason == "TrimtabHeld"]
    assert any("argocd-controller changed metrics back again" in note and "Let it ignore" in note for note in notes)
