"""What the user has applied to the cluster."""

from typing import Any

from lab.simulations.scaling.loop.scenes import ScalingScene

type Document = dict[str, Any]
NAMESPACE = "models"
NAME = "model"
PORT = 8000
LABELS = {"app": NAME}
METADATA = {"name": NAME, "namespace": NAMESPACE, "uid": NAME, "resourceVersion": "1"}
SERVICE = {"metadata": METADATA, "spec": {"selector": LABELS, "ports": [{"port": PORT}]}}
TARGET_PERCENT = {"cpu": 70, "memory": 80}


def build_deployment(scene: ScalingScene) -> Document:
    """Return the Deployment, which declares no `replicas`."""
    limits = {"nvidia.com/gpu": "1"} if scene.has_gpu else {}
    requests = dict(limits)
    if scene.cpu_request:
        requests["cpu"] = f"{1000 * scene.cpu_request:.0f}m"
    if scene.memory_percent:
        requests["memory"] = "16Gi"
    container: Document = {"name": NAME, "resources": {"requests": requests, "limits": limits}}
    if scene.pre_stop_seconds:  # the API server rejects a native sleep that exceeds the grace period
        native = {"sleep": {"seconds": scene.pre_stop_seconds}}
        command = {"exec": {"command": ["sleep", str(scene.pre_stop_seconds)]}}
        container["lifecycle"] = {"preStop": native if scene.pre_stop_seconds <= scene.grace_seconds else command}
    pod_spec = {"containers": [container], "terminationGracePeriodSeconds": scene.grace_seconds}
    spec = {"selector": {"matchLabels": LABELS}, "template": {"metadata": {"labels": LABELS}, "spec": pod_spec}}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": METADATA, "spec": spec}


def build_hpa(scene: ScalingScene) -> Document:
    """Return the user's own HPA."""
    resources = (
        {"name": name, "target": {"type": "Utilization", "averageUtilization": TARGET_PERCENT[name]}}
        for name in scene.adopted_metrics.split()
    )
    spec = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": NAME},
        "minReplicas": scene.min_replicas,
        "maxReplicas": scene.max_replicas,
        "metrics": [{"type": "Resource", "resource": resource} for resource in resources],
    }
    return {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": METADATA, "spec": spec}
