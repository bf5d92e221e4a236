"""Export the servers' CPU and memory as the kubelet would, and their limits as kube-state-metrics would.

BENCH_CPU selects the reported CPU: `own` is the actual usage, `pinned` a full core at any load, as with busy-waiting
threads, and `idle` a twentieth of the usage, as with a model on a GPU.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Self

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from lab.ports import free_port
from lab.process import Process
from lab.throttle import process_tree

CPU = {"own": lambda seconds: seconds, "pinned": lambda _: time.monotonic(), "idle": lambda seconds: seconds / 20.0}[
    os.environ.get("BENCH_CPU", "own")
]
"""Maps the CPU seconds that a pod has used to the value that is reported."""
LIMITS = {"cpu": 1.0, "memory": 32e9}
TICKS, PAGE = os.sysconf("SC_CLK_TCK"), os.sysconf("SC_PAGE_SIZE")


class Kubelet(Collector, AbstractContextManager["Kubelet"]):
    """Serves the metrics of these pods at `address`; their series have their own labels."""

    def __init__(self, namespace: str, pods: Mapping[str, Process]) -> None:
        self._namespace = namespace
        self._pods = pods
        registry = CollectorRegistry()
        registry.register(self)
        port = free_port()
        self.address = f"127.0.0.1:{port}"
        self._server, self._thread = start_http_server(port, "127.0.0.1", registry)

    def collect(self) -> Iterable[Metric]:
        """Return the current CPU, memory and limit metrics."""
        labels = ["namespace", "pod", "container"]
        cpu = CounterMetricFamily("container_cpu_usage_seconds", "as cAdvisor", labels=labels)
        memory = GaugeMetricFamily("container_memory_working_set_bytes", "as cAdvisor", labels=labels)
        limits = GaugeMetricFamily(
            "kube_pod_container_resource_limits", "as kube-state-metrics", labels=[*labels, "resource"]
        )
        for pod, process in self._pods.items():
            names = [self._namespace, pod, "server"]
            seconds, used = usage(process.pid)
            cpu.add_metric(names, CPU(seconds))
            memory.add_metric(names, used)
            for resource, limit in LIMITS.items():
                limits.add_metric([*names, resource], limit)
        return cpu, memory, limits

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._thread.join()


def usage(pid: int) -> tuple[float, float]:
    """Return the CPU seconds and resident bytes of a process and its descendants."""
    seconds = used = 0.0
    for each in process_tree(pid):
        with suppress(OSError):  # the process has exited
            times = Path(f"/proc/{each}/stat").read_text().rpartition(")")[2].split()[11:15]
            seconds += sum(map(int, times)) / TICKS
            used += int(Path(f"/proc/{each}/statm").read_text().split()[1]) * PAGE
    return seconds, used
