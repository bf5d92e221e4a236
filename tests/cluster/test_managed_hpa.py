"""The lifecycle of a managed HPA on a real API server: creation, adoption, stepping, pausing and removal."""

import itertools
import json
import time

import pytest
from acceptance_world import BUSY, QUIET, done, holds, outcome_of
from support.eventually import eventually
from support.objects import hpa, managers, utilization

from trimtab_common.kubernetes.client import KubeApi
from trimtab_controller.model.outcome import Result

POLICY, ORIGINAL, PAUSED = "trimtab/policy", "trimtab/original", "trimtab/paused"


def rich_hpa(least=3, most=12, cpu=60):
    """An HPA as a person writes it, with more in it than Trimtab moves."""
    body = hpa(least=least, most=most, cpu=cpu)
    body["metadata"]["annotations"] = {"example.com/team": "vision"}
    body["spec"]["behavior"] = {"scaleDown": {"stabilizationWindowSeconds": 7}}
    target = {"type": "AverageValue", "averageValue": "50"}
    body["spec"]["metrics"].append({"type": "Pods", "pods": {"metric": {"name": "queue"}, "target": target}})
    return body


def test_hpa_is_created_when_absent(steered, daemon):
    report = daemon.tick_until(done("hpa"))
    made = steered.hpa()
    assert [o.detail for o in outcome_of(report, "hpa", Result.DONE)] == [
        "HPA web: created with min 2, max 10, cpu 70 %, memory 80 %"
    ]
    assert (made["spec"]["minReplicas"], made["spec"]["maxReplicas"]) == (2, 10)
    assert made["spec"]["metrics"] == [utilization("cpu", 70), utilization("memory", 80)]
    assert made["metadata"]["annotations"][POLICY] == steered.key()
    assert managers(made) == {("trimtab", "Apply")}
    assert ("TrimtabRescaled", "HPA web: created with min 2, max 10, cpu 70 %, memory 80 %") in steered.events()
    assert "created from the policy" in daemon.decisions()


def by_apply(world, body):
    world.kubectl("apply", body=body)


def by_server_side_apply(world, body):
    world.kubectl("apply", "--server-side", body=body)


def by_create(world, body):
    world.kubectl("create", body=body)


@pytest.mark.parametrize(
    ("made", "cpu"),
    [
        pytest.param(by_apply, 60, id="kubectl apply, another target"),
        pytest.param(by_apply, 70, id="kubectl apply, as in the policy"),
        pytest.param(by_server_side_apply, 70, id="kubectl apply --server-side, as in the policy"),
        pytest.param(by_create, 70, id="kubectl create, as in the policy"),
    ],
)
def test_hpa_is_adopted_with_its_bounds_and_then_moved_in_steps(steered, daemon, made, cpu):
    made(steered, rich_hpa(cpu=cpu))
    steered.backlog(9)
    daemon.tick_until(lambda _: steered.bounds()[0] >= 5)
    adopted = steered.hpa()
    annotations = adopted["metadata"]["annotations"]
    assert json.loads(annotations[ORIGINAL]) == {"minReplicas": 3, "maxReplicas": 12, "cpu": cpu, "memory": 80}
    assert annotations["example.com/team"] == "vision"
    assert annotations[POLICY] == steered.key()
    assert adopted["spec"]["behavior"]["scaleDown"]["stabilizationWindowSeconds"] == 7
    assert [m["type"] for m in adopted["spec"]["metrics"]] == ["Resource", "Resource", "Pods"]
    assert adopted["spec"]["metrics"][0] == utilization("cpu", cpu)
    assert adopted["spec"]["maxReplicas"] == 12
    notes = [note for reason, note in steered.events() if reason in {"TrimtabAdopted", "TrimtabRescaled"}]
    assert any("min 3, max 12" in note and "requests wait" in note for note in notes), notes


@pytest.mark.usefixtures("hpa_controller")
def test_bounds_move_in_steps_and_the_maximum_stays_above_what_runs(steered, daemon):
    steered.policy(least=(2, 6), most=(4, 8))
    steered.backlog(9)
    seen = [(2, 4)]
    daemon.tick_until(done("hpa"))

    def at_the_ceilings(_report):
        runs = steered.replicas()
        bounds = steered.bounds()
        assert bounds[0] <= bounds[1]
        assert bounds[1] >= runs
        if bounds != seen[-1]:
            seen.append(bounds)
        eventually(lambda: steered.ready() >= bounds[0])
        return bounds == (6, 8)

    daemon.tick_until(at_the_ceilings)
    for before, after in itertools.pairwise(seen):
        assert all(0 <= b - a <= 2 for a, b in zip(before, after, strict=True)), seen


