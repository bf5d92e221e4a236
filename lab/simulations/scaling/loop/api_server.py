"""The part of Kubernetes' API that the controller uses for one Deployment, in memory."""

from collections.abc import Mapping
from typing import Any

from lab.process import LabError
from lab.simulations.scaling.loop.deployment import Deployment
from lab.simulations.scaling.loop.manifests import METADATA, NAME, SERVICE, Document
from trimtab_common.errors import NotFound
from trimtab_common.kubernetes.client import SYSTEM, KubeApi

DISCOVERY = {
    "resources": [{"name": "deployments", "kind": "Deployment"}, {"name": "deployments/scale", "kind": "Scale"}]
}


class ApiServer(KubeApi):
    """Answers the real client's calls.

    Attributes:
        hpa: empty while there is none.
    """

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self._owned_fields: dict[str, set[str]] = {}
        self.hpa: Document = {}

    def apply_hpa(self, body: Document, manager: str) -> Document:
        """Do a forced server-side apply, in which other managers lose the fields that change."""
        spec = body.get("spec", {})
        changed = {name for name, value in spec.items() if value != self.hpa.get("spec", {}).get(name)}
        self._owned_fields = {name: owned - changed for name, owned in self._owned_fields.items()}
        self._owned_fields[manager] = set(spec)
        entries = [
            {"manager": name, "operation": "Apply", "fieldsV1": {"f:spec": {f"f:{each}": {} for each in owned}}}
            for name, owned in self._owned_fields.items()
        ]
        self.hpa = _merge(self.hpa, body) | {"metadata": METADATA | body["metadata"] | {"managedFields": entries}}
        return self.hpa

    def _call(
        self, method: str, path: str, *, body: Any = None, query: Mapping[str, str] | None = None, **_: Any
    ) -> Document:
        if method == "GET":
            return self._read(path)
        query = query or {}
        if "dryRun" in query:
            return {}
        match path.split("/"):
            case [*_, "horizontalpodautoscalers", _] if "kind" in body:
                return self.apply_hpa(body, query["fieldManager"])
            case [*_, "scale"]:
                self._deployment.scale(body["spec"]["replicas"])
                return self._read(path)
            case [*_, "pods", name]:
                if (pod := self._deployment.pods.get(name)) is None:
                    raise NotFound(SYSTEM, path)
                pod.annotations = _merge(pod.annotations, body["metadata"]["annotations"])
                return {}
            case [*_, "events"]:
                return {}
        raise LabError(f"the simulated API server does not support {method} {path}")

    def _read(self, path: str) -> Document:  # noqa: PLR0911 - one for each route
        deployment = self._deployment
        match path.split("/"):
            case [*_, "pods"]:
                return {"items": [deployment.describe(pod) for pod in deployment.pods.values()]}
            case [*_, "services"]:
                return {"items": [SERVICE]}
            case [*_, "horizontalpodautoscalers"]:
                return {"items": [self.hpa] if self.hpa else []}
            case [*_, "horizontalpodautoscalers", _] if self.hpa:
                return self.hpa
            case [*_, "deployments", _]:
                return deployment.manifest
            case [*_, "scale"]:
                count = {"replicas": deployment.replicas}
                return {"metadata": METADATA, "spec": count, "status": {**count, "selector": f"app={NAME}"}}
            case [*_, "apps", "v1"]:
                return DISCOVERY
        raise NotFound(SYSTEM, path)


def _merge(document: Document, patch: Document) -> Document:
    """Return a document after a JSON merge patch."""
    nested = {name: _merge(document.get(name, {}), value) for name, value in patch.items() if isinstance(value, dict)}
    return {name: value for name, value in (document | patch | nested).items() if value is not None}
