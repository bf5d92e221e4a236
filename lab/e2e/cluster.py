"""The Deployments in the cluster, and operations on them."""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from string import Template
from typing import Any

import requests

from lab.cluster.api import ApiError
from lab.e2e.commands import run, wait_for
from lab.e2e.images import MODEL_IMAGE, PROMETHEUS_IMAGE, PYTHON_IMAGE, REDIS_IMAGE
from lab.e2e.node import connect, kill_containers, publish_service_names
from lab.e2e.paths import CONFIG, LOGS, ROOT, STATE
from lab.e2e.pods import Pod, PodWatch
from lab.e2e.server import PORT
from lab.e2e.verdict import Route

NAMESPACE = "models"
READY_TIMEOUT_SECONDS = 90.0
"""Several times what a rollout takes on two busy cores. A scenario that is stuck waits this long."""

type Probes = Mapping[str, Mapping[str, object]]
"""A container's `readinessProbe` and `livenessProbe`."""
TCP_READINESS: Probes = {"readinessProbe": {"tcpSocket": {"port": "http"}, "periodSeconds": 2, "timeoutSeconds": 5}}


@dataclass(frozen=True, slots=True)
class Deployment:
    """A Deployment, whose pods are labelled with its name, and its usual number of replicas."""

    name: str
    replicas: int
    namespace: str = NAMESPACE

    @property
    def path(self) -> str:
        """Its path in the Kubernetes API."""
        return f"/apis/apps/v1/namespaces/{self.namespace}/deployments/{self.name}"


SERVERS = Deployment("llm", 3)
GATEWAY = Deployment("trimtab-gateway", 2)
CONTROLLER = Deployment("trimtab", 1)
REDIS = Deployment("redis", 1)
PROMETHEUS = Deployment("prometheus", 1, "monitoring")


