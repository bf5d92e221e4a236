"""Field ownership on a managed HPA: fields written by other managers are preserved."""

import json

import pytest
from acceptance_world import IDLE, done, holds, outcome_of
from support.objects import deployment, hpa


def test_fields_of_other_managers_are_preserved(steered, daemon):
    steered.kubectl("apply", body=hpa())
    daemon.tick_until(done("hpa"))
    external = {"metric": {"name": "queue"}, "target": {"type": "Value", "value": "30"}}
    theirs = {
        "metadata": {"labels": {"team": "vision"}, "annotations": {"example.com/note": "ours"}},
        "spec": {"behavior": {"scaleUp": {"stabilizationWindowSeconds": 3}}},
    }
    steered.kubectl("patch", "hpa", "web", "--type=merge", "-p", json.dumps(theirs))
    theirs = {"spec": {"metrics": [*steered.hpa()["spec"]["metrics"], {"type": "External", "external": external}]}}
    steered.api.merge(f"{steered.paths.hpas}/web", theirs)  # by a program: the list is its own now
    steered.kubectl("annotate", "hpa", "web", "--overwrite", "trimtab/policy=adopt")  # until a person hands it over
    steered.policy(least=(3, 6))
    daemon.tick_until(lambda _: steered.bounds()[0] == 3)
    live = steered.hpa()
    assert live["metadata"]["labels"]["team"] == "vision"
    assert live["metadata"]["annotations"]["example.com/note"] == "ours"
    assert live["spec"]["behavior"]["scaleUp"]["stabilizationWindowSeconds"] == 3
    assert [metric["type"] for metric in live["spec"]["metrics"]] == ["Resource", "Resource", "External"]
    assert live["spec"]["metrics"][2]["external"] == external


@pytest.mark.usefixtures("hpa_controller")
def test_hpa_without_metrics_is_not_lowered_and_is_reported(steered, daemon):
    steered.exporter.set(IDLE)
    steered.backlog(9)
    daemon.tick_until(lambda _: steered.bounds()[0] == 4)
    steered.cluster.metrics.clear(steered.namespace)
    daemon.tick_until(lambda r: "cannot read its metrics: FailedGet" in holds(r))
    steered.backlog(0)
    stood = steered.bounds()
    daemon.tick_until(lambda r: "minReplicas: the HPA itself cannot read its metrics" in holds(r))
    for _ in range(8):
        daemon.tick()
    assert steered.bounds() == stood
    assert any("cannot read its metrics" in note for reason, note in steered.events() if reason == "TrimtabHeld")
    steered.cluster.metrics.set(steered.namespace, "*", 0.3, 2**20)
    daemon.tick_until(lambda _: steered.bounds()[0] == 2)


@pytest.mark.usefixtures("hpa_controller")
def test_hpas_of_two_workloads_with_the_same_labels_are_left_alone(steered, daemon):
    daemon.tick_until(done("hpa"))
    double = deployment("double", 1)
    double["spec"]["selector"] = {"matchLabels": {"app": "web"}}
    double["spec"]["template"]["metadata"] = {"labels": {"app": "web"}}
    steered.api.post(steered.paths.deployments, double)
    steered.kubectl("create", body=hpa("double"))
    steered.backlog(9)
    daemon.tick_until(lambda r: "another HPA selects the same pods, so neither scales" in holds(r))
    stood = steered.bounds()
    for _ in range(4):
        assert not outcome_of(daemon.tick(), "hpa")
    assert steered.bounds() == stood


def test_two_hpas_on_the_same_pods_are_left_alone_and_reported(steered, daemon):
    daemon.tick_until(done("hpa"))
    other = hpa(name="other")
    other["spec"]["scaleTargetRef"]["name"] = "web"
    steered.kubectl("create", body=other)
    spec = steered.hpa()["spec"]
    steered.backlog(9)
    reports = [daemon.tick() for _ in range(3)]
    assert all("HPA other on the same target" in holds(report) for report in reports)
    assert steered.hpa()["spec"] == spec
