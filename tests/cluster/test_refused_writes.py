"""When another manager owns the HPA's fields, this is reported once and consistently, with a handover command."""

import json
import re
import shlex
from datetime import timedelta

import pytest
from acceptance_world import outcome_of, run_command
from support.objects import hpa

from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.status import status

COMMAND = re.compile(r"kubectl annotate .*$", re.MULTILINE)


def by_apply(world, body):
    world.kubectl("apply", body=body)


def by_server_side_apply(world, body):
    world.kubectl("apply", "--server-side", "--force-conflicts", body=body)


def by_helm(world, body):
    """Helm 3 patches what differs from its chart."""
    live = world.hpa()
    if live is None:
        world.api.post(world.paths.hpas, body, fieldManager="helm")
    elif any(live["spec"][name] != value for name, value in body["spec"].items()):
        world.api.merge(f"{world.paths.hpas}/web", {"spec": body["spec"]}, fieldManager="helm")


@pytest.mark.parametrize("deploys", [by_apply, by_server_side_apply, by_helm])
def test_reapplying_the_same_manifest_does_not_stop_management(steered, daemon, deploys):
    manifest = hpa(least=3, most=12)
    deploys(steered, manifest)
    steered.backlog(9)
    daemon.tick_until(lambda _: steered.bounds()[0] >= 5)
    deploys(steered, manifest)
    assert steered.bounds() == (3, 12)
    daemon.tick_until(lambda _: steered.bounds()[0] >= 5)
    original = json.loads(steered.hpa()["metadata"]["annotations"]["trimtab/original"])
    assert (original["minReplicas"], original["maxReplicas"]) == (3, 12)


def by_patch(world):
    world.kubectl("patch", "hpa", "web", "-p", json.dumps({"spec": {"minReplicas": 7}}))
    return "kubectl-patch set minReplicas"


def by_an_edited_manifest(world):
    by_apply(world, hpa(least=7, most=12))
    return "kubectl-client-side-apply set minReplicas"


def by_argo(world):
    """Whatever it is: a program puts its values back for ever."""
    live = world.hpa()
    live["spec"]["minReplicas"] = 7
    world.replace(live, "argocd-controller")
    return "argocd-controller keeps minReplicas"


@pytest.mark.parametrize("changes", [by_patch, by_an_edited_manifest, by_argo])
def test_a_sufficient_floor_from_another_manager_stays_and_is_reported_everywhere(steered, tmp_path, changes):
    world, journal = steered, tmp_path / "journal"
    by_apply(world, hpa(least=3, most=12))
    world.backlog(9)
    with world.daemon(journal=str(journal)) as daemon:
        daemon.tick_until(lambda _: world.bounds()[0] >= 5)
        words = changes(world)
        stands, begun = world.hpa()["spec"], len(daemon.logs)
        del stands["behavior"]  # the scale-down hold ends, because the minimum is no longer Trimtab's
        changed = daemon.app.metrics.registry.get_sample_value
        labels = {"policy": world.key(), "kind": "minReplicas"}
        before = changed("trimtab_changes_total", labels)
        for _ in range(5):
            report = daemon.tick()
            assert not outcome_of(report, "hpa")
        assert world.hpa()["spec"] == stands
        assert changed("trimtab_changes_total", labels) == before
        held = {"policy": world.key(), "actuator": "hpa", "reason": "Refused"}
        assert changed("trimtab_held", held) == 1

        (hold,) = [hold for hold in report.plans[0].holds if hold.field == "hpa"]
        assert words in str(hold.reason)
        decisions = [entry for entry in daemon.logs[begun:] if entry["event"] == "decision"]
        told = [entry for entry in decisions if str(hold.reason) in entry["sentence"]]
        assert len(told) >= 1
        assert len({entry["sentence"] for entry in told if "minReplicas" in str(entry["changes"])}) == 0
        assert [note for _, note in world.events() if words in note] == [f"hpa: {hold.reason}"]
        assert str(hold.reason) in world.output_of(plan)
        assert str(hold.reason) in world.output_of(status, watch_seconds=None)
        soon = (world.clock.now() + timedelta(seconds=1)).strftime("%Y-%m-%dT%H:%M:%SZ")
        explanation = run_command("explain", "web", f"--journal={journal}", f"--at={soon}", *world.flags())
        assert str(hold.reason) in explanation.stdout

        # Word for word, as a person would copy it from any of these places.
        _, *arguments = shlex.split(COMMAND.search(str(hold.reason)).group())
        world.cluster.kubectl(*arguments)
        daemon.tick_until(lambda _: world.bounds()[0] == 6)  # the policy's ceiling


def test_hpa_owned_by_another_tool_is_untouched_until_handed_over(steered, daemon):
    steered.api.apply(f"{steered.paths.hpas}/web", hpa(least=2, most=30), "argocd-controller")
    spec = steered.hpa()["spec"]
    steered.backlog(9)
    reports = [daemon.tick() for _ in range(3)]
    assert not any(outcome_of(report, "hpa") for report in reports)
    assert steered.hpa()["spec"] == spec
    (reason,) = {str(hold.reason) for report in reports for hold in report.plans[0].holds if hold.field == "hpa"}
    assert "argocd-controller keeps minReplicas" in reason
    _, *arguments = shlex.split(COMMAND.search(reason).group())
    steered.cluster.kubectl(*arguments)
    daemon.tick_until(lambda _: steered.bounds()[0] >= 4)
    assert steered.hpa()["metadata"]["annotations"]["trimtab/policy"] == steered.key()