class Cluster:
    """A client of the running node."""

    def __init__(self) -> None:
        self.api = connect()
        self.pods = PodWatch()

    def apply(self, file_name: str, **values: object) -> None:
        """Apply a manifest of `config/`, with these values for its placeholders."""
        run("kubectl", "apply", "--filename=-", stdin=Template((CONFIG / file_name).read_text()).substitute(values))
        publish_service_names(self.api)

    def deploy_dependencies(self) -> None:
        """Start Prometheus and Redis."""
        self.apply("dependencies.yaml", prometheus_image=PROMETHEUS_IMAGE, redis_image=REDIS_IMAGE)
        self.wait_until_ready(PROMETHEUS, REDIS)

    def deploy_fleet(self, servers: Deployment, min_replicas: int, max_replicas: int) -> None:
        """Start simulated vLLM servers with a Service, and an HPA with these bounds."""
        self.apply(
            "fleet.yaml",
            python_image=PYTHON_IMAGE,
            name=servers.name,
            namespace=servers.namespace,
            replicas=servers.replicas,
            min_replicas=min_replicas,
            max_replicas=max_replicas,
            lab=ROOT / "lab",
            logs=LOGS,
        )
        self.wait_until_ready(servers)

    def add_volume(self, name: str) -> None:
        """Provide a PersistentVolume for one claim of the component `redis`."""
        path = STATE / name
        path.mkdir()
        path.chmod(0o777)  # `fsGroup` does not apply to a host's folder
        self.apply("volume.yaml", name=name, path=path)

    def deploy_model(
        self, model: Deployment, *, max_replicas: int, stabilization_seconds: int = 300, probes: Probes = TCP_READINESS
    ) -> None:
        """Start the FastAPI app with a Service and an HPA, which has Kubernetes' scale-down window by default."""
        self.apply(
            "model.yaml",
            model_image=MODEL_IMAGE,
            name=model.name,
            namespace=model.namespace,
            replicas=model.replicas,
            max_replicas=max_replicas,
            stabilization_seconds=stabilization_seconds,
            readiness_probe=json.dumps(probes.get("readinessProbe")),
            liveness_probe=json.dumps(probes.get("livenessProbe")),
        )
        self.wait_until_ready(model)

    def prometheus_url(self) -> str:
        """Return a URL of Prometheus that works on the node and in pods."""
        return f"http://{self.service_ip('prometheus-operated', PROMETHEUS.namespace)}:9090"

    def query(self, promql: str) -> list[dict[str, Any]]:
        """Return the series of an instant query to Prometheus."""
        response = requests.get(f"{self.prometheus_url()}/api/v1/query", params={"query": promql}, timeout=10)
        response.raise_for_status()
        return list(response.json()["data"]["result"])

    def model_url(self, model: Deployment, path: str) -> str:
        """Return the URL of a path of the FastAPI app, through its Service."""
        return f"http://{self.service_ip(model.name, model.namespace)}:8000{path}"

    def service_ip(self, service: str, namespace: str = NAMESPACE) -> str:
        """Return the ClusterIP of a Service."""
        return str(self.api.get(f"/api/v1/namespaces/{namespace}/services/{service}")["spec"]["clusterIP"])

    def addresses(self) -> dict[Route, str]:
        """Return the ClusterIP and port of each route."""
        return {
            Route.GATEWAY: f"{self.service_ip(GATEWAY.name)}:80",
            Route.SERVICE: f"{self.service_ip(SERVERS.name)}:{PORT}",
        }

    def requested_replicas(self, deployment: Deployment) -> int:
        """Return the number of replicas that a Deployment is set to."""
        return int(self.api.get(f"{deployment.path}/scale")["spec"].get("replicas", 0))

    def scale(self, deployment: Deployment, replicas: int) -> None:
        """Set the number of replicas, without waiting."""
        self.api.merge(f"{deployment.path}/scale", {"spec": {"replicas": replicas}})

    def stop(self, *deployments: Deployment) -> None:
        """Scale Deployments to zero, and wait until their pods are gone."""
        for deployment in deployments:
            self.scale(deployment, 0)
        for deployment in deployments:
            self.wait_until_gone(self.pods.of(deployment.name))

    def start(self, *deployments: Deployment) -> None:
        """Scale Deployments to their usual size, and wait until they are ready."""
        for deployment in deployments:
            self.scale(deployment, deployment.replicas)
        self.wait_until_ready(*deployments)

    def roll_out(self, deployment: Deployment) -> list[Pod]:
        """Start a rolling update, wait until only new pods are serving, and return the old ones."""
        old_pods = self.pods.of(deployment.name)
        run("kubectl", "rollout", "restart", f"--namespace={deployment.namespace}", f"deployment/{deployment.name}")
        self.wait_until_replaced(deployment, old_pods)
        return old_pods

    def evict(self, pod: Pod) -> None:
        """Evict a pod, as `kubectl drain` does."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        self.api.post(f"/api/v1/namespaces/{NAMESPACE}/pods/{pod.name}/eviction", eviction)

    def kill(self, pods: Iterable[Pod]) -> None:
        """Remove pods at once, without their preStop sleep."""
        for pod in pods:
            with suppress(ApiError):  # it is already gone
                self.api.delete(f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}", gracePeriodSeconds=0)
            kill_containers(pod.name)

    def wait_until_ready(self, *deployments: Deployment) -> None:
        """Wait until each Deployment has its usual number of serving pods."""
        for deployment in deployments:
            self.wait_until_replaced(deployment, [])

    def wait_until_rolled_out(self, deployment: Deployment) -> None:
        """Wait until a Deployment has finished any rollout that is in progress."""
        flags = (f"--namespace={deployment.namespace}", f"--timeout={READY_TIMEOUT_SECONDS:g}s")
        run("kubectl", "rollout", "status", *flags, f"deployment/{deployment.name}")

    def wait_until_replaced(self, deployment: Deployment, old_pods: Iterable[Pod]) -> None:
        """Wait until a Deployment has its usual number of serving pods, and none of them is one of `old_pods`."""
        old_names = {pod.name for pod in old_pods}

        def is_replaced() -> bool:
            names = {pod.name for pod in self.pods.serving(deployment.name)}
            return len(names) == deployment.replicas and names.isdisjoint(old_names)

        wait_for(f"ready pods of {deployment.name}", is_replaced, READY_TIMEOUT_SECONDS)

    def wait_until_gone(self, pods: Iterable[Pod]) -> None:
        """Wait until the pods have exited and are deleted."""
        for pod in pods:
            wait_for(f"the end of {pod.name}", partial(self._is_gone, pod), READY_TIMEOUT_SECONDS)

    def _is_gone(self, pod: Pod) -> bool:
        return all(other.name != pod.name for other in self.pods.of(pod.app))
