"""The workloads and policies of a plan."""

from pathlib import Path
from typing import Any

import yaml

from lab.soak.plan import SPARE_REPLICAS, Plan, Service

NAMESPACE = "models"
TICK_SECONDS = 5
"""The period of the controller, the scrapes and the HPA. A shorter one fits more decisions into a run, for more CPU."""


def deployment(service: Service, port: int) -> dict[str, Any]:
    """Build a Deployment whose pods take one GPU each."""
    labels = {"app": service.name}
    size = {"memory": "8G", "nvidia.com/gpu": "1"}
    if service.requests_cpu:
        size["cpu"] = "2"
    container = {
        "name": "server",
        "image": "model",
        "ports": [{"name": "http", "containerPort": port}],
        "resources": {"requests": size, "limits": size},
        "readinessProbe": {"httpGet": {"path": "/health", "port": "http"}},
    }
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    spec = {"replicas": service.replicas, "selector": {"matchLabels": labels}, "template": template}
    return {"metadata": {"name": service.name}, "spec": spec}


def kubernetes_service(service: Service) -> dict[str, Any]:
    """Build the Service that selects those pods."""
    spec = {"selector": {"app": service.name}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}]}
    return {"metadata": {"name": service.name}, "spec": spec}


def write_policies(folder: Path, plan: Plan, port: int) -> None:
    """Write the GPU pool, and a policy for each service."""
    folder.mkdir()
    objects = [("LoadPolicy", service.name, _policy_spec(service, port)) for service in plan.services]
    objects.append(("GpuPool", "pool", {"gpus": plan.gpus}))
    for kind, name, spec in objects:
        metadata = {"name": name, "namespace": NAMESPACE}
        document = {"apiVersion": "trimtab/v1", "kind": kind, "metadata": metadata, "spec": spec}
        (folder / f"{name}.yaml").write_text(yaml.safe_dump(document), encoding="utf-8")


def _policy_spec(service: Service, port: int) -> dict[str, Any]:
    selector = {"namespace": NAMESPACE, "service": service.name}
    spec = {
        "interval": f"{TICK_SECONDS}s",
        "instances": {"selector": selector, "endpoint": f"http://{{pod_ip}}:{port}"},
        "slo": {"latency": "30s"},
        "routing": {"models": [service.name], "combine": service.combines},
        "concurrency": {"perInstance": service.slots, "queue": service.name},
        "admission": {},
        "jobs": {},
        "scaling": {
            "scaleTargetRef": {"name": service.name},
            "minReplicas": 0,
            "maxReplicas": service.replicas + SPARE_REPLICAS,
            "idleAfter": "30s",
            "gpuPool": {"name": "pool", "priority": service.priority},
        },
    }
    if service.combines:  # beside a named queue, `perInstance` would be a limit for workers, and not the slots
        spec["concurrency"] = {"perInstance": service.slots}
    if service.has_metrics:
        spec["signals"] = {"preset": "fastapi", "window": f"{4 * TICK_SECONDS}s"}
    return spec
