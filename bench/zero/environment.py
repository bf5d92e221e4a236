"""Services that scale to zero on a real control plane. Each pod is a model server with a slow cold start."""

from __future__ import annotations

import asyncio
import json
import sys
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Self

from redis import Redis
from redis.exceptions import RedisError

from lab.cluster.control_plane import Cluster
from lab.cluster.kubelet import Hooks
from lab.connections import Client
from lab.fleet import free_network
from lab.modelserver import Behaviour, ModelServer
from lab.ports import free_port
from lab.process import Process, http_ready, wait_until
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer
from trimtab.contract import Keys

NAMESPACE, PORT = "models", 8000
START_SECONDS = (20.0, 90.0)
INTERVAL_SECONDS = 15.0
IDLE_AFTER, WINDOW, SCRAPES = "15s", "20s", "5s"
PATIENCE_SECONDS = 120.0


class CountingModelServer(ModelServer):
    """A model server that counts the named requests that reach it."""

    def __init__(self, seen: Counter[str]) -> None:
        super().__init__(4, 0.1, Behaviour(), 0, 1000)
        self._seen = seen

    async def _predict(self, path: str, body: bytes) -> tuple[int, bytes, str]:
        if name := json.loads(body).get("name"):
            self._seen[name] += 1
        return await super()._predict(path, body)


@dataclass(slots=True)
class Pod:
    """A started pod. Its timestamps are on the monotonic clock."""

    service: str
    address: str
    created_at: float
    cold_start_seconds: float
    stop: asyncio.Event
    serves_at: float | None = None
    stopped_at: float | None = None


class Pods:
    """Runs a model server for each pod, on its own address and all in one thread."""

    def __init__(self, seed: int) -> None:
        self.all: dict[str, Pod] = {}
        """Pods by name, in creation order."""
        self.changed = threading.Event()
        self.seen: Counter[str] = Counter()
        """How often each named request reached a server."""
        self._rng = Random(seed)
        self._network = free_network(PORT)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="model servers", daemon=True)
        self._thread.start()

    def hooks(self) -> Hooks:
        """Return the kubelet hooks that start and stop the servers."""
        return Hooks(on_start=self._start, on_stop=self._stop, is_ready=lambda pod: self._of(pod).serves_at is not None)

    def of(self, service: str) -> list[Pod]:
        """Return one service's pods, oldest first."""
        return [pod for pod in list(self.all.values()) if pod.service == service]

    def targets(self) -> list[Target]:
        """Return a scrape target for each serving pod."""
        return [
            Target(f"{pod.address}:{PORT}", {"namespace": NAMESPACE, "service": pod.service, "pod": name})
            for name, pod in list(self.all.items())
            if pod.serves_at is not None and pod.stopped_at is None
        ]

    def close(self) -> None:
        """End the thread."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def _start(self, pod: dict[str, Any]) -> str:
        number = len(self.all)
        started_pod = Pod(
            pod["metadata"]["labels"]["app"],
            f"{self._network}.{number // 250}.{number % 250 + 1}",
            time.monotonic(),
            self._rng.uniform(*START_SECONDS),
            asyncio.Event(),
        )
        self.all[pod["metadata"]["name"]] = started_pod
        asyncio.run_coroutine_threadsafe(self._serve(started_pod), self._loop)
        return started_pod.address

    async def _serve(self, pod: Pod) -> None:
        """Wait out the cold start, then serve until the pod is stopped and drained."""
        await asyncio.sleep(pod.cold_start_seconds)
        if pod.stop.is_set():
            return
        server = asyncio.ensure_future(CountingModelServer(self.seen).run(pod.address, PORT, pod.stop))
        await asyncio.sleep(0.1)
        # A server exports its counters only after its first request, which doubles as the readiness probe.
        client = Client("/v1/completions")
        await client.post(f"http://{pod.address}:{PORT}", b'{"work": 0}')
        client.close()
        pod.serves_at = time.monotonic()
        self.changed.set()
        await server

    def _stop(self, pod: dict[str, Any]) -> None:
        started_pod = self._of(pod)
        started_pod.stopped_at = time.monotonic()
        self._loop.call_soon_threadsafe(started_pod.stop.set)
        self.changed.set()

    def _of(self, pod: dict[str, Any]) -> Pod:
        return self.all[pod["metadata"]["name"]]


class Environment:
    """The cluster, its services, Prometheus, Redis and the controller. Usable as a context manager."""

    def __init__(self, folder: Path, services: Sequence[str], seed: int = 1) -> None:
        self._folder = folder
        self._closing = ExitStack()
        try:
            self.pods = Pods(seed)
            self._closing.callback(self.pods.close)
            self.redis = self._closing.enter_context(RedisServer.start(folder / "redis", persistent=True))
            self.redis_url = f"redis://127.0.0.1:{self.redis.port}/0"
            self.prometheus = self._closing.enter_context(
                PrometheusServer.start(folder / "prometheus", scrape_interval=SCRAPES)
            )
            self.cluster = self._closing.enter_context(
                Cluster.start(folder / "cluster", hooks=self.pods.hooks(), hpa_sync_seconds=15.0)
            )
            self._api = self.cluster.api()
            self._api.post("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
            self.cluster.metrics.set(NAMESPACE, "*", 0.1, 0.1 * 2**30)
            policies = folder / "policies"
            policies.mkdir()
            for service in services:
                self._api.post(f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments", deployment(service))
                (policies / f"{service}.yaml").write_text(json.dumps(_policy(service)))
            self._stopped = threading.Event()
            follower = threading.Thread(target=self._sync_targets, name="targets", daemon=True)
            follower.start()
            self._closing.callback(follower.join)
            self._closing.callback(self._stopped.set)
            self.controller = self.restart_controller()
            self._closing.callback(lambda: self.controller.stop())  # noqa: PLW0108 - the controller may have been restarted
        except BaseException:
            self._closing.close()
            raise

    def restart_controller(self) -> Process:
        """Start the controller, or restart it after it was killed."""
        policies, log = self._folder / "policies", self._folder / "controller.log"
        self.controller = start_controller(policies, self.prometheus.url, self.redis_url, self.cluster, log)
        return self.controller

    def kill_random_component(self, rng: Random) -> str:
        """Kill a random component, restart it a few seconds later, and return its name."""
        component, downtime_seconds = rng.choice(("controller", "redis", "API server")), rng.uniform(0.0, 5.0)
        if component == "controller":
            self.controller.kill()
            time.sleep(downtime_seconds)
            self.restart_controller()
        elif component == "redis":
            self.redis.process.kill()
            time.sleep(downtime_seconds)
            self.redis.restart()
        else:
            self.cluster.kill()
            time.sleep(downtime_seconds)
            self.cluster.restart()
        return component

    def is_asleep(self, service: str) -> bool:
        """Return whether all the service's pods have stopped and its ranking says that it is asleep."""
        pods = self.pods.of(service)
        return bool(pods) and all(pod.stopped_at is not None for pod in pods) and self._ranking_says_asleep(service)

    def _ranking_says_asleep(self, service: str) -> bool:
        client: Redis = self.redis.client()
        try:
            return '"asleep":true' in str(client.get(Keys(f"{NAMESPACE}/{service}").ranking))
        except RedisError:  # killed on purpose
            return False
        finally:
            client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.close()

    def _sync_targets(self) -> None:
        """Keep Prometheus's targets in sync with the serving pods."""
        while not self._stopped.is_set():
            if self.pods.changed.wait(0.5):
                self.pods.changed.clear()
                self.prometheus.set_targets(self.pods.targets())


