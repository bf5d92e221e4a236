"""Commands as users run them, against a real API server."""

import json

import pytest
import yaml
from support.daemon import trimtab
from support.objects import Paths, deployment
from support.redis_lab import RedisServer
from support.teams import TeamPrometheus, policy, write


@pytest.fixture
def redis(tmp_path):
    with RedisServer(tmp_path / "redis") as server:
        yield server


@pytest.fixture
def flags(cluster, namespace, redis, tmp_path):
    """All flags but `--kubeconfig`, for a policy that has a ranking to publish and an HPA to create."""
    cluster.api().post(Paths(namespace).deployments, deployment("chat", 2))
    scaling = {"scaleTargetRef": {"name": "chat"}}
    document = policy("chat", interval="60s", scaling=scaling)
    document["metadata"]["namespace"] = namespace
    document["spec"]["instances"]["allow"] = ["10.0.0.0/8"]  # the series name addresses that no pod has
    write(tmp_path / "policies", chat=document)
    with TeamPrometheus() as prometheus:
        yield [
            f"--policies={tmp_path / 'policies'}",
            f"--prometheus-url={prometheus.url}",
            f"--redis-url={redis.url}",
            "--kubernetes=kubeconfig",
            *(f"--{system}-timeout-seconds=15" for system in ("prometheus", "redis", "kubernetes")),
        ]


@pytest.mark.parametrize(("token", "status"), [("wrong", "401"), (None, "403")], ids=["wrong token", "no RBAC rules"])
def test_kubernetes_that_denies_access_is_one_log_line_and_exit_code_1(
    cluster, namespace, flags, tmp_path, token, status
):
    kubeconfig = yaml.safe_load(cluster.kubeconfig_for(namespace, "default").read_text())
    if token:
        kubeconfig["users"][0]["user"] = {"token": token}
    (tmp_path / "kubeconfig").write_text(yaml.safe_dump(kubeconfig))

    done = trimtab("run", "--once", "--log-format=json", f"--kubeconfig={tmp_path / 'kubeconfig'}", *flags)
    assert (done.returncode, done.stderr) == (1, "")
    (problem,) = [line for line in map(json.loads, done.stdout.splitlines()) if line["event"] == "problem"]
    assert problem["message"].startswith("Kubernetes: ")
    assert status in problem["message"]


@pytest.mark.parametrize(
    ("command", "prints"),
    [
        ("plan", "none -> 10"),
        ("run --once --dry-run", "would change maxReplicas none -> 10"),
        ("status", "/chat (enforce)"),
    ],
    ids=["plan", "dry run", "status"],
)
def test_read_only_command_writes_nothing(cluster, namespace, redis, flags, command, prints):
    done = trimtab(*command.split(), f"--kubeconfig={cluster.kubeconfig}", *flags)
    assert (done.returncode, done.stderr) == (0, "")
    assert prints in done.stdout

    api = cluster.api()
    paths = Paths(namespace)
    assert (api.get(paths.hpas)["items"], api.get(paths.leases)["items"]) == ([], [])
    assert [event for event in api.get(paths.events)["items"] if event["reason"].startswith("Trimtab")] == []
    with redis.client() as client:
        assert client.dbsize() == 0
