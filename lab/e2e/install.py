"""Install Trimtab from the source under test, with the commands of the README and of docs/install.md."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import requests

from lab.e2e.cluster import CONTROLLER, GATEWAY, NAMESPACE, PROMETHEUS, REDIS, SERVERS, Cluster
from lab.e2e.commands import run, wait_for
from lab.e2e.images import TRIMTAB_IMAGE
from lab.e2e.paths import LOGS, SOURCE

SCRAPES_BEFORE_INIT = 3
"""`init` infers the scrape interval from the samples of each server."""
TIMEOUT_SECONDS = 60.0


def install_quick_start(cluster: Cluster) -> None:
    """Install with `trimtab init` and kustomize, first in observe mode and then enforced."""
    _lower_cpu_request()
    with _forward_ports():
        _wait_for_metrics()
        _run_trimtab("init", f"--image={TRIMTAB_IMAGE}")
        _run_trimtab("plan")
        run("kubectl", "apply", "-k", "fleet", cwd=SOURCE)
        cluster.wait_until_ready(CONTROLLER)
        run("sed", "-i", "s/mode: observe/mode: enforce/", "fleet/models.llm.yaml", cwd=SOURCE)
        run("kubectl", "apply", "-k", "fleet", cwd=SOURCE)


def install_chart(cluster: Cluster) -> None:
    """Install with Helm, in place of the quick start if that is installed.

    The servers lose their HPA first, so that `init` writes the other kind of policy: one without `scaling`.
    """
    _lower_cpu_request()
    if (SOURCE / "fleet").exists():
        _remove_quick_start(cluster)
    run("kubectl", "-n", NAMESPACE, "delete", "hpa", SERVERS.name)
    with _forward_ports():
        _wait_for_metrics()
        _run_trimtab("init", "helm-fleet")
    policy = "helm-fleet/models.llm.yaml"
    run("sed", "-i", "s/mode: observe/mode: enforce/", policy, cwd=SOURCE)
    run("kubectl", "-n", NAMESPACE, "create", "configmap", "trimtab-policies", f"--from-file={policy}", cwd=SOURCE)
    values = (
        f"--set=image={TRIMTAB_IMAGE}",
        "--set=env.TRIMTAB_PROMETHEUS_URL=http://prometheus-operated.monitoring:9090",
        "--set=env.TRIMTAB_REDIS_URL=redis://redis.models:6379/0",
        "--set=gateway.enabled=true",
    )
    run("helm", "-n", NAMESPACE, "install", "trimtab", "charts/trimtab", *values, cwd=SOURCE)


INSTALLERS = {"quickstart": install_quick_start, "helm": install_chart}


def _lower_cpu_request() -> None:
    """Let the four gateway pods of a rollout be scheduled on a node with two cores."""
    manifest = SOURCE / "manifests/components/gateway/deployment.yaml"
    manifest.write_text(manifest.read_text().replace("cpu: 500m", "cpu: 100m"))


def _remove_quick_start(cluster: Cluster) -> None:
    """Delete the installation with its pods and its data in Redis, so that none of it serves the next one."""
    run("kubectl", "delete", "-k", "fleet", cwd=SOURCE)
    wait_for("the gateway's deletion", lambda: not cluster.pods.serving(GATEWAY.name), TIMEOUT_SECONDS)
    cluster.kill(cluster.pods.of(GATEWAY.name))
    cluster.wait_until_gone(cluster.pods.of(CONTROLLER.name))
    cluster.stop(REDIS)
    cluster.start(REDIS, PROMETHEUS)


def _run_trimtab(*arguments: str) -> None:
    """Run the command of the source under test, with this environment's dependencies and default settings."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("TRIMTAB_")}
    run(sys.executable, "-m", "controller", *arguments, cwd=SOURCE, env=env)


@contextmanager
def _forward_ports() -> Iterator[None]:
    with _forward_port("monitoring", "prometheus-operated", 9090), _forward_port(NAMESPACE, "redis", 6379):
        yield


@contextmanager
def _forward_port(namespace: str, service: str, port: int) -> Iterator[None]:
    argv = ["kubectl", "port-forward", "-n", namespace, f"svc/{service}", str(port)]
    log_path = LOGS / f"port-forward-{service}.log"
    with (
        log_path.open("w") as log,
        subprocess.Popen(argv, stdout=log, stderr=log) as process,  # noqa: S603 - our own command, no shell
    ):
        try:
            wait_for(f"the port of {service}", lambda: "Forwarding from" in log_path.read_text(), TIMEOUT_SECONDS)
            yield
        finally:
            process.terminate()


def _wait_for_metrics() -> None:
    query = f'up{{job="llm"}} == 1 and sum_over_time(up[1m]) >= {SCRAPES_BEFORE_INIT}'

    def has_metrics() -> bool:
        response = requests.get("http://127.0.0.1:9090/api/v1/query", params={"query": query}, timeout=10)
        return len(response.json()["data"]["result"]) >= SERVERS.replicas

    wait_for("the servers' metrics", has_metrics, TIMEOUT_SECONDS, interval_seconds=1)
