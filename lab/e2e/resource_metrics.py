"""Stand in for metrics-server, with the CPU time and resident memory that Prometheus scraped from each process."""

import base64
from collections.abc import Iterable
from functools import partial

import requests

from lab.cluster.metrics import MetricsServer
from lab.cluster.pod_usage import PodUsageTable
from lab.e2e.node import PKI, connect

CPU_QUERY = (
    'deriv(process_cpu_seconds_total{{pod="{pod}"}}[20s]) or deriv(process_cpu_seconds_total{{pod="{pod}"}}[5m])'
)
"""The long window covers rare or failed scrapes, which the real metrics-server does not depend on."""
MEMORY_QUERY = 'last_over_time(process_resident_memory_bytes{{pod="{pod}"}}[5m])'


def serve_resource_metrics(namespaces: Iterable[str], prometheus_url: str) -> None:
    """Serve metrics.k8s.io for the pods of these namespaces, until the process ends."""

    def query(template: str, pod: str) -> float | None:
        params = {"query": template.format(pod=pod)}
        series = requests.get(f"{prometheus_url}/api/v1/query", params=params, timeout=10).json()["data"]["result"]
        return float(series[0]["value"][1]) if series else None

    usage = PodUsageTable()
    for namespace in namespaces:
        usage.set(namespace, "*", cpu_cores=partial(query, CPU_QUERY), memory_bytes=partial(query, MEMORY_QUERY))
    ca_bundle = base64.b64encode((PKI / "ca.crt").read_bytes()).decode()
    MetricsServer(PKI, usage, connect()).register(connect(), ca_bundle)
