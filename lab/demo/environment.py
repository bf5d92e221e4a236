"""Start the demo's components in order, and always stop them in reverse order."""

import contextlib
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Self

from lab.clients.load import Phase
from lab.cluster.binaries import find_binaries
from lab.cluster.control_plane import Cluster
from lab.cluster.emulator.emulator import Emulator
from lab.demo import scenario
from lab.demo.baseline import start_baseline
from lab.demo.fleets import TwinFleets
from lab.demo.load import Plan
from lab.gateway import Gateway
from lab.ports import free_port
from lab.process import READY_WITHIN_SECONDS, LabError, Process, http_ready
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer
from trimtab.contract import Keys, parse_ranking

DEPLOYMENTS = f"/apis/apps/v1/namespaces/{scenario.NAMESPACE}/deployments"
POD_CPU_CORES = 1.0
"""vLLM busy-waits, so its CPU usage is the same at any load."""
POD_MEMORY_BYTES = 1e9


class DemoEnvironment:
    """All processes of the demo. A context manager that starts them on entry and stops them on exit.

    All files are written to `folder`. Progress messages are passed to `log`.

    Attributes:
        fleets: the servers of both load balancers.
        urls: the URL of each load balancer.
        decisions: the controller's log.
        kubernetes: "real" or "emulated".
    """

    def __init__(self, folder: Path, log: Callable[[str], None]) -> None:
        self.folder = folder
        self.decisions = folder / "decisions.jsonl"
        self.policies = folder / "policies"
        self._log = log
        self._stack = contextlib.ExitStack()
        self._stop_signal: int | None = None

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def start_load(self, phases: tuple[Phase, ...], seed: int, output: Path) -> Process:
        """Start the load generator, which writes its rows to `output` and exits after the last phase."""
        plan = output.with_suffix(".plan.json")
        Plan(phases, self.urls, seed).write(plan)
        command = [sys.executable, "-m", "lab.demo.load", str(plan)]
        load = Process.start("the load generator", command, log=self.folder / "load.log", stdout=output)
        return self._stack.enter_context(load)

    def request_stop(self, signal_number: int) -> None:
        """Make the next `check_running` end the demo. This is safe to call from a signal handler."""
        self._stop_signal = signal_number

    def check_running(self) -> None:
        """Raise KeyboardInterrupt if a stop was requested, and LabError if a component has exited."""
        if self._stop_signal is not None:
            raise KeyboardInterrupt(self._stop_signal)
        load_balancers = (self._gateway.picker, self._gateway.envoy, self._baseline)
        for process in (self.controller, self.prometheus.process, self.redis.process, *load_balancers):
            if not process.running():
                lines = "\n  ".join(process.last_lines())
                raise LabError(f"{process.name} ended with status {process.returncode()}; its last lines:\n  {lines}")

    def _start(self) -> None:
        self._log("Starting Prometheus and Redis")
        self.prometheus = self._stack.enter_context(PrometheusServer.start(self.folder / "prometheus"))
        self.redis = self._stack.enter_context(RedisServer.start(self.folder / "redis"))
        self.fleets = TwinFleets(self.folder, self.prometheus)
        self._stack.callback(self.fleets.close)
        self._start_cluster()
        self._log(f"Starting {scenario.REPLICAS} simulated vLLM servers for each load balancer")
        api = self.cluster.api()
        api.post("/api/v1/namespaces", {"metadata": {"name": scenario.NAMESPACE}})
        api.post(DEPLOYMENTS, scenario.deployment())
        self._log("Starting Trimtab's controller and gateway, and Envoy with least-request load balancing")
        self._start_controller()
        self._start_load_balancers()
        self.fleets.pod_startup_seconds = scenario.POD_STARTUP_SECONDS

    def _start_cluster(self) -> None:
        folder = self.folder / "cluster"
        binaries = find_binaries()
        if isinstance(binaries, str) or not binaries.has_controllers:
            self._log("Starting an emulated Kubernetes API (`make cluster` installs a real one)")
            self.kubernetes = "emulated"
            self.cluster: Cluster | Emulator = Emulator.start(folder, hooks=self.fleets.hooks())
        else:
            self._log("Starting a Kubernetes control plane: etcd, API server, controller manager")
            self.kubernetes = "real"
            self.cluster = Cluster.start(folder, binaries=binaries, hooks=self.fleets.hooks())
        self._stack.callback(self.cluster.stop)
        self.cluster.metrics.set(scenario.NAMESPACE, "*", POD_CPU_CORES, POD_MEMORY_BYTES)

    def _start_controller(self) -> None:
        self.policies.mkdir()
        policy_file = self.policies / f"{scenario.SERVICE}.yaml"
        policy_file.write_text(scenario.policy_text(self.fleets.port), encoding="utf-8")
        listen = f"127.0.0.1:{free_port()}"
        self.dashboard_url = f"http://{listen}/"
        flags = {
            "policies": self.policies,
            "prometheus-url": self.prometheus.url,
            "redis-url": self.redis.url,
            "kubernetes": "kubeconfig",
            "kubeconfig": self.cluster.kubeconfig,
            "listen": listen,
            "journal": self.folder / "journal",
            "log-format": "json",
        }
        self.controller = Process.start(
            "the controller",
            [sys.executable, "-m", "controller", "run", *(f"--{name}={value}" for name, value in flags.items())],
            log=self.folder / "controller.log",
            stdout=self.decisions,
            # Do not inherit settings that are meant for the user's own controller.
            env={name: value for name, value in os.environ.items() if not name.startswith("TRIMTAB_")},
            ready=http_ready(f"http://{listen}/healthz"),
        )
        self._stack.callback(self.controller.stop)
        self.controller.wait_ready(self._has_ranked_all_servers, READY_WITHIN_SECONDS)

    def _has_ranked_all_servers(self) -> bool:
        with self.redis.client() as client:
            document = client.get(Keys(scenario.POLICY).ranking)
        endpoints = parse_ranking(document).endpoints if isinstance(document, str) else ()
        return sum(endpoint.weight > 0 for endpoint in endpoints) >= scenario.REPLICAS

    def _start_load_balancers(self) -> None:
        port = free_port()
        baseline = start_baseline(self.folder / "baseline", port=port, servers=self.fleets.baseline_endpoints)
        self._baseline = self._stack.enter_context(baseline)
        self._gateway = self._stack.enter_context(Gateway(self.folder / "gateway", scenario.POLICY, self.redis.url))
        self.urls = {scenario.TRIMTAB: self._gateway.url, scenario.ENVOY: f"http://127.0.0.1:{port}"}
