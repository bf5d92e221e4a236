"""A single-node Kubernetes cluster with a real kubelet, containerd and kube-proxy. It must run under isolate.sh."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from string import Template

from lab.cluster.api import KubeApi
from lab.cluster.certificates import front_proxy_flags, write_certificates
from lab.cluster.processes import Processes
from lab.e2e.commands import E2eError, run
from lab.e2e.paths import CONFIG, IMAGES, LOGS, STATE

NODE_IP = "10.244.0.1"
POD_RANGE = "10.244.0.0/24"
"""The same addresses as in isolate.sh and config/pods.conflist."""
SERVICE_RANGE = "10.0.0.0/24"
"""Its first address is in the lab's certificate for the API server."""
API_SERVER = "https://127.0.0.1:6443"
KUBECONFIG = STATE / "kubeconfig.yaml"
START_TIMEOUT_SECONDS = 180.0
PKI = STATE / "pki"
_DNS_HOSTS = STATE / "dns"
_CTR = ("ctr", "--namespace=k8s.io")


class Node:
    """The node's daemons, which end with the PID namespace."""

    def __init__(self) -> None:
        self._processes = Processes(LOGS / "node")
        self._names: list[str] = []

    def start(self) -> None:
        """Start the cluster, and return when the node can run pods."""
        write_certificates(PKI)
        _render_config(KUBECONFIG.name)
        self._start_api_server()
        self._launch("containerd", f"--config={_render_config('containerd.toml')}")
        self._wait_for("containerd", Path("/run/containerd/containerd.sock").exists)
        with ThreadPoolExecutor() as pool:
            list(pool.map(_import_image, IMAGES.iterdir()))
        api = connect()
        self._wait_for("the API server", lambda: api.answers("/readyz"))
        self._start_controllers()
        self._start_node_agents()
        self._wait_for("the kubelet", lambda: api.answers("/api/v1/nodes/node"))
        run("kubectl", "wait", "--for=condition=Ready", "node/node", "--timeout=120s")

    def _start_api_server(self) -> None:
        self._launch("etcd", "--data-dir=/var/lib/etcd-e2e", "--unsafe-no-fsync", "--log-level=warn")
        self._launch(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={NODE_IP}",
            f"--service-cluster-ip-range={SERVICE_RANGE}",
            "--authorization-mode=RBAC",
            f"--client-ca-file={PKI}/ca.crt",
            f"--tls-cert-file={PKI}/server.crt",
            f"--tls-private-key-file={PKI}/server.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={PKI}/service-account.pub",
            f"--service-account-signing-key-file={PKI}/service-account.key",
            "--kubelet-preferred-address-types=InternalIP",
            f"--kubelet-client-certificate={PKI}/admin.crt",
            f"--kubelet-client-key={PKI}/admin.key",
            *front_proxy_flags(PKI),
            "--feature-gates=SizeBasedListCostEstimate=false",  # needs a newer etcd
        )

    def _start_controllers(self) -> None:
        shared_flags = (f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0")
        self._launch("kube-scheduler", *shared_flags)
        self._launch(
            "kube-controller-manager",
            *shared_flags,
            f"--service-account-private-key-file={PKI}/service-account.key",
            f"--root-ca-file={PKI}/ca.crt",
            "--flex-volume-plugin-dir=/var/lib/kubelet/volume-plugins",  # the default would be created on the host
        )

    def _start_node_agents(self) -> None:
        shared_flags = (f"--kubeconfig={KUBECONFIG}", "--oom-score-adj=0")
        self._launch("kubelet", *shared_flags, f"--config={_render_config('kubelet.yaml')}", f"--node-ip={NODE_IP}")
        self._launch(
            "kube-proxy",
            *shared_flags,
            f"--cluster-cidr={POD_RANGE}",
            "--masquerade-all",  # replies between pods pass through the node's rules without br_netfilter
            # Zero leaves the kernel's conntrack settings as they are.
            "--conntrack-max-per-core=0",
            "--conntrack-tcp-timeout-established=0",
            "--conntrack-tcp-timeout-close-wait=0",
        )
        _DNS_HOSTS.mkdir()
        self._launch(
            "dnsmasq",
            "--keep-in-foreground",
            "--conf-file=/dev/null",
            "--user=root",
            "--log-facility=-",
            "--no-resolv",
            "--no-hosts",
            "--local=/#/",
            f"--hostsdir={_DNS_HOSTS}",
        )

    def _launch(self, program: str, *arguments: str) -> None:
        self._processes.start(program, [program, *arguments])
        self._names.append(program)

    def _wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        self._processes.wait(what, condition, self._names, START_TIMEOUT_SECONDS)


def connect(timeout_seconds: float = 30.0) -> KubeApi:
    """Return an administrator's API client."""
    certificate = (PKI / "admin.crt", PKI / "admin.key")
    return KubeApi(API_SERVER, ca=PKI / "ca.crt", cert=certificate, timeout_seconds=timeout_seconds)


def publish_service_names(api: KubeApi) -> None:
    """Give each existing Service its DNS name, in place of CoreDNS."""
    lines = []
    for service in api.get("/api/v1/services")["items"]:
        metadata = service["metadata"]
        if address := service["spec"].get("clusterIP"):  # the metrics server's is an ExternalName
            lines.append(f"{address} {metadata['name']}.{metadata['namespace']}.svc.cluster.local\n")
    (_DNS_HOSTS / "services").write_text("".join(lines))


def kill_containers(pod_name: str) -> None:
    """Kill the containers of a pod. Even after a forced deletion, the kubelet waits for a preStop sleep to end."""
    selector = f'labels."io.kubernetes.pod.name"=={pod_name}'
    for container in run(*_CTR, "containers", "list", "--quiet", selector).split():
        with suppress(E2eError):  # it has already exited
            run(*_CTR, "tasks", "kill", "--signal=SIGKILL", container)


def _import_image(archive: Path) -> None:
    run(*_CTR, "images", "import", archive, timeout_seconds=600)


def _render_config(name: str) -> Path:
    template = Template((CONFIG / name).read_text())
    path = STATE / name
    path.write_text(template.substitute(config=CONFIG, pki=PKI, node_ip=NODE_IP, api_server=API_SERVER))
    return path