def test_foreign_hpa_is_left_alone_and_reported(steered, daemon):
    owner = steered.api.post(f"/api/v1/namespaces/{steered.namespace}/configmaps", {"metadata": {"name": "scaler"}})
    reference = {"apiVersion": "v1", "kind": "ConfigMap", "name": "scaler", "uid": owner["metadata"]["uid"]}
    body = hpa(least=1, most=3)
    body["metadata"]["ownerReferences"] = [{**reference, "controller": True}]
    message = "belongs to ConfigMap scaler"
    steered.kubectl("create", body=body)
    spec = steered.hpa()["spec"]
    steered.backlog(9)
    reports = [daemon.tick() for _ in range(4)]
    assert all(message in holds(report) for report in reports), holds(reports[-1])
    assert not any(outcome_of(report, "hpa") for report in reports)
    assert message in daemon.decisions()
    assert [reason for reason, note in steered.events() if message in note] == ["TrimtabHeld"]
    assert steered.hpa()["spec"] == spec
    assert "trimtab" not in {manager for manager, _ in managers(steered.hpa())}


def instant(seconds):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + seconds))


@pytest.mark.parametrize(
    ("word", "message", "moves"),
    [
        ("true", "paused by trimtab/paused: true", (False, False)),
        ("all", "paused by trimtab/paused: all", (False, False)),
        ("out", "paused by trimtab/paused: out", (False, True)),
        ("in an hour", "paused until", (False, False)),
        ("an hour ago", "", (True, None)),
    ],
)
def test_paused_hpa_is_not_changed(steered, daemon, word, message, moves):
    raises, lowers = moves
    steered.backlog(9)
    daemon.tick_until(lambda _: steered.bounds()[0] == 4)
    word = {"in an hour": instant(3600), "an hour ago": instant(-3600)}.get(word, word)
    steered.kubectl("annotate", "hpa", "web", f"{PAUSED}={word}")
    spec = steered.hpa()["spec"]
    if raises:
        daemon.tick_until(lambda _: steered.bounds()[0] == 6)
    else:
        daemon.tick_until(lambda report: message in holds(report))
        assert steered.hpa()["spec"] == spec
        assert message in daemon.decisions()
        assert any(reason == "TrimtabHeld" and message in note for reason, note in steered.events())
    steered.backlog(0)
    steered.exporter.set(QUIET)
    stood = steered.bounds()
    if lowers:
        daemon.tick_until(lambda _: steered.bounds()[0] == 2)
    elif lowers is False:
        daemon.tick_until(lambda report: message in holds(report))
        assert steered.bounds() == stood


def test_a_missing_target_gets_no_hpa_until_it_is_there(world):
    world.policy()
    with world.daemon() as daemon:
        assert "there is no Deployment web" in holds(daemon.tick())
        assert world.hpa() is None
        assert "there is no Deployment web" in daemon.decisions()
        world.deploy()
        daemon.tick_until(done("hpa"))
        assert world.bounds() == (2, 10)


@pytest.mark.usefixtures("hpa_controller")
def test_a_workload_switched_off_by_hand_stays_off(steered, daemon):
    daemon.tick_until(done("hpa"))
    steered.kubectl("scale", "deployment", "web", "--replicas=0")
    eventually(lambda: steered.ready() == 0)
    steered.backlog(9)
    spec = steered.hpa()["spec"]
    reports = [daemon.tick() for _ in range(4)]
    assert all("it is switched off (0 replicas)" in holds(report) for report in reports)
    assert steered.hpa()["spec"] == spec
    assert steered.replicas() == 0
    assert [r for r, note in steered.events() if "switched off" in note] == ["TrimtabHeld"]


@pytest.mark.usefixtures("hpa_controller")
def test_nothing_is_written_while_nothing_changes(steered, daemon, monkeypatch):
    daemon.tick_until(done("hpa"))

    def has_read_its_metrics():
        conditions = steered.hpa().get("status", {}).get("conditions", ())
        return "ValidMetricFound" in {condition["reason"] for condition in conditions}

    def without_status():
        live = steered.hpa()
        entries = [entry for entry in live["metadata"]["managedFields"] if entry.get("subresource") != "status"]
        return live["spec"], live["metadata"]["annotations"], entries

    eventually(has_read_its_metrics)
    before = without_status()
    calls = []
    whole = KubeApi._call

    def recorded(self, method, *args, **options):
        calls.append(method)
        return whole(self, method, *args, **options)

    monkeypatch.setattr(KubeApi, "_call", recorded)
    for _ in range(35):
        report = daemon.tick()
        assert not outcome_of(report, "hpa")
        assert not report.snapshot.problems
    assert set(calls) == {"GET"}
    assert len(calls) == 35 * 4  # HPAs, scale, pods, Services
    assert without_status() == before
    steered.exporter.set(BUSY)  # and it is awake all the same
    daemon.tick_until(done("hpa"))
