"""Checks the scripted API server's assumptions against a real one: conflicts, locking, Events and Leases."""

import json

import pytest
from support.eventually import PATIENCE_SECONDS
from support.objects import Paths, hpa, managers

from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.act.actor import Actor
from trimtab_controller.clients.redis import connect
from trimtab_controller.election.lease import LeaseLeader, Timing
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.plan import HpaWrite, Plan
from trimtab_controller.model.snapshot import HpaSpec, ResourceTarget

TARGETS = (ResourceTarget("cpu", 70), ResourceTarget("memory", 80))


@pytest.fixture
def kube(cluster):
    settings = Settings(
        kubernetes="kubeconfig", kubeconfig=str(cluster.kubeconfig), kubernetes_timeout_seconds=PATIENCE_SECONDS
    )
    client = KubeApi.connect(settings)
    yield client
    client.close()


@pytest.fixture
def step(kube, namespace):
    """Moves minReplicas of the HPA `web`; None as `before` creates it. Returns the outcomes."""
    client = connect(Settings())
    actor = Actor(Settings(), kube=kube, redis=client)

    def move(before, after):
        spec = {
            "instances": {"selector": {"service": "web"}},
            "signals": {"preset": "fastapi"},
            "scaling": {"scaleTargetRef": {"name": "web"}, "minReplicas": 2},
        }
        document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "spec": spec}
        policy = LoadPolicy.model_validate({**document, "metadata": {"name": "web", "namespace": namespace}})
        was, will = (None if n is None else HpaSpec("Deployment", "web", n, 10, TARGETS) for n in (before, after))
        plan = Plan(policy.key, 1.0, None, HpaWrite(namespace, "web", was, will, "backlog"))
        outcomes = actor.act([(policy, plan)], Fence(1, lambda: True), Deadline.after(PATIENCE_SECONDS))
        return [(outcome.actuator, outcome.result.value) for outcome in outcomes], outcomes[0].detail

    yield move
    actor.close()
    client.close()


@pytest.fixture
def live(kube, namespace):
    return lambda: kube.get(f"{Paths(namespace).hpas}/web", deadline=Deadline.after(PATIENCE_SECONDS))


@pytest.fixture
def kubectl(cluster, namespace):
    def run(*arguments, body=None):
        stdin = None if body is None else json.dumps(body)
        return cluster.kubectl("-n", namespace, *arguments, stdin=stdin)

    return run


def test_hpa_is_created_stepped_and_not_rewritten_when_unchanged(step, live):
    assert step(None, 2)[0] == [("hpa", "done"), ("event", "done")]
    assert step(2, 4)[0] == [("hpa", "done"), ("event", "done")]
    made = live()
    assert made["spec"]["minReplicas"] == 4
    assert managers(made) == {("trimtab", "Apply")}
    assert step(4, 4)[0] == [("hpa", "unchanged")]
    assert live()["metadata"]["resourceVersion"] == made["metadata"]["resourceVersion"]
    results, detail = step(4, 12)
    assert results == [("hpa", "failed")]
    assert "422" in detail
    assert "must be greater than or equal to `minReplicas`" in detail


def test_adopted_hpa_is_left_alone_after_a_manual_patch_until_handed_over(step, live, kubectl):
    kubectl("apply", "-f", "-", body=hpa())
    assert step(2, 4)[0][0] == ("hpa", "done")
    assert json.loads(live()["metadata"]["annotations"]["trimtab/original"])["minReplicas"] == 2
    kubectl("patch", "hpa", "web", "-p", '{"spec":{"minReplicas":3}}')
    results, detail = step(3, 4)
    assert results[0] == ("hpa", "refused")
    assert "kubectl-patch set minReplicas" in detail
    assert live()["spec"]["minReplicas"] == 3
    kubectl("annotate", "hpa", "web", "trimtab/policy-")
    assert step(3, 4)[0][0] == ("hpa", "done")
    assert live()["spec"]["minReplicas"] == 4
    assert json.loads(live()["metadata"]["annotations"]["trimtab/original"])["minReplicas"] == 3


def test_a_lease_changes_hands_with_a_higher_epoch(kube, namespace, clock):
    first, second = (LeaseLeader(kube, namespace=namespace, identity=name, clock=clock) for name in ("a", "b"))
    try:
        first.start()
        clock.settle()
        epoch = first.fence().epoch
        second.start()
        clock.settle()
        assert second.status() == "waits, a leads"
        first.stop()
        clock.advance(2 * Timing().retry)
        assert second.fence().epoch == epoch + 1
    finally:
        first.stop()
        second.stop()
