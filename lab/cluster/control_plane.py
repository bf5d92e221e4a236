"""A real Kubernetes control plane on loopback, with a stand-in kubelet and metrics server.

    with Cluster.start(folder) as cluster:
        cluster.kubectl("get", "nodes")

Everything listens on 127.0.0.1 on free ports, writes only below `folder`, and ends with this process, however it ends.
"""

import base64
import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from pathlib import Path

import yaml

from lab.cluster.api import ApiError, KubeApi
from lab.cluster.binaries import Binaries, find_binaries
from lab.cluster.certificates import front_proxy_flags, write_certificates
from lab.cluster.kubelet import NODE, Hooks, Kubelet
from lab.cluster.metrics import EXTERNAL, ROOT, External, MetricsServer
from lab.cluster.plane import ControlPlane
from lab.cluster.pod_feed import WatchedPods
from lab.cluster.pod_usage import PodUsageTable
from lab.cluster.processes import Processes, StartError
from lab.ports import free_port
from lab.process import READY_WITHIN_SECONDS

ETCD, API_SERVER, CONTROLLERS = "etcd", "kube-apiserver", "kube-controller-manager"
_HPA_CONTROLLER = "horizontal-pod-autoscaler-controller"
_CONTROLLERS = (  # what Deployments and namespaces need; the whole set takes 5 s longer to start
    "deployment-controller",
    "replicaset-controller",
    "statefulset-controller",
    "resourcequota-controller",
    "node-lifecycle-controller",  # pods stay unready without it
    "serviceaccount-controller",
    "serviceaccount-token-controller",
    "namespace-controller",
    "garbage-collector-controller",
    "endpointslice-controller",
    "disruption-controller",
)
_TRIES = 3
_TOLERANCE_GATE = "HPAConfigurableTolerance"
"""Without this feature gate, Kubernetes 1.34 drops the `tolerance` of an HPA, which replay models."""


