"""Install KEDA's own operator, metrics adapter and admission webhook on a lab control plane.

KEDA_ASSETS names a folder with the three programs, under their names in KEDA's images, and with the CRDs of the same
release in `*.yaml`. The adapter and the webhook cannot be bound to loopback, so KEDA starts only in a network namespace
that has no other interface.
"""

import base64
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import yaml

from lab.cluster.api import KubeApi
from lab.cluster.certificates import Authority
from lab.cluster.control_plane import Cluster
from lab.cluster.keda.objects import Json
from lab.cluster.metrics import EXTERNAL
from lab.cluster.processes import StartError
from lab.ports import free_port

OPERATOR = "keda"
ADAPTER = "keda-adapter"
WEBHOOK = "keda-admission-webhooks"
PROGRAMS = (OPERATOR, ADAPTER, WEBHOOK)
NAMESPACE = "keda"
ADAPTER_SERVICE = "keda-metrics-apiserver"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


@dataclass(frozen=True, slots=True)
class Ports:
    """The ports of one installation."""

    operator_grpc: int = field(default_factory=free_port)
    operator_metrics: int = field(default_factory=free_port)
    adapter_api: int = field(default_factory=free_port)
    adapter_metrics: int = field(default_factory=free_port)
    webhook: int = field(default_factory=free_port)


def find_assets(environ: Mapping[str, str] = os.environ) -> Path | None:
    """Return the folder that KEDA_ASSETS names; None if it is not set."""
    folder = environ.get("KEDA_ASSETS")
    return Path(folder).expanduser().resolve() if folder else None


def check_requirements(assets: Path) -> None:
    """Raise StartError if KEDA would be reachable from a network, or if the folder is incomplete."""
    if exposed := [name for _, name in socket.if_nameindex() if name != "lo"]:
        raise StartError(
            f"KEDA's adapter and webhook would listen on {', '.join(exposed)}; use a network namespace with only lo: "
            "unshare -rn sh -c 'ip link set lo up && COMMAND'"
        )
    missing = [program for program in PROGRAMS if not os.access(assets / program, os.X_OK)]
    if not any("scaledobjects.keda.sh" in file.read_text() for file in assets.glob("*.yaml")):
        missing.append("*.yaml with KEDA's CRDs")
    if missing:
        raise StartError(f"KEDA_ASSETS={assets} has no {', '.join(missing)}; correct it, or unset it")


