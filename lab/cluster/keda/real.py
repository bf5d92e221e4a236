"""Real KEDA behind the interface of the stand-in."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Self

from prometheus_client.parser import text_string_to_metric_families

from lab.cluster.control_plane import Cluster
from lab.cluster.keda.installation import PROGRAMS, find_assets, install
from lab.cluster.keda.objects import ScaledObject, build_behavior, collection_path
from lab.cluster.keda.proxy import TriggerProxy
from lab.cluster.keda.scalers import Fetch, fetch_loopback
from lab.cluster.processes import StartError
from trimtab._clock import SYSTEM_CLOCK, Clock

POLL_DELAY_METRIC = "keda_internal_scale_loop_latency_seconds"
"""KEDA sets this gauge at the start of each poll, to the nanosecond, so a new value means a new poll."""
MAX_AWAITED_POLLING_SECONDS = 1
"""`reconcile()` waits for a poll only up to this `pollingInterval`, because the wait is in real time."""


@dataclass(frozen=True, slots=True)
class _Installation:
    proxy: TriggerProxy
    metrics_url: str


_installations: dict[Cluster, _Installation] = {}


def ensure_installed(cluster: Cluster) -> None:
    """Start the KEDA of KEDA_ASSETS on a control plane, unless it already runs there."""
    if cluster in _installations:
        return
    assets = find_assets()
    if assets is None:
        raise StartError("set KEDA_ASSETS to a folder with KEDA's programs and CRDs")
    proxy = TriggerProxy()
    cluster.on_stop(proxy.stop)
    ports = install(cluster, assets, proxy.url)
    _installations[cluster] = _Installation(proxy, f"http://127.0.0.1:{ports.operator_metrics}/metrics")
    cluster.on_stop(partial(_installations.__delitem__, cluster))


class RealKeda:
    """Connects a test to the cluster's KEDA, which polls and cools down in real time. Use one at a time per cluster.

    Args:
        clock: the evaluation time of Prometheus queries.
        namespace: the only namespace that `reconcile()` waits for; None for all.
        fetch: reads the URL of a trigger. It is called from the proxy's threads.
    """

    def __init__(
        self,
        cluster: Cluster,
        clock: Clock = SYSTEM_CLOCK,
        *,
        namespace: str | None = None,
        fetch: Fetch = fetch_loopback,
    ) -> None:
        ensure_installed(cluster)
        self._cluster = cluster
        self._api = cluster.api()
        self._clock = clock
        self._fetch = fetch
        self._collection = collection_path(namespace)
        self._installation = _installations[cluster]
        self._installation.proxy.fetch = self._fetch_at_clock_time

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Make every trigger fail. KEDA keeps running, and removes its own finalizers."""
        self._installation.proxy.fetch = None

    def reconcile(self) -> None:
        """Wait until each HPA follows its ScaledObject, and for a whole poll of those that poll every second."""
        self._cluster.wait_for("KEDA's HPAs", lambda: all(map(self._is_reconciled, self._list())), PROGRAMS)
        for scaled in self._list():
            if not scaled.is_paused and scaled.polling_seconds <= MAX_AWAITED_POLLING_SECONDS:
                self._await_next_poll(scaled)
                self._await_next_poll(scaled)  # polls are sequential, so the first one has now ended

    def _fetch_at_clock_time(self, url: str, params: Mapping[str, str]) -> str:
        if "time" in params:
            params = {**params, "time": str(self._clock.time())}
        return self._fetch(url, params)

    def _list(self) -> list[ScaledObject]:
        return [ScaledObject(item) for item in self._api.get(self._collection)["items"]]

    def _is_reconciled(self, scaled: ScaledObject) -> bool:
        if "deletionTimestamp" in scaled.raw["metadata"]:
            return False
        hpas = self._api.get(scaled.hpas_path)["items"]
        spec = next((hpa["spec"] for hpa in hpas if hpa["metadata"]["name"] == scaled.hpa_name), None)
        if scaled.is_paused:
            return spec is None
        if spec is None or "hpaName" not in scaled.raw.get("status", {}):
            return False
        has_bounds = (spec["minReplicas"], spec["maxReplicas"]) == (max(1, scaled.min_replicas), scaled.max_replicas)
        return has_bounds and _disabled(spec.get("behavior", {})) == _disabled(build_behavior(scaled))

    def _await_next_poll(self, scaled: ScaledObject) -> None:
        previous = self._read_poll_delay(scaled)
        self._cluster.wait_for("KEDA's next poll", lambda: self._read_poll_delay(scaled) != previous, PROGRAMS)

    def _read_poll_delay(self, scaled: ScaledObject) -> float | None:
        page = fetch_loopback(self._installation.metrics_url, {})
        lines = [line for line in page.splitlines() if line.startswith(POLL_DELAY_METRIC)]
        labels = {"namespace": scaled.namespace, "resource": scaled.name, "type": "scaledobject"}
        families = text_string_to_metric_families("\n".join(lines))
        return next((sample.value for family in families for sample in family.samples if sample.labels == labels), None)


def _disabled(behavior: Mapping[str, Mapping[str, object]]) -> set[str]:
    """Return the directions in which an HPA with this behavior does not scale."""
    return {direction for direction, rules in behavior.items() if rules.get("selectPolicy") == "Disabled"}
