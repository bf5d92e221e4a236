"""The controller, two gateways, Redis, Prometheus and a real control plane, whose pods are mock servers."""

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import yaml
from redis import Redis

from lab.cluster.control_plane import Cluster
from lab.cluster.kubelet import Hooks
from lab.cluster.pod_feed import Pod
from lab.gateway import CONFIG
from lab.ports import free_port
from lab.process import READY_WITHIN_SECONDS, LabError, Process, http_ready
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer
from lab.serve import TRIMTAB
from lab.soak import manifests
from lab.soak.manifests import NAMESPACE, TICK_SECONDS
from lab.soak.plan import Service
from lab.soak.server import Server
from lab.soak.system import DRAIN_SECONDS, System, child_pids, wait_for

GATEWAYS = 2
STARTUP_SECONDS = 2.0
PRE_STOP_SECONDS = 3.0
"""The least time for which a deleted pod keeps listening. Its preStop hook also waits until it is drained."""
CORE = f"/api/v1/namespaces/{NAMESPACE}"
DEPLOYMENTS = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments"


class ClusterSystem(System):
    """The product as the manifests install it."""

    async def start(self) -> None:
        """Start the dependencies, the models and the product."""
        self._loop = asyncio.get_running_loop()
        self._pod_port = free_port()
        self._pods: dict[str, Server] = {}
        self._deleted_at: dict[str, float] = {}
        self._gpus = self.plan.gpus
        self._processes: dict[str, Process] = {}
        self._commands: dict[str, tuple[list[str], str]] = {}
        self._gateway_targets: list[Target] = []
        manifests.write_policies(self.folder / "policies", self.plan, self._pod_port)
        port = free_port()
        command = [*TRIMTAB, "run", f"--listen=127.0.0.1:{port}", f"--journal={self.folder}/journal"]
        self._commands["controller"] = (command, f"http://127.0.0.1:{port}/readyz")
        for number in range(GATEWAYS):
            self._configure_gateway(number)
        await asyncio.to_thread(self._start_dependencies)
        await asyncio.gather(self._launch("controller"), *map(self._start_gateway, range(GATEWAYS)))
        if not await wait_for(self._knows_all_services, READY_WITHIN_SECONDS):
            raise LabError(f"the gateways have not found every service; see {self.folder}")

    def pids(self) -> dict[str, int]:
        """Return the process IDs of Redis and of the product."""
        pids = {"redis": self._redis.process.pid}
        for name, process in list(self._processes.items()):
            pids[name] = process.pid
            pids |= {f"{name}/{child}": pid for child, pid in child_pids(process.pid).items()}
        return pids

    def redis_client(self) -> Redis:
        """Connect to the shared Redis."""
        return self._redis.client()

    def ready_replicas(self, service: Service) -> list[Server]:
        """Return a service's servers whose pods are ready."""
        ready = [
            self._pods.get(name) for name in self._cluster.kubelet.ready_pods(NAMESPACE) if name not in self._deleted_at
        ]
        return [server for server in self.replicas(service) if server in ready]

    def oversized_fleets(self) -> list[str]:
        """Describe each fleet that has not scaled to zero."""
        sizes = {service.name: len(self.replicas(service)) for service in self.plan.services}
        return [f"{name} still has {size} replicas" for name, size in sizes.items() if size]

    async def restart_gateway(self, *, kill: bool) -> None:
        """Replace the first gateway's pod. Clients use the other one meanwhile, as behind a Service."""
        url = self.urls.pop(0)
        picker = self._processes["picker-0"]
        picker.signal(signal.SIGKILL if kill else signal.SIGTERM)
        await wait_for(lambda: not picker.running(), DRAIN_SECONDS)
        picker.kill()
        self._processes["envoy-0"].kill()
        await self._start_gateway(0)
        self.urls.insert(0, url)

    async def roll_out(self, service: Service) -> None:
        """Change the pod template, as `kubectl rollout restart` does."""
        patch = {"spec": {"template": {"metadata": {"annotations": {"restartedAt": str(time.time())}}}}}
        await asyncio.to_thread(self._cluster.api(DRAIN_SECONDS).merge, f"{DEPLOYMENTS}/{service.name}", patch)

    @asynccontextmanager
    async def outage(self, component: str) -> AsyncIterator[None]:
        """Freeze `api`, lose a `node` with a third of the pods, or kill `controller`, `redis` or `prometheus`."""
        if component == "api":
            self._cluster.pause()
            yield
            self._cluster.resume()
        elif component == "node":
            await self._lose_node()
            yield
            self._gpus = self.plan.gpus
        elif component == "controller":
            self._processes[component].kill()
            yield
            await self._launch(component)
        else:
            dependency = self._redis if component == "redis" else self._prometheus
            dependency.process.kill()
            yield
            await asyncio.to_thread(dependency.restart)

    async def _lose_node(self) -> None:
        lost = list(self._pods.items())[::3]
        self._gpus = len(self._pods) - len(lost)
        for name, server in lost:
            await server.stop()
            delete = partial(self._cluster.api(DRAIN_SECONDS).delete, fieldSelector=f"metadata.name={name}")
            await asyncio.to_thread(delete, f"{CORE}/pods")

    def _start_dependencies(self) -> None:
        keep = self.cleanup.enter_context
        self._redis = keep(RedisServer.start(self.folder / "redis", persistent=True))
        self._prometheus = keep(PrometheusServer.start(self.folder / "prometheus", scrape_interval=f"{TICK_SECONDS}s"))
        hooks = Hooks(self._start_pod, self._stop_pod, self._is_ready, STARTUP_SECONDS)
        hooks.may_stop = self._may_stop
        hooks.is_schedulable = lambda _: len(self._pods) < self._gpus
        timing: dict[str, Any] = {"hpa_sync_seconds": TICK_SECONDS, "hpa_downscale_stabilization_seconds": 30}
        self._cluster = keep(Cluster.start(self.folder / "kubernetes", hooks=hooks, **timing))
        self._cluster.kubelet.period_seconds = 1.0
        self._cluster.metrics.set(NAMESPACE, "*", 0.02, 1e8)
        api = self._cluster.api()
        api.post("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        for service in self.plan.services:
            api.post(DEPLOYMENTS, manifests.deployment(service, self._pod_port))
            api.post(f"{CORE}/services", manifests.kubernetes_service(service))

    def _configure_gateway(self, number: int) -> None:
        port, admin_port, picker_port, metrics_port = (free_port() for _ in range(4))
        config = yaml.safe_load(CONFIG.read_text(encoding="utf-8"))
        resources = config["static_resources"]
        cluster = next(cluster for cluster in resources["clusters"] if cluster["name"] == "picker")
        picker = cluster["load_assignment"]["endpoints"][0]["lb_endpoints"][0]["endpoint"]
        for part, value in ((config["admin"], admin_port), (resources["listeners"][0], port), (picker, picker_port)):
            part["address"]["socket_address"] = {"address": "127.0.0.1", "port_value": value}
        folder = self.folder / f"envoy-{number}"
        folder.mkdir(mode=0o700)
        (folder / "base.yaml").write_text(yaml.safe_dump(config), encoding="utf-8")
        self.urls.append(f"http://127.0.0.1:{port}")
        self.metrics_urls.append(f"http://127.0.0.1:{metrics_port}/metrics")
        self._gateway_targets.append(Target(f"127.0.0.1:{metrics_port}", {"job": "trimtab-gateway"}))

        command = [*TRIMTAB, "gateway", f"--namespace={NAMESPACE}", f"--listen=127.0.0.1:{picker_port}"]
        command += [f"--metrics-listen=127.0.0.1:{metrics_port}"]
        command += [f"--envoy-config={folder}/base.yaml", f"--envoy-dir={folder}"]
        self._commands[f"picker-{number}"] = (command, self.metrics_urls[-1])
        command = [str(Path(sys.executable).with_name("envoy")), "-c", f"{folder}/envoy.yaml", "--disable-hot-restart"]
        command += ["--concurrency", "1", "--log-level", "warn"]
        self._commands[f"envoy-{number}"] = (command, f"http://127.0.0.1:{admin_port}/ready")

    async def _start_gateway(self, number: int) -> None:
        await self._launch(f"picker-{number}", *self.draw_flags())
        await self._launch(f"envoy-{number}")

    async def _launch(self, name: str, *flags: str) -> None:
        command, ready_url = self._commands[name]
        env = os.environ | {
            "KUBECONFIG": str(self._cluster.kubeconfig),
            "TRIMTAB_POLICIES": str(self.folder / "policies"),
            "TRIMTAB_PROMETHEUS_URL": self._prometheus.url,
            "TRIMTAB_REDIS_URL": self._redis.url,
            "TRIMTAB_LOG_FORMAT": "json",
        }
        process = Process.start(name, [*command, *flags], log=self.folder / f"{name}.log", env=env)
        self._processes[name] = process
        self.cleanup.callback(process.kill)
        await asyncio.to_thread(process.wait_ready, http_ready(ready_url), READY_WITHIN_SECONDS)

    def _knows_all_services(self) -> bool:
        logs = [self._processes[f"picker-{number}"].log.read_text(encoding="utf-8") for number in range(GATEWAYS)]
        return all(f"{service.name}: ranking fresh" in log for log in logs for service in self.plan.services)

    def _start_pod(self, pod: Pod) -> str:
        """Start a pod's server. Like the other hooks, this runs in the kubelet's thread."""
        service = next(each for each in self.plan.services if each.name == pod["metadata"]["labels"]["app"])
        host = self._cluster.kubelet.next_address()

        async def start() -> Server:
            server = Server(service, host, self._pod_port, self.receipts)
            await server.start()
            return server

        started = asyncio.run_coroutine_threadsafe(start(), self._loop)
        self._pods[pod["metadata"]["name"]] = started.result(READY_WITHIN_SECONDS)
        self._publish_pods()
        return host

    def _stop_pod(self, pod: Pod) -> None:
        server = self._pods.pop(pod["metadata"]["name"])
        self._publish_pods()
        asyncio.run_coroutine_threadsafe(server.stop(), self._loop)

    def _may_stop(self, pod: Pod) -> bool:
        name = pod["metadata"]["name"]
        seconds = time.monotonic() - self._deleted_at.setdefault(name, time.monotonic())
        return seconds > (PRE_STOP_SECONDS if self._pods[name].is_drained else DRAIN_SECONDS)

    def _is_ready(self, pod: Pod) -> bool:
        server = self._pods[pod["metadata"]["name"]]
        return server.is_listening and server.state != "loading"

    def _publish_pods(self) -> None:
        self.servers = list(self._pods.values())
        targets = [
            Target(server.address, {"namespace": NAMESPACE, "service": server.service.name, "pod": name})
            for name, server in self._pods.items()
            if server.service.has_metrics
        ]
        self._prometheus.set_targets(self._gateway_targets + targets)
