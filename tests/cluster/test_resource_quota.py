"""Replicas whose pods are refused at admission are reported, with the cause."""

import re

import pytest
import yaml
from acceptance_world import ROOT
from support.eventually import eventually

pytestmark = pytest.mark.usefixtures("hpa_controller")

WARM_UP_SECONDS = 2


def fill_quota(world):
    """Allow no more pods than run now."""
    path = f"/api/v1/namespaces/{world.namespace}/resourcequotas"
    pods = {"pods": str(world.ready())}
    world.api.post(path, {"metadata": {"name": "gpus"}, "spec": {"hard": pods}})
    probe = ("run", "probe", "--image=none", "--dry-run=server")
    eventually(lambda: "exceeded quota" in world.kubectl(*probe, check=False))


def held_codes(daemon):
    """Run one tick without waiting for pods, which never come, and return the codes of its holds."""
    daemon.world.clock.advance(1)
    daemon.world.exporter.publish()
    report = daemon.app.once(daemon.app.store.policies)
    assert not report.snapshot.problems
    (plan,) = report.plans
    return [hold.reason.code.name for hold in plan.holds]


def limit_cpu(world):
    """Add a LimitRange whose minimum is above what the pods request."""
    limits = [{"type": "Container", "min": {"cpu": "64"}}]
    path = f"/api/v1/namespaces/{world.namespace}/limitranges"
    world.api.post(path, {"metadata": {"name": "large"}, "spec": {"limits": limits}})
    probe = ("run", "probe", "--image=none", "--dry-run=server", "--output=yaml")
    eventually(lambda: "LimitRanger" in world.kubectl(*probe))


def account_kubeconfig(world, *, may_list_events):
    """Bind a ServiceAccount to the shipped Role, with or without `list` on Events, and return its kubeconfig."""
    role, binding = yaml.safe_load_all((ROOT / "manifests" / "base" / "role.yaml").read_text())
    if not may_list_events:
        next(rule for rule in role["rules"] if rule["resources"] == ["events"])["verbs"].remove("list")
    rbac = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{world.namespace}"
    world.api.post(f"/api/v1/namespaces/{world.namespace}/serviceaccounts", {"metadata": {"name": "trimtab"}})
    world.api.post(f"{rbac}/roles", role)
    world.api.post(f"{rbac}/rolebindings", binding)
    account = world.cluster.api_for(world.namespace, "trimtab")
    eventually(lambda: account.answers(world.paths.pods))
    return str(world.cluster.kubeconfig_for(world.namespace, "trimtab"))


@pytest.mark.parametrize(
    ("refuse_pods", "may_list_events", "cause"),
    [
        pytest.param(fill_quota, True, ": exceeded quota: gpus, requested: pods=1", id="ResourceQuota"),
        pytest.param(limit_cpu, True, ": minimum cpu usage per Container is 64", id="LimitRange"),
        pytest.param(fill_quota, False, ", as when a ResourceQuota is full; see why", id="Events may not be listed"),
    ],
)
def test_replicas_without_a_pod_are_reported_after_twice_the_warm_up(world, refuse_pods, may_list_events, cause):
    world.policy(least=(4, 6), warmUp=f"{WARM_UP_SECONDS}s")
    world.deploy(replicas=2)
    refuse_pods(world)
    with world.daemon(kubeconfig=account_kubeconfig(world, may_list_events=may_list_events)) as daemon:
        daemon.tick()
        eventually(lambda: world.replicas() == 4)
        eventually(lambda: world.api.get(world.paths.new_events, fieldSelector="reason=FailedCreate")["items"])
        reported = ["PodsNotCreated" in held_codes(daemon) for _ in range(2 * WARM_UP_SECONDS + 2)]
        assert reported == [False] * (2 * WARM_UP_SECONDS + 1) + [True]
        assert world.ready() == 2
        labels = {"policy": world.key(), "actuator": "hpa", "reason": "PodsNotCreated"}
        assert daemon.app.metrics.registry.get_sample_value("trimtab_held", labels) == 1

    (note,) = [note for _, note in world.events() if "2 requested replicas have had no pod" in note]
    assert f"for more than {2 * WARM_UP_SECONDS} s{cause}" in note
    advice = re.search(r"see why: kubectl ([^;]+)", note)[1]
    assert "is forbidden" in world.cluster.kubectl(*advice.split())
