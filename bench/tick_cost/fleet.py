"""Healthy vLLM services under steady load: their policies, their Kubernetes objects and their series."""

import json
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from lab.cluster.emulator.ownership import now
from lab.cluster.emulator.store import Store

PODS_PER_SERVICE = 4
SCRAPE_SECONDS = 15
UNRELATED_POD_BYTES = 30_000

GAUGES = {
    ("up", ""): 1,
    ("vllm:num_requests_running", ""): 8,
    ("vllm:num_requests_waiting", ""): 0,
    ("vllm:kv_cache_usage_perc", ""): 0.3,
    ("vllm:cache_config_info", ',block_size="16",num_gpu_blocks="20000"'): 1,
    ("container_memory_working_set_bytes", ',container="model"'): 6e9,
    ("kube_pod_container_resource_limits", ',container="model",resource="memory"'): 16e9,
}
"""Each pod's gauges, by name and further labels."""
COUNTER_RATES = {
    ("http_requests_total", ',handler="/v1/completions",method="POST",status="2xx"'): 2,
    ("vllm:e2e_request_latency_seconds_count", ""): 2,
    ("vllm:e2e_request_latency_seconds_sum", ""): 8,
    ("vllm:e2e_request_latency_seconds_bucket", ',le="5.0"'): 2,
    ("vllm:e2e_request_latency_seconds_bucket", ',le="+Inf"'): 2,
    ("vllm:time_to_first_token_seconds_bucket", ',le="0.5"'): 2,
    ("vllm:time_to_first_token_seconds_bucket", ',le="+Inf"'): 2,
    ("vllm:inter_token_latency_seconds_count", ""): 400,
    ("vllm:inter_token_latency_seconds_sum", ""): 8,
    ("vllm:inter_token_latency_seconds_bucket", ',le="0.025"'): 400,
    ("vllm:inter_token_latency_seconds_bucket", ',le="+Inf"'): 400,
    ("vllm:prompt_tokens_total", ""): 2000,
    ("vllm:prefix_cache_queries_total", ""): 2000,
    ("vllm:prefix_cache_hits_total", ""): 600,
}
"""The increase per second of each pod's counters. Histograms need few buckets, because only Prometheus reads those."""


@dataclass(frozen=True)
class Service:
    """One Deployment, with its policy.

    Args:
        service_label: the label by which its Service selects the pods; None if it has no Service.
    """

    namespace: str
    name: str
    is_scaled: bool = True
    service_label: str | None = "app"

    @property
    def pods(self) -> list[str]:
        return [f"{self.name}-{index}" for index in range(PODS_PER_SERVICE)]


def make_fleet(size: int, per_namespace: int) -> list[Service]:
    """Return `size` services, in namespaces that no fleet of another size shares."""
    return [Service(f"fleet-{size}-{index // per_namespace}", f"llm-{index}") for index in range(size)]


def make_mixed_fleet(namespace: str) -> list[Service]:
    """Return one service for each way in which the controller finds a policy's pods."""
    return [
        Service(namespace, "scaled"),
        Service(namespace, "not-scaled", is_scaled=False),
        Service(namespace, "other-selector", service_label="serves"),
        Service(namespace, "no-service", is_scaled=False, service_label=None),
    ]


def write_policies(folder: Path, services: Sequence[Service]) -> None:
    """Write a file for each service, with a policy that enforces routing, a concurrency limit and any scaling."""
    folder.mkdir(parents=True)
    for service in services:
        spec = {
            "mode": "enforce",
            "instances": {
                "selector": {"namespace": service.namespace, "service": service.name},
                "endpoint": "http://{pod_ip}:8000",
            },
            "signals": {"preset": "vllm", "window": "1m"},
            "slo": {"ttft": "2s", "itl": "100ms"},
            "routing": {},
            "concurrency": {"queue": f"{service.namespace}-{service.name}", "perInstance": 32},
            "scaling": {"scaleTargetRef": {"name": service.name}, "minReplicas": PODS_PER_SERVICE, "maxReplicas": 16},
        }
        if not service.is_scaled:
            del spec["scaling"]
        metadata = {"namespace": service.namespace, "name": service.name}
        policy = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        (folder / f"{service.name}.yaml").write_text(json.dumps(policy))


