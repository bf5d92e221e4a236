"""Somebody puts the HPA back again and again: seen, named, not fought; and what is not ours to write stays theirs."""

import pytest
from acceptance_world import outcome_of
from support.eventually import eventually
from support.objects import hpa

from controller.model.outcome import Result

TICKS_A_MINUTE = 4
"""At the default interval of 15 s, a revert each minute comes every fourth tick."""


def by_replace(world, body):
    """The whole object, as a cron job with `kubectl replace` does it: our mark goes with it. Again when the HPA's controller wrote in between."""

    def replace():
        told = world.kubectl("replace", body=body, check=False)
        return "replaced" in told

    eventually(replace)


def by_apply(world, body):
    world.kubectl("apply", body=body)


def by_forced_apply(world, body):
    """As Flux does it."""
    world.api.apply(f"{world.paths.hpas}/web", body, "kustomize-controller", force="true")


def by_update(world, body):
    """As a controller with a typed client does it: read, change, put, and anew when the HPA's own controller wrote in between."""

    def update():
        live = world.hpa()
        live["spec"] |= body["spec"]
        return world.api.put(f"{world.paths.hpas}/web", live, fieldManager="argocd-controller")

    eventually(update)


@pytest.mark.parametrize(
    ("revert", "who"),
    [
        (by_replace, "kubectl-replace"),
        (by_apply, "kubectl-client-side-apply"),
        (by_forced_apply, "kustomize-controller"),
        (by_update, "argocd-controller"),
    ],
)
def test_a_revert_each_minute_is_told_of_and_not_fought(steered, daemon, revert, who):
    world = steered
    theirs = hpa(least=3, most=12)
    theirs["metadata"]["labels"] = {"team": "vision"}
    theirs["spec"]["behavior"] = {"scaleDown": {"stabilizationWindowSeconds": 7}}
    external = {"metric": {"name": "queue"}, "target": {"type": "Value", "value": "30"}}
    theirs["spec"]["metrics"].append({"type": "External", "external": external})
    world.kubectl("apply", body=theirs)
    world.backlog(9)
    daemon.tick_until(lambda _: world.bounds()[0] > 3)
    written = []
    for _ in range(10):
        revert(world, theirs)
        for _ in range(TICKS_A_MINUTE):
            report = daemon.tick()
            written.append(bool(outcome_of(report, "hpa", Result.DONE)))
    assert not any(written[2 * TICKS_A_MINUTE :]), "after two minutes it is theirs"
    assert world.bounds() == (3, 12)
    told = [note for reason, note in world.events() if reason == "TrimtabHeld" and who in note]
    assert len(told) == 1, world.events()
    assert who in daemon.decisions()
    live = world.hpa()
    assert live["metadata"]["labels"] == {"team": "vision"}
    assert live["spec"]["behavior"]["scaleDown"]["stabilizationWindowSeconds"] == 7
    assert live["spec"]["metrics"][2]["external"] == external
