"""Another tool keeps reverting the HPA: the floor is restored, and the fields that Trimtab does not move stay."""

import pytest
from acceptance_world import outcome_of
from support.objects import hpa

from trimtab_controller.model.outcome import Result

TICKS_A_MINUTE = 4
"""At the default interval of 15 s, a revert each minute comes every fourth tick."""


def by_replace(world, body):
    """Replace the whole HPA as `kubectl replace` does, dropping Trimtab's annotation."""
    world.replace(body)


def by_apply(world, body):
    world.kubectl("apply", body=body)


def by_forced_apply(world, body):
    """As Flux does it."""
    world.api.apply(f"{world.paths.hpas}/web", body, "kustomize-controller", force="true")


def by_update(world, body):
    """Read, modify and PUT the HPA as a typed client does."""
    live = world.hpa()
    live["spec"] |= body["spec"]
    world.replace(live, "argocd-controller")


@pytest.mark.parametrize(
    ("revert", "who"),
    [
        (by_replace, "kubectl-replace"),
        (by_apply, "kubectl-client-side-apply"),
        (by_forced_apply, "kustomize-controller"),
        (by_update, "argocd-controller"),
    ],
)
def test_a_floor_that_is_reverted_each_minute_is_restored_and_the_tool_is_named(steered, daemon, revert, who):
    world = steered
    theirs = hpa(least=3, most=12)
    theirs["metadata"]["labels"] = {"team": "vision"}
    theirs["spec"]["behavior"] = {"scaleDown": {"stabilizationWindowSeconds": 7}}
    external = {"metric": {"name": "queue"}, "target": {"type": "Value", "value": "30"}}
    theirs["spec"]["metrics"].append({"type": "External", "external": external})
    world.kubectl("apply", body=theirs)
    world.backlog(9)
    daemon.tick_until(lambda _: world.ready() == 6)
    for _ in range(4):
        revert(world, theirs)
        writes = [outcome_of(daemon.tick(), "hpa", Result.DONE) for _ in range(TICKS_A_MINUTE)]
        assert [len(outcomes) for outcomes in writes] == [1, 0, 0, 0]
        assert (world.bounds(), world.ready()) == ((6, 12), 6)
    assert any(reason == "TrimtabRestored" and who in note for reason, note in world.events())
    assert who in daemon.decisions()
    live = world.hpa()
    assert live["metadata"]["labels"] == {"team": "vision"}
    assert live["spec"]["behavior"]["scaleDown"]["stabilizationWindowSeconds"] == 7
    assert live["spec"]["metrics"][2]["external"] == external


def test_a_target_that_keeps_being_reverted_is_left_alone_while_the_floor_still_rises(steered, daemon):
    world = steered
    theirs = hpa(least=2, most=12)
    del theirs["spec"]["minReplicas"]
    world.policy(most=None, cpu={"target": 50})
    by_apply(world, theirs)

    def cpu_target():
        return world.hpa()["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"]

    for _ in range(2):
        daemon.tick_until(lambda _: cpu_target() == 50)
        by_apply(world, theirs)
    daemon.tick_until(lambda report: "back again" in str(report.outcomes))
    world.backlog(9)
    daemon.tick_until(lambda _: world.ready() == 6)
    assert cpu_target() == 70