def install(cluster: Cluster, assets: Path, proxy_url: str) -> Ports:
    """Start KEDA and return when it serves. It ends with the control plane, and logs to the same folder.

    Args:
        proxy_url: the HTTP proxy for the requests of KEDA's triggers.

    Raises:
        StartError: `check_requirements` failed, or a program did not start.
    """
    check_requirements(assets)
    api = cluster.api()
    _define_resources(cluster, assets)
    api.post("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    pki = _write_certificates(cluster.private_folder / "keda-pki")
    ports = Ports()
    variables = [
        f"KUBECONFIG={cluster.kubeconfig}",
        f"HTTP_PROXY={proxy_url}",
        f"POD_NAMESPACE={NAMESPACE}",
        f"KEDA_CLUSTER_OBJECT_NAMESPACE={NAMESPACE}",
        "WATCH_NAMESPACE=",
    ]
    for program, flags in _build_flags(ports, pki, cluster.kubeconfig).items():
        # An empty environment keeps the contributor's cloud credentials and proxies away from KEDA.
        cluster.start_addon(program, ["/usr/bin/env", "-i", *variables, str(assets / program), *flags])
    for port in (ports.operator_grpc, ports.operator_metrics, ports.adapter_api, ports.webhook):
        cluster.wait_for(f"KEDA's port {port}", partial(_is_listening, port), PROGRAMS)
    ca_bundle = base64.b64encode((pki / "ca.crt").read_bytes()).decode()
    _register_adapter(api, ca_bundle, ports.adapter_api)
    _register_webhook(api, ca_bundle, ports.webhook)
    cluster.wait_for("KEDA's metrics API", partial(api.answers, f"/apis/{EXTERNAL}/v1beta1"), PROGRAMS)
    return ports


def _define_resources(cluster: Cluster, assets: Path) -> None:
    """Create KEDA's CRDs, replacing the lab's minimal ScaledObject, and wait until they are served."""
    api = cluster.api()
    documents = [item for file in sorted(assets.glob("*.yaml")) for item in yaml.safe_load_all(file.read_text())]
    definitions: list[Json] = [item for item in documents if item and item["kind"] == "CustomResourceDefinition"]
    for definition in definitions:
        path = f"{CRDS}/{definition['metadata']['name']}"
        if api.answers(path):
            definition["metadata"]["resourceVersion"] = api.get(path)["metadata"]["resourceVersion"]
            api.put(path, definition)
        else:
            api.post(CRDS, definition)
        spec = definition["spec"]
        collection = f"/apis/{spec['group']}/{spec['versions'][0]['name']}/{spec['names']['plural']}"
        cluster.wait_for(collection, partial(api.answers, collection))


def _write_certificates(folder: Path) -> Path:
    """Write the one certificate that KEDA's programs use both as servers and as clients, and return its folder."""
    folder.mkdir()
    hosts = ("127.0.0.1", "localhost", f"{ADAPTER_SERVICE}.{NAMESPACE}.svc")
    Authority.create(folder, "ca").issue("tls", "keda", hosts=hosts, is_also_client=True)
    return folder


def _build_flags(ports: Ports, pki: Path, kubeconfig: Path) -> dict[str, list[str]]:
    grpc_address = f"127.0.0.1:{ports.operator_grpc}"
    return {
        OPERATOR: [
            f"--cert-dir={pki}",
            f"--ca-dir={pki}",
            "--health-probe-bind-address=0",
            f"--metrics-bind-address=127.0.0.1:{ports.operator_metrics}",
            f"--metrics-service-bind-address={grpc_address}",
        ],
        ADAPTER: [
            f"--cert-dir={pki}",
            f"--tls-cert-file={pki / 'tls.crt'}",
            f"--tls-private-key-file={pki / 'tls.key'}",
            "--bind-address=127.0.0.1",
            f"--secure-port={ports.adapter_api}",
            f"--port={ports.adapter_metrics}",
            f"--metrics-service-address={grpc_address}",
            *(f"--{use}-kubeconfig={kubeconfig}" for use in ("authentication", "authorization", "lister")),
        ],
        WEBHOOK: [
            f"--cert-dir={pki}",
            "--health-probe-bind-address=0",
            "--metrics-bind-address=0",
            f"--port={ports.webhook}",
        ],
    }


def _is_listening(port: int) -> bool:
    """Connect to the port, because a trial bind could take it from a program that is still starting."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _register_adapter(api: KubeApi, ca_bundle: str, port: int) -> None:
    service = {"name": ADAPTER_SERVICE, "namespace": NAMESPACE}
    alias = {"type": "ExternalName", "externalName": "localhost", "ports": [{"port": port}]}
    api.post(f"/api/v1/namespaces/{NAMESPACE}/services", {"metadata": service, "spec": alias})
    spec = {
        "group": EXTERNAL,
        "version": "v1beta1",
        "groupPriorityMinimum": 100,
        "versionPriority": 100,
        "caBundle": ca_bundle,
        "service": {**service, "port": port},
    }
    api.post("/apis/apiregistration.k8s.io/v1/apiservices", {"metadata": {"name": f"v1beta1.{EXTERNAL}"}, "spec": spec})


def _register_webhook(api: KubeApi, ca_bundle: str, port: int) -> None:
    url = f"https://127.0.0.1:{port}/validate-keda-sh-v1alpha1-scaledobject"
    rule = {"apiGroups": ["keda.sh"], "apiVersions": ["v1alpha1"], "resources": ["scaledobjects"]}
    webhook = {
        "name": "vscaledobject.kb.io",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "failurePolicy": "Fail",  # KEDA ships Ignore, with which a broken webhook would go unnoticed
        "clientConfig": {"url": url, "caBundle": ca_bundle},
        "rules": [{**rule, "operations": ["CREATE", "UPDATE"]}],
    }
    body = {"metadata": {"name": "keda-admission"}, "webhooks": [webhook]}
    api.post("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", body)
