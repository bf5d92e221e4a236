"""With a real API server and the shipped Role, the ranking follows the pods between ticks."""

import json

import pytest
from acceptance_world import overlay_for
from support.daemon import Daemon
from support.eventually import eventually
from support.objects import deployment

from trimtab import Balancer, NoEndpoints
from trimtab.contract import Keys


def write_policy(world):
    """Write a policy without `scaling`, whose second tick comes after the test has ended."""
    instances = {"selector": {"namespace": world.namespace, "service": "web"}}
    spec = {"interval": "5m", "instances": instances, "signals": {"preset": "fastapi"}, "routing": {}}
    metadata = {"name": "web", "namespace": world.namespace}
    policy = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    (world.policies / "web.yaml").write_text(json.dumps(policy))


@pytest.fixture
def account(world, tmp_path):
    """The kubeconfig of the controller's ServiceAccount, in a namespace with a Service of two pods."""
    world.cluster.kubectl("apply", "-k", str(overlay_for(tmp_path / "tree", world.namespace)))
    write_policy(world)
    world.deploy()
    selector = deployment("web", 2)["spec"]["selector"]["matchLabels"]
    service = {"metadata": {"name": "web"}, "spec": {"selector": selector, "ports": [{"port": 8000}]}}
    world.api.post(f"/api/v1/namespaces/{world.namespace}/services", service)
    kubeconfig = world.cluster.kubeconfig_for(world.namespace, "trimtab")
    eventually(lambda: may_watch_pods(world, kubeconfig))
    return kubeconfig


def may_watch_pods(world, kubeconfig):
    return world.kubectl("auth", "can-i", "watch", "pods", kubeconfig=kubeconfig, check=False).startswith("yes")


def start_without_prometheus(world, account):
    return Daemon(world.folder, *world.flags(), f"--kubeconfig={account}", "--prometheus-url=http://127.0.0.1:1")


def ranked(world):
    document = json.loads(world.redis.get(Keys(world.key()).ranking) or "{}")
    return {row["instance"] for row in document.get("endpoints", ()) if row["weight"]}


def has_no_endpoint(balancer):
    try:
        with balancer.pick():
            return False
    except NoEndpoints:
        return True


def test_unready_new_and_deleted_pods_reach_the_ranking_without_a_tick(world, account):
    first, second = (pod for pod in world.cluster.kubelet.ready_pods(world.namespace) if pod.startswith("web-"))
    with start_without_prometheus(world, account) as daemon:
        eventually(lambda: ranked(world) == {first, second})
        world.cluster.kubelet.set_ready(world.namespace, first, False)
        eventually(lambda: ranked(world) == {second})
        world.kubectl("delete", "pod", second, "--wait=false")
        eventually(lambda: len(ranked(world) - {first, second}) == len(ranked(world)) == 1)

        with Balancer(world.key(), world.settings().redis_url) as balancer:
            eventually(lambda: not has_no_endpoint(balancer))
            world.kubectl("scale", "deployment/web", "--replicas=0")
            eventually(lambda: has_no_endpoint(balancer))
        assert daemon.ticks() == 1
        assert daemon.lines("cannot watch") + daemon.lines("server discovery") + daemon.lines("bug") == []


def test_without_the_optional_verbs_each_is_named_once(world, account):
    path = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{world.namespace}/roles/trimtab"
    role = world.api.get(path)
    rules = [rule for rule in role["rules"] if rule["resources"] not in (["pods"], ["services"])]
    world.api.put(path, {**role, "rules": [*rules, {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}]})
    eventually(lambda: not may_watch_pods(world, account))
    world.policy(
        sections={
            "interval": "5m",
        }
    )

    with start_without_prometheus(world, account) as daemon:
        eventually(lambda: len(ranked(world)) == 2)
        eventually(lambda: any("verb watch on pods" in line["message"] for line in daemon.lines("cannot watch")))
        (notice,) = daemon.lines("server discovery")
        assert "verb list on services" in notice["message"]
        assert {line["system"] for line in daemon.lines("problem")} == {"Prometheus"}
