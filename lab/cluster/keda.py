"""A stand-in for KEDA's operator and metrics server, for ScaledObjects with one Prometheus trigger. The real HPA controller does the scaling."""

from __future__ import annotations

from typing import Any

import requests

from lab.cluster.control_plane import Cluster

VERSION = "keda.sh/v1alpha1"


class Keda:
    """Answers the HPA controller from when it is made."""

    def __init__(self, cluster: Cluster) -> None:
        self._api = cluster.api()
        self._triggers: dict[tuple[str, str], dict[str, str]] = {}
        cluster.serve_external_metrics(self._value)

    def reconcile(self) -> None:
        """Give each ScaledObject the HPA that it describes."""
        for scaled in self._api.get(f"/apis/{VERSION}/scaledobjects")["items"]:
            namespace, name, hpa = scaled["metadata"]["namespace"], scaled["metadata"]["name"], _hpa(scaled)
            self._triggers[namespace, name] = scaled["spec"]["triggers"][0]["metadata"]
            hpas = f"/apis/autoscaling/v2/namespaces/{namespace}/horizontalpodautoscalers"
            self._api.apply(f"{hpas}/{hpa['metadata']['name']}", hpa, "keda", force="true")
            if "status" not in scaled:
                path = f"/apis/{VERSION}/namespaces/{namespace}/scaledobjects/{name}/status"
                self._api.merge(path, {"status": {"hpaName": hpa["metadata"]["name"]}}, fieldManager="keda")

    def _value(self, namespace: str, name: str) -> float:
        """No series is 0, as with KEDA's default `ignoreNullValues`."""
        trigger = self._triggers[namespace, name]
        answer = requests.get(f"{trigger['serverAddress']}/api/v1/query", {"query": trigger["query"]}, timeout=10)
        return sum(float(series["value"][1]) for series in answer.json()["data"]["result"])


def _hpa(scaled: dict[str, Any]) -> dict[str, Any]:
    name, spec = scaled["metadata"]["name"], scaled["spec"]
    owner = {"apiVersion": VERSION, "kind": "ScaledObject", "name": name, "uid": scaled["metadata"]["uid"]}
    target = {"type": "AverageValue", "averageValue": spec["triggers"][0]["metadata"]["threshold"]}
    return {
        "apiVersion": "autoscaling/v2",
        "kind": "HorizontalPodAutoscaler",
        "metadata": {
            "name": f"keda-hpa-{name}",
            "labels": {"app.kubernetes.io/managed-by": "keda-operator", "scaledobject.keda.sh/name": name},
            "ownerReferences": [{**owner, "controller": True}],
        },
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", **spec["scaleTargetRef"]},
            "minReplicas": max(1, spec.get("minReplicaCount", 0)),
            "maxReplicas": spec.get("maxReplicaCount", 100),
            "metrics": [{"type": "External", "external": {"metric": {"name": name}, "target": target}}],
        },
    }
