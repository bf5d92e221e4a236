"""Feeds the gateway's copy of a namespace from the Kubernetes API."""

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from trimtab_common.errors import Denied, NotFound, Rejected
from trimtab_common.kubernetes.client import SERVICE_ACCOUNT_TOKEN, KubeApi, resource_path
from trimtab_common.kubernetes.list_watch import ListWatch
from trimtab_common.kubernetes.pods import parse_pod
from trimtab_common.kubernetes.watch import WatchEvent
from trimtab_common.settings import Settings
from trimtab_gateway.pool.cluster import Labels, Mirror, Namespace, Pod

RBAC_FILE = "manifests/components/gateway/rbac.yaml"
INFERENCE_API = "inference.networking.k8s.io/v1"
PICKER_SERVICE = "trimtab-gateway"
"""The Service by which an InferencePool names this picker. An overlay may add a prefix or suffix."""
RETRY_SECONDS = (1.0, 2.0, 4.0, 8.0)
"""The pauses after consecutive failures. They grow to spare an API server that is recovering."""


log = logging.getLogger("gateway")


class Cluster:
    """A connection to Kubernetes that is made on first use, because a credential plugin may take long."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._lock = threading.Lock()
        self._kube: KubeApi | None = None

    def connect(self) -> KubeApi:
        """Return the client. Raise `ConfigError` if there are no credentials."""
        with self._lock:
            self._kube = self._kube or KubeApi.connect(self._settings)
            assert self._kube is not None  # noqa: S101 - `find_cluster` has ruled out `off`
            return self._kube

    @contextmanager
    def watch(self, namespace: Namespace) -> Iterator[None]:
        """Keep a namespace's objects current from background threads, for the running event loop."""
        name = namespace.name
        with ExitStack() as stack:
            stack.callback(self._reflect("pods", name, _parse_serving_pod, namespace.pods).stop)
            stack.callback(self._reflect("services", name, _parse_selector, namespace.services).stop)
            if os.environ.get("POD_NAMESPACE", name) == name:  # a pool can name only a picker of its own namespace
                pools = namespace.inference_pools
                pools.items = None
                stack.callback(self._reflect("inferencepools", name, _parse_own_pool, pools, INFERENCE_API).stop)
            yield

    def _reflect[T](
        self,
        plural: str,
        namespace: str,
        parse: Callable[[Mapping[str, Any]], T | None],
        mirror: Mirror[T],
        api: str = "v1",
    ) -> ListWatch:
        """Start filling a mirror with one collection."""
        remedy = f"let the gateway list and watch {plural} in that namespace, as {RBAC_FILE} does"
        updater = _MirrorUpdater(mirror, parse, if_denied=remedy, is_optional=api != "v1")
        return ListWatch(self.connect, resource_path(api, plural, namespace), updater)


def find_cluster(settings: Settings) -> Cluster | None:
    """Return the cluster to watch, if any. Unlike other commands, `auto` does not fall back to ~/.kube/config.

    Raises:
        ConfigError: a flag asks for Kubernetes, but its credentials cannot be loaded.
    """
    if settings.kubernetes == "off":
        return None
    cluster = Cluster(settings)
    if settings.kubernetes != "auto" or settings.kubeconfig:
        cluster.connect()
        return cluster
    is_in_pod = bool(os.environ.get("KUBERNETES_SERVICE_HOST"))
    if os.environ.get("KUBECONFIG") or (is_in_pod and Path(SERVICE_ACCOUNT_TOKEN).exists()):
        return cluster
    if is_in_pod:
        log.warning(
            "this pod has no service account token, so the servers come from the ranking, which needs the controller "
            "and Redis; to watch the pods instead, apply the current manifests/components/gateway"
        )
    return None


class _MirrorUpdater[T]:
    """Parses a collection's objects in the thread that watches it, and passes them to a mirror in the event loop.

    Args:
        parse: reduces an object to what the mirror needs, or returns None to leave it out.
        if_denied: the next step to report if permission is missing.
        is_optional: whether the collection counts as empty while its CRD is not installed.
    """

    def __init__(
        self, mirror: Mirror[T], parse: Callable[[Mapping[str, Any]], T | None], *, if_denied: str, is_optional: bool
    ) -> None:
        self._mirror = mirror
        self._parse = parse
        self._if_denied = if_denied
        self._is_optional = is_optional
        self._listed: dict[str, T] = {}
        self._loop = asyncio.get_running_loop()

    def on_list(self, objects: Iterator[dict[str, Any]]) -> None:
        """Hold a list back until the watch is open. Otherwise a Role without `watch` would seem to work."""
        self._listed = {}
        for raw in objects:
            if (item := self._parse_or_skip(raw)) is not None:
                self._listed[raw["metadata"]["name"]] = item

    def on_synced(self) -> None:
        """Pass on the list."""
        self._call(self._mirror.replace, self._listed)

    def on_event(self, event: WatchEvent) -> None:
        """Pass on a change."""
        item = None if event.is_deleted else self._parse_or_skip(event.object)
        self._call(self._mirror.update, event.object["metadata"]["name"], item)

    def on_error(self, error: Exception, failures: int) -> float:
        """Pass on a failure, and return the seconds until a retry."""
        if self._is_optional and isinstance(error, NotFound):
            self._call(self._mirror.replace, {})
        else:
            remedy = f"; {self._if_denied}" if isinstance(error, Denied) else ""
            self._call(self._mirror.fail, f"{error}{remedy}")
        return RETRY_SECONDS[min(failures, len(RETRY_SECONDS)) - 1]

    def _parse_or_skip(self, raw: Mapping[str, Any]) -> T | None:
        """Parse an object. A malformed one is left out, because it may be another team's."""
        try:
            return self._parse(raw)
        except Rejected, ValueError:
            return None

    def _call(self, method: Callable[..., None], *arguments: object) -> None:
        """Have the event loop call a method."""
        with suppress(RuntimeError):  # the gateway has stopped
            self._loop.call_soon_threadsafe(method, *arguments)


def _parse_serving_pod(raw: Mapping[str, Any]) -> Pod | None:
    """Convert a pod from the API, or return None if it can take neither requests nor follow-ups."""
    pod = parse_pod(raw)
    if pod is None or not (pod.ready or pod.terminating) or pod.ip is None:
        return None
    return Pod(pod.name, pod.ip, pod.last_ready_at or 0.0, pod.terminating, pod.workload, pod.labels, pod.ready)


def _parse_selector(raw: Mapping[str, Any]) -> Labels | None:
    """Return a Service's pod selector, or None if it has none."""
    selector: Labels | None = (raw.get("spec") or {}).get("selector")
    return selector or None


def _parse_own_pool(raw: Mapping[str, Any]) -> Labels | None:
    """Return an InferencePool's pod selector, or None if it names another picker."""
    spec = raw.get("spec") or {}
    selector: Labels | None = (spec.get("selector") or {}).get("matchLabels")
    return selector if PICKER_SERVICE in (spec.get("endpointPickerRef") or {}).get("name", "") else None