class Cluster(ControlPlane):
    """A running control plane. Make one with `Cluster.start`.

    Attributes:
        server: the API server's URL.
        kubeconfig: a kubeconfig of an administrator.
        ca_file: the CA that signed the API server's certificate.
        private_folder: a folder for keys and other data, which `stop()` removes.
        metrics: what the pods use, behind metrics.k8s.io.
        kubelet: the stand-in kubelet; its `hooks` may be changed while it runs.
        has_controllers: False with the binaries of envtest alone: no pods, no HPA then.
        has_hpa_controller: whether the HPA controller runs at present.
    """

    def __init__(self, folder: Path, binaries: Binaries, hooks: Hooks) -> None:
        super().__init__()
        self.folder = folder.resolve()
        self.has_controllers = binaries.has_controllers
        self.has_hpa_controller = False
        self.metrics = PodUsageTable()
        self._binaries = binaries
        self.private_folder = self.folder / "run"
        self._pki = self.private_folder / "pki"
        self.ca_file = self._pki / "ca.crt"
        self._argv: dict[str, list[str]] = {}
        self._controller_flags: list[str] = []
        self._pids: dict[str, int] = {}
        self._custom: list[str] = []
        self.private_folder.mkdir(parents=True)
        write_certificates(self._pki)
        self._processes = Processes(self.folder / "logs", remove=[self.private_folder])
        self._closing.append(self._processes.stop)
        self._etcd_port, self._peer_port, self._port = free_port(), free_port(), free_port()
        self.server = f"https://127.0.0.1:{self._port}"
        self.kubeconfig = self._kubeconfig("admin", {"client-certificate": "admin.crt", "client-key": "admin.key"})
        self._admin = self.api()
        self.kubelet = Kubelet(self._api_for("admin"), WatchedPods(self._api_for("admin")), hooks)
        self._closing.append(self.kubelet.stop)

    @classmethod
    def start(
        cls,
        folder: Path,
        *,
        binaries: Binaries | None = None,
        hooks: Hooks | None = None,
        hpa_sync_seconds: float = 1.0,
        hpa_downscale_stabilization_seconds: float = 5.0,
        with_hpa_controller: bool = True,
    ) -> Cluster:
        """Start everything and return when it serves. `folder` must not hold another cluster.

        If `with_hpa_controller` is false, HPAs scale and get a status only inside `run_hpa_controller`.

        Raises:
            StartError: no binaries (the message says what to do), or a process failed (its last log lines).
        """
        located = binaries or find_binaries()
        if isinstance(located, str):
            raise StartError(located)
        for retries_left in reversed(range(_TRIES)):
            cluster = cls(folder, located, hooks or Hooks())
            cluster.has_hpa_controller = with_hpa_controller and cluster.has_controllers
            try:
                cluster._start(hpa_sync_seconds, hpa_downscale_stabilization_seconds)
            except StartError as error:
                cluster.stop()
                if retries_left == 0 or "address already in use" not in str(
                    error
                ):  # a port was taken between choice and use
                    raise
            except BaseException:
                cluster.stop()
                raise
            else:
                return cluster
        raise AssertionError  # the last try returned or raised

    def _connect(self) -> KubeApi:
        return self._api_for("admin")

    def api_for(self, namespace: str, serviceaccount: str) -> KubeApi:
        """Return an API client authenticated as a ServiceAccount. `stop()` closes it."""
        api = KubeApi(self.server, ca=self.ca_file, token=self._token(namespace, serviceaccount))
        self._closing.append(api.close)
        return api

    def kubeconfig_for(self, namespace: str, serviceaccount: str) -> Path:
        """Write a kubeconfig with a one-hour token for a ServiceAccount, and return its path."""
        token = self._token(namespace, serviceaccount)
        return self._kubeconfig(f"{namespace}-{serviceaccount}", {"token": token}, namespace)

    def kubectl(self, *args: str, kubeconfig: Path | None = None, stdin: str | None = None, check: bool = True) -> str:
        """Run kubectl and return its output. If `check` is true, raise RuntimeError when it fails."""
        argv = [self._binaries.path("kubectl"), f"--kubeconfig={kubeconfig or self.kubeconfig}", *args]
        environ = {**os.environ, "KUBECACHEDIR": str(self.private_folder / "kubectl-cache")}
        result = subprocess.run(  # noqa: S603 - our own kubectl, no shell
            argv, input=stdin, capture_output=True, text=True, timeout=30, check=False, env=environ
        )
        if check and result.returncode:
            raise RuntimeError(f"kubectl {' '.join(args)}: {result.stderr.strip()}")
        return result.stdout if not result.returncode else result.stdout + result.stderr

    def serve_external_metrics(self, value_of: External) -> None:
        """Serve HPA metrics of `type: External` from `value_of`, which replaces any earlier source."""
        is_registered = self._metrics_server.external is not None
        self._metrics_server.external = value_of
        if not is_registered:
            self._metrics_server.register(self._admin, self._ca_bundle(), EXTERNAL)

    @contextlib.contextmanager
    def run_hpa_controller(self) -> Iterator[None]:
        """Run the HPA controller as a separate process. It reconciles from the start of the block to its end.

        Raises:
            StartError: it is already running, or it failed to start.
        """
        if self.has_hpa_controller:
            raise StartError("the HPA controller is already running")
        argv = [self._binaries.path(CONTROLLERS), *self._controller_flags, f"--controllers={_HPA_CONTROLLER}"]
        self._processes.start(_HPA_CONTROLLER, argv)
        self.has_hpa_controller = True
        try:
            self._await_hpa_controller()
            yield
        finally:
            self.kill(_HPA_CONTROLLER)
            self.has_hpa_controller = False

    def start_addon(self, name: str, argv: Sequence[str]) -> None:
        """Start a further program, which logs beside the control plane and ends with it."""
        self._processes.start(name, argv)

    def wait_for(self, what: str, condition: Callable[[], bool], addons: Sequence[str] = ()) -> None:
        """Wait until the condition holds.

        Raises:
            StartError: time is up, or one of the named add-ons has ended. The message has their last log lines.
        """
        self._processes.wait(what, condition, addons, READY_WITHIN_SECONDS)

    def pids(self) -> dict[str, int]:
        """Return the process ID of each control plane program."""
        return dict(self._pids)

    def pause(self, program: str = API_SERVER) -> None:
        """Make a program hang (SIGSTOP) until `resume`."""
        self._processes.signal(program, signal.SIGSTOP)

    def resume(self, program: str = API_SERVER) -> None:
        """Undo `pause`."""
        self._processes.signal(program, signal.SIGCONT)

    def kill(self, program: str = API_SERVER) -> None:
        """Kill a program (SIGKILL); it stays away until `restart`."""
        self._processes.signal(program, signal.SIGKILL)

    def restart(self, program: str = API_SERVER) -> None:
        """Start a killed program again, on its old port and data, and wait until the API server is ready."""
        self._launch(program)
        self._processes.wait(program, lambda: self._admin.answers("/readyz"), [program], READY_WITHIN_SECONDS)

    def delete_namespace(self, namespace: str) -> None:
        """Request the deletion of a namespace, without waiting for it."""
        with contextlib.suppress(ApiError):
            self._admin.delete(f"/api/v1/namespaces/{namespace}")

    def _start(self, hpa_sync_seconds: float, hpa_downscale_stabilization_seconds: float) -> None:
        self._controller_flags = self._controllers_argv(hpa_sync_seconds, hpa_downscale_stabilization_seconds)
        controllers = (*_CONTROLLERS, _HPA_CONTROLLER) if self.has_hpa_controller else _CONTROLLERS
        self._argv = {
            ETCD: self._etcd_argv(),
            API_SERVER: self._api_server_argv(),
            CONTROLLERS: [*self._controller_flags, f"--controllers={','.join(controllers)}"],
        }
        self._launch(ETCD)
        self._launch(API_SERVER)  # it waits for etcd by itself
        watched = [ETCD, API_SERVER]
        self._processes.wait("kube-apiserver", lambda: self._admin.answers("/readyz"), watched, READY_WITHIN_SECONDS)
        for file in self._binaries.definitions:
            definition = yaml.safe_load(file.read_text())
            self._admin.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
            self._custom.append(f"/apis/{definition['spec']['group']}/{definition['spec']['versions'][0]['name']}")
        if self.has_controllers:
            self._launch(CONTROLLERS)
            watched.append(CONTROLLERS)
        self._metrics_server = MetricsServer(self._pki, self.metrics, self._api_for("admin"))
        self._closing.append(self._metrics_server.stop)
        self.kubelet.start()
        self._metrics_server.register(self._admin, self._ca_bundle())
        self._processes.wait("the controllers", self._is_settled, watched, READY_WITHIN_SECONDS)

    def _await_hpa_controller(self) -> None:
        """Wait until a temporary HPA gets a status, which shows that the controller's caches are filled."""
        hpas = "/apis/autoscaling/v2/namespaces/kube-system/horizontalpodautoscalers"
        target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "probe"}
        self._admin.post(hpas, {"metadata": {"name": "probe"}, "spec": {"scaleTargetRef": target, "maxReplicas": 1}})

        def has_status() -> bool:
            return bool(self._admin.get(f"{hpas}/probe")["status"].get("conditions"))

        try:
            self._processes.wait("the HPA controller", has_status, [_HPA_CONTROLLER], READY_WITHIN_SECONDS)
        finally:
            self._admin.delete(f"{hpas}/probe")

    @cached_property
    def _feature_gates(self) -> list[str]:
        """Return the flag that enables the tolerance gate, if this release knows it: an unknown gate is fatal."""
        argv = [self._binaries.path(API_SERVER), "--help"]
        usage = subprocess.run(argv, capture_output=True, text=True, check=False).stdout  # noqa: S603 - no shell
        return [f"--feature-gates={_TOLERANCE_GATE}=true"] if _TOLERANCE_GATE in usage else []

    def _ca_bundle(self) -> str:
        return base64.b64encode(self.ca_file.read_bytes()).decode()

    def _is_settled(self) -> bool:
        if not all(map(self._admin.answers, (f"/api/v1/nodes/{NODE}", f"{ROOT}/pods", *self._custom))):
            return False
        return not self.has_controllers or self._admin.answers("/api/v1/namespaces/default/serviceaccounts/default")

    def _launch(self, program: str) -> None:
        self._pids[program] = self._processes.start(program, [self._binaries.path(program), *self._argv[program]])

    def _api_for(self, user: str) -> KubeApi:
        return KubeApi(self.server, ca=self.ca_file, cert=(self._pki / f"{user}.crt", self._pki / f"{user}.key"))

    def _token(self, namespace: str, serviceaccount: str) -> str:
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{serviceaccount}/token"
        return str(self._admin.post(path, {"spec": {"expirationSeconds": 3600}})["status"]["token"])

    def _kubeconfig(self, name: str, user: dict[str, str], namespace: str = "default") -> Path:
        files = {key: str(self._pki / value) if key.startswith("client-") else value for key, value in user.items()}
        document = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": name,
            "clusters": [
                {"name": "lab", "cluster": {"server": self.server, "certificate-authority": str(self.ca_file)}}
            ],
            "users": [{"name": name, "user": files}],
            "contexts": [{"name": name, "context": {"cluster": "lab", "user": name, "namespace": namespace}}],
        }
        path = self.private_folder / f"{name}.kubeconfig"
        path.touch(mode=0o600)
        path.write_text(json.dumps(document))  # JSON is YAML
        return path

    def _etcd_argv(self) -> list[str]:
        client, peer = f"http://127.0.0.1:{self._etcd_port}", f"http://127.0.0.1:{self._peer_port}"
        return [
            f"--data-dir={self.private_folder / 'etcd'}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
            "--unsafe-no-fsync",
            "--log-level=warn",
        ]

    def _api_server_argv(self) -> list[str]:
        pki = self._pki
        return [
            f"--etcd-servers=http://127.0.0.1:{self._etcd_port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={self._port}",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--authorization-mode=Node,RBAC",
            "--anonymous-auth=false",
            "--profiling=false",
            *self._feature_gates,
            f"--client-ca-file={pki / 'ca.crt'}",
            f"--tls-cert-file={pki / 'server.crt'}",
            f"--tls-private-key-file={pki / 'server.key'}",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={pki / 'service-account.pub'}",
            f"--service-account-signing-key-file={pki / 'service-account.key'}",
            *front_proxy_flags(pki),
        ]

    def _controllers_argv(self, hpa_sync_seconds: float, hpa_downscale_stabilization_seconds: float) -> list[str]:
        credentials = {"client-certificate": "controllers.crt", "client-key": "controllers.key"}
        return [
            f"--kubeconfig={self._kubeconfig('controllers', credentials)}",
            "--secure-port=0",
            "--leader-elect=false",
            *self._feature_gates,
            f"--service-account-private-key-file={self._pki / 'service-account.key'}",
            f"--root-ca-file={self._pki / 'ca.crt'}",
            f"--horizontal-pod-autoscaler-sync-period={hpa_sync_seconds:g}s",
            f"--horizontal-pod-autoscaler-downscale-stabilization={hpa_downscale_stabilization_seconds:g}s",
            "--horizontal-pod-autoscaler-cpu-initialization-period=1s",
            "--horizontal-pod-autoscaler-initial-readiness-delay=1s",
            "--kube-api-qps=200",
            "--kube-api-burst=400",
        ]
