"""`make bench-readiness`: measure how long a change in a pod's readiness takes to reach the ranking in Redis.

The controller runs as a process on a real control plane, with the default interval of 15 s. A delay runs from the
moment at which this program's own watch sees the change. The run outlasts two watches, so it covers their renewal.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

from redis import Redis

from bench.report import Report
from bench.zero.environment import NAMESPACE, deployment, start_controller
from lab.cluster.binaries import find_binaries
from lab.cluster.control_plane import Cluster
from lab.process import wait_until
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer
from trimtab.contract import Keys

NAME = "llm"
REPLICAS = 10
SECONDS = 150.0
MAX_PAUSE_SECONDS = 2.0
TARGET_SECONDS = 2.0
TIMEOUT_SECONDS = 30.0
POLL_SECONDS = 0.01
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"


class Readiness:
    """Each pod's readiness according to a watch, and the monotonic time at which it last changed."""

    def __init__(self, cluster: Cluster) -> None:
        self.pods: dict[str, tuple[bool, float]] = {}
        threading.Thread(target=self._follow, args=(cluster,), daemon=True).start()

    def serving(self) -> set[str]:
        """Return the pods that are ready and not terminating."""
        return {name for name, (is_serving, _) in tuple(self.pods.items()) if is_serving}

    def _follow(self, cluster: Cluster) -> None:
        with contextlib.suppress(OSError):  # the control plane has stopped
            for event in cluster.api(3600.0).watch(PODS):
                pod = event["object"]
                conditions = pod["status"].get("conditions", ())
                is_ready = any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)
                is_serving = is_ready and event["type"] != "DELETED" and "deletionTimestamp" not in pod["metadata"]
                name = pod["metadata"]["name"]
                if is_serving != self.pods.get(name, (False,))[0]:
                    self.pods[name] = is_serving, time.monotonic()


def ranked(redis: Redis) -> set[str]:
    """Return the pods that have a weight."""
    document = json.loads(redis.get(Keys(f"{NAMESPACE}/{NAME}").ranking) or "{}")  # type: ignore[arg-type]
    return {row["instance"] for row in document.get("endpoints", ()) if row["weight"]}


def measure(cluster: Cluster, redis: Redis, readiness: Readiness) -> Iterator[tuple[str, float]]:
    """Fail, restore and delete pods at random moments, and yield the kind and the delay of each change."""

    def delay(pod: str, *, is_serving: bool) -> float:
        def has_arrived() -> bool:
            return (pod in ranked(redis)) == (pod in readiness.serving()) == is_serving

        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not has_arrived() and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        return time.monotonic() - readiness.pods[pod][1]

    rng = Random(1)
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        before = readiness.serving()
        pod = rng.choice(sorted(before))
        for is_ready in (False, True):
            time.sleep(rng.uniform(0.0, MAX_PAUSE_SECONDS))
            cluster.kubelet.set_ready(NAMESPACE, pod, is_ready)
            yield "ready again" if is_ready else "unready", delay(pod, is_serving=is_ready)
        time.sleep(rng.uniform(0.0, MAX_PAUSE_SECONDS))
        cluster.api().delete(f"{PODS}/{pod}")
        yield "deleted", delay(pod, is_serving=False)
        while not (new := readiness.serving() - before):
            time.sleep(POLL_SECONDS)
        yield "new", delay(new.pop(), is_serving=True)


def deploy(cluster: Cluster, policies: Path) -> None:
    """Create the Deployment, its Service and its policy."""
    api = cluster.api()
    api.post("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    api.post(f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments", deployment(NAME, REPLICAS))
    service = {"metadata": {"name": NAME}, "spec": {"selector": {"app": NAME}, "ports": [{"port": 8000}]}}
    api.post(f"/api/v1/namespaces/{NAMESPACE}/services", service)
    spec = {
        "instances": {"selector": {"namespace": NAMESPACE, "service": NAME}},
        "signals": {"preset": "vllm"},
        "routing": {},
        "scaling": {"scaleTargetRef": {"name": NAME}, "minReplicas": REPLICAS, "maxReplicas": REPLICAS},
    }
    metadata = {"name": NAME, "namespace": NAMESPACE}
    policy = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    policies.mkdir()
    (policies / f"{NAME}.yaml").write_text(json.dumps(policy))


def main() -> int:
    """Run the benchmark; return 1 if the target is missed, and 2 if a program is missing."""
    binaries = find_binaries()
    if isinstance(binaries, str) or not binaries.has_controllers:
        print("this benchmark needs the full control plane; run `make cluster`", file=sys.stderr)
        return 2
    report = Report("readiness to ranking")
    delays: dict[str, list[float]] = {}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        cluster = stack.enter_context(Cluster.start(folder / "cluster"))
        server = stack.enter_context(RedisServer.start(folder / "redis"))
        redis = stack.enter_context(server.client())
        prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus"))
        deploy(cluster, folder / "policies")
        readiness = Readiness(cluster)
        log = folder / "controller.log"
        stack.enter_context(start_controller(folder / "policies", prometheus.url, server.url, cluster, log))
        wait_until(lambda: len(ranked(redis)) == len(readiness.serving()) == REPLICAS, 120, "the first ranking")
        for kind, seconds in measure(cluster, redis, readiness):
            delays.setdefault(kind, []).append(seconds)
    for kind, values in delays.items():
        report.row(pod=kind, changes=len(values), median_seconds=statistics.median(values), max_seconds=max(values))
    slowest = max(map(max, delays.values()))
    report.check("slowest change, seconds", slowest, f"<= {TARGET_SECONDS:g}", slowest <= TARGET_SECONDS)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
