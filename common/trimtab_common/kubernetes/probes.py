"""The HTTP probes that reach a pod's containers."""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

DEFAULT_PROBE_SECONDS = 10
ISTIO_PROBES_VARIABLE = "ISTIO_KUBE_APP_PROBERS"
"""Istio's injector points each probe at its sidecar, which has the originals in this variable, by their new path."""


def probe_rates(pod_spec: Mapping[str, Any]) -> dict[str, float]:
    """Return the requests per second of a pod's HTTP probes, by the path that the container sees."""
    rates: dict[str, float] = {}
    for container in pod_spec.get("containers") or ():
        for probe in filter(None, (container.get("readinessProbe"), container.get("livenessProbe"))):
            if request := probe_request(pod_spec, probe):
                path = "/" + (request.get("path") or "").partition("?")[0].removeprefix("/")
                rates[path] = rates.get(path, 0.0) + 1.0 / (probe.get("periodSeconds") or DEFAULT_PROBE_SECONDS)
    return rates


def probe_request(pod_spec: Mapping[str, Any], probe: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the `httpGet` that reaches a probe's container; empty if the probe uses another protocol."""
    request: Mapping[str, Any] = probe.get("httpGet") or {}
    return request and _probes_before_istio(pod_spec).get(request.get("path", ""), request)


def _probes_before_istio(pod_spec: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the original request of each rewritten probe. That of a TCP or gRPC probe is empty."""
    for container in (*(pod_spec.get("containers") or ()), *(pod_spec.get("initContainers") or ())):
        for variable in container.get("env") or ():
            if variable.get("name") == ISTIO_PROBES_VARIABLE:
                # If the value is unreadable, the probes count as demand, which keeps the service awake.
                with suppress(ValueError, TypeError, AttributeError):
                    probes = json.loads(variable.get("value"))
                    return {path: dict(probe.get("httpGet") or {}) for path, probe in probes.items()}
    return {}
