"""Start the demo's components in order, and always stop them in reverse order."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

from lab.cluster.binaries import find_binaries
from lab.cluster.control_plane import Cluster
from lab.cluster.kubelet import Hooks
from lab.demo import scenario
from lab.emulator.emulator import Emulator
from lab.fleet import Fleet, Server, free_network
from lab.gateway import Gateway, start_plain_envoy, write_servers
from lab.load import GATEWAY, LEAST_REQUEST, ROUND_ROBIN, LoadPlan, Phase
from lab.ports import free_port
from lab.process import READY_WITHIN_SECONDS, LabError, Process, http_ready, wait_until
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer
from trimtab.contract import Keys

HPAS = f"/apis/autoscaling/v2/namespaces/{scenario.NAMESPACE}/horizontalpodautoscalers"
DEPLOYMENTS = f"/apis/apps/v1/namespaces/{scenario.NAMESPACE}/deployments"
SAMPLE_INTERVAL_SECONDS = 1.0


class CpuUsageMeter:
    """Estimates each pod's CPU usage from the time that its server's slots were busy in the last second."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._last: dict[str, tuple[float, float, float | None]] = {}
        self._lock = threading.Lock()

    def cores(self, pod: str) -> float | None:
        """Return the cores that a pod uses, or None if there is no measurement yet."""
        server = next((server for server in self._fleet.servers() if server.name == pod), None)
        if server is None:
            return None
        with self._lock:
            now = time.monotonic()
            then, spent, cores = self._last.get(pod, (None, 0.0, None))
            if then is not None and now - then < SAMPLE_INTERVAL_SECONDS:
                return cores
            try:
                busy = float(server.control()["busy_seconds"])
            except LabError:
                return None
            if then is not None:
                cores = (busy - spent) / (now - then)
            self._last[pod] = (now, busy, cores)
            return cores


