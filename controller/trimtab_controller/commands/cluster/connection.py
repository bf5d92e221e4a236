"""The connection to the cluster that a command searches, and the checks of what this machine reaches by itself."""

import socket
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext, suppress
from typing import Any
from urllib.parse import urlsplit

from trimtab_common.deadline import BackgroundCall, Deadline
from trimtab_common.errors import ConfigError, Denied, TimedOut
from trimtab_common.kubernetes.client import SYSTEM, KubeApi, list_pages, resource_path
from trimtab_common.kubernetes.credentials import has_kubeconfig
from trimtab_common.settings import Settings
from trimtab_common.terminal import print_safe

type Raw = Mapping[str, Any]

LIST_SECONDS = 60.0
"""The time for all pages of a list. Each page also has the timeout of one call."""
PAGE_SIZE = 250
"""Objects on one page of a list. More need fewer calls, but each takes longer."""
LOCAL_CHECK_SECONDS = 2.0
"""The time for resolving a name or connecting to localhost. On macOS, an unknown `.local` name takes 5 s."""


@contextmanager
def connect_cluster(settings: Settings) -> Iterator[KubeApi | None]:
    """Yield a client, or None if Kubernetes is off or its credentials cannot be loaded."""
    try:
        kube = KubeApi.connect(settings)
    except ConfigError as error:
        kube = None
        if has_kubeconfig(settings.kubeconfig):
            notify(f"cannot search the cluster: {error}")
    with nullcontext() if kube is None else closing(kube):
        yield kube


def list_objects(kube: KubeApi, plural: str, namespace: str = "", labels: Raw | None = None) -> list[Raw]:
    """List the core objects with these labels, oldest first. An empty namespace means all.

    Raises:
        DependencyError: the call failed. `Denied` names the permission.
    """
    path = resource_path("v1", plural, namespace) if namespace else f"/api/v1/{plural}"
    query = {"limit": str(PAGE_SIZE), "labelSelector": ",".join(map("=".join, (labels or {}).items()))}
    try:
        items = [item for page in list_pages(kube, path, query, Deadline.after(LIST_SECONDS)) for item in page["items"]]
    except Denied as error:
        where = f"namespace {namespace}" if namespace else "all namespaces"
        raise Denied(SYSTEM, f"this needs the permission to list {plural} in {where} ({error.message})") from error
    return sorted(items, key=lambda item: item["metadata"]["creationTimestamp"])


def is_ready(pod: Raw) -> bool:
    """Return whether a pod is ready, and not terminating."""
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions") or ()}
    return conditions.get("Ready") == "True" and not pod["metadata"].get("deletionTimestamp")


def find_named_port(pod: Raw, name: str) -> int | None:
    """Return the number of a pod's port with this name."""
    ports = (port for container in pod["spec"]["containers"] for port in container.get("ports") or ())
    return next((port["containerPort"] for port in ports if port.get("name") == name), None)


def is_listening(url: str) -> bool:
    """Return whether something accepts connections at a URL's host and port."""
    parts = urlsplit(url)
    with suppress(OSError), socket.create_connection((parts.hostname, parts.port or 0), LOCAL_CHECK_SECONDS):
        return True
    return False


def is_resolvable(host: str) -> bool:
    """Return whether this machine knows a host's address, as in a pod or behind a VPN."""
    lookup: BackgroundCall[object] = BackgroundCall("DNS")
    lookup.start(lambda: socket.getaddrinfo(host, None))
    with suppress(OSError, UnicodeError, TimedOut):
        return bool(lookup.result(Deadline.after(LOCAL_CHECK_SECONDS)))
    return False


def notify(message: str) -> None:
    """Print a notice to standard error."""
    print_safe(f"trimtab: {message}", sys.stderr)
