"""An emulated control plane in this process, for machines without the real one.

    with Emulator.start(folder) as plane: ...

It serves the calls that Trimtab makes (list, scale, server-side apply, Events, Leases), runs simplified Deployment and
HPA controllers, and supports fault injection. It has no authentication, RBAC, watch or admission. Contract tests
compare its responses with those of a real API server.

Not built on the `kmock` package: kmock 0.8 records requests and replays canned answers well, but its objects have no
resourceVersion, managedFields, validation or server-side apply, which are just what Trimtab's safety rests on.
"""

import json
from pathlib import Path

from lab.cluster.api import ApiError, KubeApi
from lab.cluster.emulator.controllers import Controllers
from lab.cluster.emulator.faults import Faults
from lab.cluster.emulator.server import Router, Server
from lab.cluster.emulator.store import Store
from lab.cluster.kubelet import Hooks, Kubelet
from lab.cluster.plane import ControlPlane
from lab.cluster.pod_feed import ListedPods
from lab.cluster.pod_usage import PodUsageTable


class Emulator(ControlPlane):
    """A running emulator, with the parts of `Cluster`'s interface that make sense.

    Attributes:
        server: its URL (plain HTTP).
        kubeconfig: a kubeconfig for it.
        metrics: what the pods use; the HPA reads it directly.
        kubelet: the stand-in kubelet, the same as the real control plane's.
        faults: faults to inject; they hit the kubelet too, so give them a path.
        store: the objects, for looking behind the API.
    """

    has_controllers = True

    def __init__(self, folder: Path, hooks: Hooks, hpa_sync_seconds: float, downscale_seconds: float) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        super().__init__()
        self.metrics = PodUsageTable()
        self.faults = Faults()
        self.store = Store()
        for name in ("default", "kube-system", "kube-node-lease"):
            self.store.create("namespaces", "", {"metadata": {"name": name}}, "emulator")
        http = Server(Router(self.store), self.faults)
        self._closing.append(http.stop)
        self.server = http.url
        self.kubeconfig = write_kubeconfig(folder / "emulator.kubeconfig", self.server)
        self._closing.append(self.kubeconfig.unlink)
        self.kubelet = Kubelet(KubeApi(self.server), ListedPods(KubeApi(self.server)), hooks)
        self._closing.append(self.kubelet.stop)
        controllers = Controllers(
            self.store, self.metrics, hpa_sync_seconds=hpa_sync_seconds, downscale_seconds=downscale_seconds
        )
        self._closing.append(controllers.stop)
        self.kubelet.start()
        controllers.start()

    @classmethod
    def start(
        cls,
        folder: Path,
        *,
        hooks: Hooks | None = None,
        hpa_sync_seconds: float = 1.0,
        hpa_downscale_stabilization_seconds: float = 5.0,
    ) -> Emulator:
        """Start it; it serves when this returns. Its kubeconfig is written into `folder`."""
        return cls(folder, hooks or Hooks(), hpa_sync_seconds, hpa_downscale_stabilization_seconds)

    def _connect(self) -> KubeApi:
        return KubeApi(self.server, timeout_seconds=10.0)

    def delete_namespace(self, namespace: str) -> None:
        """Remove a namespace and all in it."""
        with self.store.lock:
            for resource in (
                "horizontalpodautoscalers",
                "deployments",
                "pods",
                "events",
                "leases",
                "services",
                "configmaps",
                "resourcequotas",
            ):
                for obj in self.store.list(resource, namespace):
                    self.store.delete(resource, namespace, obj["metadata"]["name"], grace_seconds=0)
            try:
                self.store.delete("namespaces", "", namespace)
            except ApiError:
                return


def write_kubeconfig(path: Path, server: str) -> Path:
    """Write a kubeconfig for an API server without authentication, and return its path."""
    context = {"cluster": "emulator", "user": "anyone", "namespace": "default"}
    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "emulator",
        "clusters": [{"name": "emulator", "cluster": {"server": server}}],
        "users": [{"name": "anyone", "user": {}}],
        "contexts": [{"name": "emulator", "context": context}],
    }
    path.write_text(json.dumps(document))  # JSON is YAML
    return path