class DemoEnvironment:
    """All processes of the demo. A context manager that starts them on entry and stops them on exit.

    All files are written to `folder`. Progress messages are passed to `say`.

    Attributes:
        fleet: the servers behind Trimtab's gateway, one per pod.
        baseline_fleets: an identical fleet for each baseline load balancer, slowed down at the same time.
        url: the URL of Trimtab's gateway.
        policy: the policy's YAML.
        flags: the controller's command-line flags.
    """

    def __init__(self, folder: Path, say: Callable[[str], None]) -> None:
        self.folder = folder
        self.decisions = folder / "decisions.jsonl"
        self.rows = folder / "requests.jsonl"
        self.policies = folder / "policies"
        self._log = say
        self._stack = contextlib.ExitStack()
        self._loads = 0

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def start_load(self, phases: tuple[Phase, ...]) -> None:
        """Start the load generator, which exits after the last phase. Its first row records the start time."""
        plan = LoadPlan(
            phases=phases,
            contestants={side: str(self._endpoints_file(side)) for side in scenario.SIDES},
            redis_url=self.redis.url,
            policy=scenario.POLICY,
            seed=scenario.SEED,
        )
        self._loads += 1
        path = self.folder / f"load-{self._loads}.json"
        plan.write(path)
        rows = self.rows if self._loads == 1 else self.folder / "kept.jsonl"
        command = [sys.executable, "-m", "lab.load", str(path)]
        self.load = Process.start("the load generator", command, log=self.folder / "load.log", stdout=rows)
        self._stack.callback(self.load.stop, 2.0)

    def slow_down(self, index: int, factor: float) -> str:
        """Slow down the server at `index` in every fleet by a factor of `factor`, and return its name."""
        name = ""
        for fleet in (self.fleet, *self.baseline_fleets.values()):
            for server in fleet.servers():
                if server.index == index:
                    server.control(speed=server.spec.speed / factor)
                    name = server.name if fleet is self.fleet else name
        return name

    def ranking(self) -> dict[str, Any] | None:
        """Return the ranking published in Redis, or None if there is none."""
        text = self._redis.get(Keys(scenario.POLICY).ranking)
        return json.loads(text) if isinstance(text, str) else None

    def limit(self) -> int | None:
        """Return the concurrency limit published in Redis, or None if there is none."""
        text = self._redis.get(Keys(scenario.POLICY).limit)
        return int(text) if isinstance(text, str) else None

    def hpa(self) -> dict[str, Any] | None:
        """Return the demo's HPA from the API server, or None if it does not exist."""
        items = self._api.get(HPAS)["items"]
        return next((item for item in items if item["metadata"]["name"] == scenario.HPA), None)

    def urls(self) -> dict[str, str]:
        """Return the address of each component, by display name."""
        servers = " ".join(server.endpoint for server in self.fleet.servers())
        return {
            "Prometheus": self.prometheus.url,
            "Redis": self.redis.url,
            "Kubernetes": f"{self.cluster.server} (kubeconfig {self.cluster.kubeconfig})",
            "page": f"http://{self.listen}/",
            "metrics": f"http://{self.listen}/metrics",
            "gateway": f"{self.url}/v1",
            "model servers": servers,
            "policies": str(self.policies),
        }

    def check_running(self) -> None:
        """Raise LabError if the controller, Prometheus or Redis has exited."""
        for process in (self.controller, self.prometheus.process, self.redis.process):
            if not process.running():
                lines = "\n  ".join(process.last_lines())
                raise LabError(f"{process.name} ended with status {process.returncode()}; its last lines:\n  {lines}")

    def _start(self) -> None:
        port = scenario.PORT
        try:
            network = free_network(port, fleets=3)
        except LabError:  # another program listens on this port on all addresses
            port = free_port()
            network = free_network(port, fleets=3)
        self._log("starting Prometheus and Redis")
        self.prometheus = self._stack.enter_context(PrometheusServer.start(self.folder / "prometheus"))
        self.redis = self._stack.enter_context(RedisServer.start(self.folder / "redis"))
        self._redis = self._stack.enter_context(self.redis.client())
        lists = {ROUND_ROBIN: self._write_round_robin_endpoints, LEAST_REQUEST: self._write_envoy_endpoints}
        self.baseline_fleets = {
            side: Fleet(self.folder / side, f"{network}.{number}", port, scenario.SERVER_SPECS, changed)
            for number, (side, changed) in enumerate(lists.items(), start=1)
        }
        for fleet in self.baseline_fleets.values():
            self._stack.callback(fleet.close)
        self.fleet = Fleet(
            self.folder / "fleet", f"{network}.0", port, scenario.SERVER_SPECS, self._update_scrape_targets
        )
        self._stack.callback(self.fleet.close)
        self._start_cluster()
        self._log(f"starting {scenario.REPLICAS} model servers for each side, as pods of a Deployment")
        self._api.post("/api/v1/namespaces", {"metadata": {"name": scenario.NAMESPACE}})
        self._api.post(DEPLOYMENTS, scenario.deployment())
        wait_until(self._is_ready, READY_WITHIN_SECONDS, f"{scenario.REPLICAS} ready pods")
        self.policy = scenario.policy_text(port)
        self._start_controller(port)
        self._start_envoys()

    def _start_cluster(self) -> None:
        hooks = Hooks(on_start=self._on_pod_start, on_stop=self._on_pod_stop)
        binaries = find_binaries()
        if isinstance(binaries, str) or not binaries.has_controllers:
            reason = binaries if isinstance(binaries, str) else binaries.note
            self._log(f"starting an emulated Kubernetes API ({reason})")
            self.kubernetes = "emulated"
            self.cluster: Cluster | Emulator = Emulator.start(self.folder / "cluster", hooks=hooks)
        else:
            self._log("starting a Kubernetes control plane: etcd, API server, controller manager")
            self.kubernetes = "real"
            self.cluster = Cluster.start(self.folder / "cluster", binaries=binaries, hooks=hooks)
        self._stack.callback(self.cluster.stop)
        # Kill the servers before the cluster stops, or its kubelet would drain them one by one.
        self._stack.callback(self._close_fleets)
        self.cluster.metrics.set(scenario.NAMESPACE, "*", CpuUsageMeter(self.fleet).cores, 1e9)
        self._api = self.cluster.api()

    def _start_controller(self, port: int) -> None:
        self._log("starting the controller")
        self.policies.mkdir()
        (self.policies / f"{scenario.SERVICE}.yaml").write_text(scenario.policy_text(port), encoding="utf-8")
        self.listen = f"127.0.0.1:{free_port()}"
        flags = {
            "policies": self.policies,
            "prometheus-url": self.prometheus.url,
            "redis-url": self.redis.url,
            "kubernetes": "kubeconfig",
            "kubeconfig": self.cluster.kubeconfig,
            "listen": self.listen,
            "journal": self.folder / "journal",
            "log-format": "json",
        }
        self.flags = [f"--{name}={value}" for name, value in flags.items()]
        self._run_controller()
        self.controller.wait_ready(lambda: self.ranking() is not None, READY_WITHIN_SECONDS)

    def _start_envoys(self) -> None:
        self._log("starting two Envoys: one alone, one with Trimtab's picker")
        port = free_port()
        self._stack.enter_context(
            start_plain_envoy(self.folder / "envoy", port=port, servers=self._envoy_endpoints_file)
        )
        self.url = self._stack.enter_context(Gateway(self.folder / "gateway", scenario.POLICY, self.redis.url)).url
        for side, url in ((LEAST_REQUEST, f"http://127.0.0.1:{port}"), (GATEWAY, self.url)):
            self._endpoints_file(side).write_text(json.dumps([url]), encoding="utf-8")

    def _run_controller(self) -> None:
        self.controller = Process.start(
            "the controller",
            [sys.executable, "-m", "controller", "run", *self.flags],
            log=self.folder / "controller.log",
            stdout=self.decisions,
            # Do not inherit settings that are meant for the user's own controller.
            env={name: value for name, value in os.environ.items() if not name.startswith("TRIMTAB_")},
            ready=http_ready(f"http://{self.listen}/healthz"),
        )
        self._stack.callback(self.controller.stop)

    def _is_ready(self) -> bool:
        status = self._api.get(f"{DEPLOYMENTS}/{scenario.SERVICE}").get("status", {})
        return int(status.get("readyReplicas", 0)) >= scenario.REPLICAS

    def _on_pod_start(self, pod: dict[str, Any]) -> str:
        name = pod["metadata"]["name"]
        for fleet in self.baseline_fleets.values():
            fleet.start(name)
        return self.fleet.start(name).host

    def _on_pod_stop(self, pod: dict[str, Any]) -> None:
        for fleet in (self.fleet, *self.baseline_fleets.values()):
            fleet.stop(pod["metadata"]["name"])

    def _close_fleets(self) -> None:
        for fleet in (self.fleet, *self.baseline_fleets.values()):
            fleet.close()

    def _endpoints_file(self, side: str) -> Path:
        """Return the file that lists one load balancer's endpoints for the load generator."""
        return self.folder / f"{side}.json"

    @property
    def _envoy_endpoints_file(self) -> Path:
        """The endpoint file that the plain Envoy watches."""
        return self.folder / "envoy.json"

    def _write_round_robin_endpoints(self, servers: list[Server]) -> None:
        part = self._endpoints_file(ROUND_ROBIN).with_suffix(".part")
        part.write_text(json.dumps([server.endpoint for server in servers]), encoding="utf-8")
        part.replace(self._endpoints_file(ROUND_ROBIN))

    def _write_envoy_endpoints(self, servers: list[Server]) -> None:
        write_servers(self._envoy_endpoints_file, [server.endpoint for server in servers])

    def _update_scrape_targets(self, servers: list[Server]) -> None:
        labels = {"namespace": scenario.NAMESPACE, "service": scenario.SERVICE}
        self.prometheus.set_targets([Target(server.address, {"pod": server.name, **labels}) for server in servers])
