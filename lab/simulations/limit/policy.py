"""The policy that a user writes for a scene."""

from typing import Any

from lab.simulations.limit.scenes import LimitScene
from trimtab_common.policy.schema import LoadPolicy

NAME = "model"


def write_policy(scene: LimitScene) -> LoadPolicy:
    """Return an enforced policy with the default timers."""
    concurrency: dict[str, Any] = {"perInstance": scene.per_instance, "adaptive": scene.is_adaptive}
    bounds = {"min": scene.min_limit, "max": scene.max_limit}
    concurrency |= {name: limit for name, limit in bounds.items() if limit}
    spec: dict[str, Any] = {
        "instances": {"selector": {"app": NAME}},
        "signals": {"preset": "vllm" if scene.token_seconds else "fastapi"},
        "concurrency": concurrency,
    }
    if scene.states_slo:
        targets = {"latency": scene.slo_seconds, "ttft": scene.ttft_seconds, "itl": scene.itl_seconds}
        spec["slo"] = {name: f"{seconds:.3f}s" for name, seconds in targets.items() if seconds}
    if scene.client == "bullmq":
        concurrency["output"] = {"kind": "bullmq", "queue": "jobs"}
    if scene.client == "gateway":
        spec |= {"routing": {}, "admission": {}}
    if scene.max_replicas:
        workload = {"kind": "Deployment", "name": NAME}
        spec["scaling"] = {"scaleTargetRef": workload, "minReplicas": 1, "maxReplicas": scene.max_replicas}
        if scene.cpu_target:
            spec["scaling"]["cpu"] = {"target": scene.cpu_target}
    metadata = {"name": NAME, "namespace": "models"}
    document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    return LoadPolicy.model_validate(document)