def create_workloads(store: Store, services: Sequence[Service]) -> None:
    """Create each service's Deployment, Service and ready pods. The controller creates the HPAs."""
    addresses = (f"10.0.{number // 250}.{number % 250 + 1}" for number in count())
    for service in services:
        labels = {"app": service.name}
        pod_spec = {"containers": [{"name": "model", "image": "vllm", "resources": {"requests": {"cpu": "1"}}}]}
        template = {"metadata": {"labels": labels}, "spec": pod_spec}
        deployment = {
            "metadata": {"name": service.name},
            "spec": {"replicas": PODS_PER_SERVICE, "selector": {"matchLabels": labels}, "template": template},
            "status": {"replicas": PODS_PER_SERVICE},
        }
        store.create("deployments", service.namespace, deployment, "kubectl")
        if service.service_label:
            spec = {"selector": {service.service_label: service.name}, "ports": [{"port": 8000}]}
            store.create("services", service.namespace, {"metadata": {"name": service.name}, "spec": spec}, "kubectl")
        for name in service.pods:
            ready = {"type": "Ready", "status": "True", "lastTransitionTime": now()}
            status = {"phase": "Running", "podIP": next(addresses), "conditions": [ready]}
            pod = {
                "metadata": {"name": name, "labels": {**labels, "serves": service.name}},
                "spec": pod_spec,
                "status": status,
            }
            store.create("pods", service.namespace, pod, "kubelet")


def create_unrelated_pods(store: Store, namespace: str, pods: int) -> None:
    """Create large pods that no policy selects."""
    variables = [{"name": f"SETTING_{index}", "value": "x" * (UNRELATED_POD_BYTES // 10)} for index in range(10)]
    spec = {"containers": [{"name": "model", "image": "web", "env": variables}]}
    for index in range(pods):
        metadata = {"name": f"web-{index}", "labels": {"app": "web"}}
        store.create("pods", namespace, {"metadata": metadata, "spec": spec, "status": {"phase": "Running"}}, "kubelet")


def write_series(
    folder: Path, services: Sequence[Service], since: int, until: int, unrelated_pods: Mapping[str, int]
) -> None:
    """Store the scrapes between two Unix times, for a Prometheus that will start in `folder`.

    Args:
        unrelated_pods: the number of further pods by namespace. They have only the series that Kubernetes exports.
    """
    folder.mkdir(parents=True)
    scrapes = range(since, until, SCRAPE_SECONDS)
    with (folder / "series.txt").open("w") as text:
        text.writelines(_format_series(services, scrapes))
        for namespace, pods in unrelated_pods.items():
            text.writelines(_format_unrelated_series(namespace, pods, scrapes))
        text.write("# EOF\n")
    command = ["promtool", "tsdb", "create-blocks-from", "openmetrics", "series.txt", "data"]
    subprocess.run(command, cwd=folder, check=True, capture_output=True)


def _format_series(services: Sequence[Service], scrapes: range) -> Iterator[str]:
    for service in services:
        for pod in service.pods:
            target = f'namespace="{service.namespace}",service="{service.name}",pod="{pod}"'
            for (name, labels), value in GAUGES.items():
                yield from (f"{name}{{{target}{labels}}} {value} {at}\n" for at in scrapes)
            for (name, labels), rate in COUNTER_RATES.items():
                yield from (f"{name}{{{target}{labels}}} {rate * (at - scrapes.start)} {at}\n" for at in scrapes)


def _format_unrelated_series(namespace: str, pods: int, scrapes: range) -> Iterator[str]:
    gauges = {key: value for key, value in GAUGES.items() if key[0].startswith(("container_", "kube_"))}
    for index in range(pods):
        target = f'namespace="{namespace}",pod="web-{index}"'
        for (name, labels), value in gauges.items():
            yield from (f"{name}{{{target}{labels}}} {value} {at}\n" for at in scrapes)
        cpu = f'container_cpu_usage_seconds_total{{{target},container="model"}}'
        yield from (f"{cpu} {at - scrapes.start} {at}\n" for at in scrapes)
