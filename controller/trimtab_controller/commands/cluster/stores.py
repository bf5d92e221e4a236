"""Recognises the Services of Prometheus and compatible stores, and finds the pod behind one."""

import re
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple
from urllib.parse import urlsplit

from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, Unreachable
from trimtab_common.kubernetes.client import SYSTEM, KubeApi, resource_path
from trimtab_common.kubernetes.port_forward import PodPort
from trimtab_controller.commands.cluster.connection import LIST_SECONDS, Raw, find_named_port, is_ready, list_objects


class StoreKind(NamedTuple):
    """How one kind of store runs in a pod.

    Args:
        ports: those on which it answers queries, by default or in its usual charts.
        path: what its query API has before `/api/v1`.
        command: the subcommand that answers queries, if the image has several.
    """

    ports: tuple[int, ...]
    path: str = ""
    command: str = ""


KINDS_BY_IMAGE = {
    "prometheus": StoreKind((9090,)),
    "victoria-metrics": StoreKind((8428, 8429)),
    "vmselect": StoreKind((8481,), path="/select/0/prometheus"),
    "thanos": StoreKind((10902, 9090), command="query"),
}
PREFIX_FLAGS = ("web.route-prefix", "http.pathPrefix", "web.external-url")
"""The flags that put a path before a store's routes. The first one that is present counts."""
CANDIDATE = re.compile(r"prometheus|thanos|vmsingle|vmselect|victoria-?metrics")
"""Matches a Service's name or labels. Its pod's image decides, because these charts have many other Services."""
SERVICE_HOST = re.compile(r"[a-z0-9-]+\.[a-z0-9-]+\.svc(\.cluster\.local)?\.?")


def is_service_url(url: str) -> bool:
    """Return whether a URL names a Service, as `http://NAME.NAMESPACE.svc:9090` does."""
    return SERVICE_HOST.fullmatch(urlsplit(url).hostname or "") is not None


def find_pod(kube: KubeApi, url: str) -> PodPort:
    """Return the port of a ready pod behind a Service's URL, or raise `DependencyError`."""
    parts = urlsplit(url)
    name, namespace, *_ = str(parts.hostname).split(".")
    port_number = parts.port or 80
    path = resource_path("v1", "services", namespace, name)
    try:
        service = kube.get(path, deadline=Deadline.after(LIST_SECONDS))
    except Denied as error:
        permission = f"get services in namespace {namespace}"
        raise Denied(SYSTEM, f"this needs the permission to {permission} ({error.message})") from error
    label = f"Service {namespace}/{name}"
    ports = {port["port"]: port for port in service["spec"].get("ports") or ()}
    if port_number not in ports:
        raise Unreachable(SYSTEM, f"{label} has no port {port_number}; it has {', '.join(map(str, ports)) or 'none'}")
    pod = _oldest_ready_pod(kube, service)
    target_port = None if pod is None else _target_port(pod, ports[port_number])
    if pod is None or target_port is None:
        raise Unreachable(SYSTEM, f"{label} has no ready pod")
    return PodPort(namespace, pod["metadata"]["name"], target_port)


def find_stores(kube: KubeApi) -> list[str]:
    """Return each store's URL in the cluster, preferring a Service with an address to a headless one."""
    services = sorted(list_objects(kube, "services"), key=lambda service: service["spec"].get("clusterIP") == "None")
    url_by_pod: dict[tuple[str, str], str] = {}
    for service in services:
        metadata = service["metadata"]
        is_candidate = CANDIDATE.search(f"{metadata['name']} {metadata.get('labels')}")
        pod = _oldest_ready_pod(kube, service) if is_candidate else None
        if pod is not None and (url := next(_store_urls(service, pod), None)):
            url_by_pod.setdefault((metadata["namespace"], pod["metadata"]["name"]), url)
    return list(url_by_pod.values())


def _store_urls(service: Raw, pod: Raw) -> Iterator[str]:
    """Yield the URLs at which a Service leads to a store's query API in this pod."""
    host = f"{service['metadata']['name']}.{service['metadata']['namespace']}.svc"
    for container in pod["spec"]["containers"]:
        image = re.split("[:@]", container.get("image", "").rpartition("/")[2])[0]
        kind = KINDS_BY_IMAGE.get(image)
        arguments = [*(container.get("command") or ()), *(container.get("args") or ())]
        if kind is None or (kind.command and kind.command not in arguments):
            continue
        for port in service["spec"].get("ports") or ():
            if _target_port(pod, port) in kind.ports:
                yield f"http://{host}:{port['port']}{_route_prefix(arguments)}{kind.path}"


def _route_prefix(arguments: list[str]) -> str:
    """Return the path under which a store's flags put its routes, with a leading slash; empty if there is none."""
    words = [word for argument in arguments for word in argument.lstrip("-").split("=", 1)]
    values = dict(pairwise(words))
    prefix = next((urlsplit(values[flag]).path.strip("/") for flag in PREFIX_FLAGS if flag in values), "")
    return f"/{prefix}" if prefix else ""


def _oldest_ready_pod(kube: KubeApi, service: Raw) -> Raw | None:
    """Return the oldest ready pod that a Service selects, which has the longest history."""
    selector = service["spec"].get("selector")
    pods = list_objects(kube, "pods", service["metadata"]["namespace"], selector) if selector else []
    return next(filter(is_ready, pods), None)


def _target_port(pod: Raw, service_port: Raw) -> int | None:
    """Return the number of the pod's port to which a Service's port leads."""
    target = service_port.get("targetPort", service_port["port"])
    return target if isinstance(target, int) else find_named_port(pod, target)