def start_controller(policies: Path, prometheus: str, redis: str, cluster: Cluster, log: Path) -> Process:
    """Start the controller against a cluster, and wait until it is healthy."""
    listen = f"127.0.0.1:{free_port()}"
    flags = [f"--policies={policies}", f"--prometheus-url={prometheus}", f"--redis-url={redis}", f"--listen={listen}"]
    flags += ["--kubernetes=kubeconfig", f"--kubeconfig={cluster.kubeconfig}", "--log-format=json"]
    command = [sys.executable, "-m", "controller", "run", *flags]
    return Process.start("the controller", command, log=log, ready=http_ready(f"http://{listen}/healthz"))


def deployment(name: str, replicas: int = 1) -> dict[str, Any]:
    """Build a Deployment whose pods request one core each."""
    container = {"name": "model", "image": "none", "resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


def _policy(name: str) -> dict[str, Any]:
    spec = {
        "interval": f"{INTERVAL_SECONDS:g}s",
        "instances": {"selector": {"namespace": NAMESPACE, "service": name}},
        "signals": {"preset": "fastapi", "window": WINDOW},
        "routing": {},
        "concurrency": {"queue": f"{name}-jobs", "perInstance": 4},
        "scaling": {"scaleTargetRef": {"name": name}, "minReplicas": 0, "maxReplicas": 2, "idleAfter": IDLE_AFTER},
    }
    metadata = {"name": name, "namespace": NAMESPACE}
    return {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}


def wait_asleep(environment: Environment, service: str, within_seconds: float = 600.0) -> None:
    """Wait until the service has scaled to zero.

    Raises:
        LabError: the wait timed out.
    """
    wait_until(lambda: environment.is_asleep(service), within_seconds, f"{service} to go to sleep")
