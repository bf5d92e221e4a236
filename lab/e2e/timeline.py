"""Sample a model's replicas, its HPA and the controller's estimates, and log them beside what the client sees."""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import ceil, inf
from typing import Any

import requests

from lab.e2e.clients import PredictionLoad, Request
from lab.e2e.cluster import Cluster, Deployment
from lab.e2e.commands import format_time, poll
from lab.e2e.paths import LOGS
from lab.e2e.verdict import OK, format_counts

SAMPLE_SECONDS = 5.0
"""A third of the controller's interval, so that every tick is seen."""
DASHBOARD_PORT = 8080


@dataclass(frozen=True, slots=True)
class Sample:
    """The state of a model at one moment.

    Attributes:
        cpu_percent: the CPU utilisation that the HPA sees; None while it has no metrics.
        dashboard: the controller's latest tick, as its dashboard gets it.
        restarts: how often the containers of its present pods have restarted.
    """

    replicas: int
    cpu_percent: int | None
    dashboard: dict[str, Any]
    ready: int = 0
    restarts: int = 0


class Timeline:
    """Takes samples of a model, and appends a line for each to `timeline-MODEL.txt`.

    Attributes:
        peak_replicas: the most replicas in any sample so far.
    """

    def __init__(self, cluster: Cluster, model: Deployment, controller: Deployment) -> None:
        self.peak_replicas = 0
        self._cluster = cluster
        self._model = model
        self._controller = controller

    def follow(self, load: PredictionLoad, seconds: float) -> Iterator[Sample]:
        """Yield samples for this long."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            time.sleep(SAMPLE_SECONDS)
            yield self.sample(load)

    def sample(self, load: PredictionLoad) -> Sample:
        """Take one sample, and log it."""
        pods = self._cluster.pods.of(self._model.name)
        sample = Sample(
            replicas=self._cluster.requested_replicas(self._model),
            cpu_percent=self._read_cpu(),
            dashboard=self._read_dashboard(),
            ready=sum(pod.is_serving for pod in pods),
            restarts=sum(pod.restarts for pod in pods),
        )
        self.peak_replicas = max(self.peak_replicas, sample.replicas)
        self._log(sample, load)
        return sample

    def _read_cpu(self) -> int | None:
        hpas = f"/apis/autoscaling/v1/namespaces/{self._model.namespace}/horizontalpodautoscalers"
        status = self._cluster.api.get(f"{hpas}/{self._model.name}")["status"]
        percent: int | None = status.get("currentCPUUtilizationPercentage")
        return percent

    def _read_dashboard(self) -> dict[str, Any]:
        (pod,) = self._cluster.pods.of(self._controller.name)
        url = f"http://{pod.ip}:{DASHBOARD_PORT}/services/{self._model.namespace}/{self._model.name}"
        response = requests.get(url, timeout=10)
        response.raise_for_status()
        return {name: value for name, value in response.json().items() if name != "past"}

    def _log(self, sample: Sample, load: PredictionLoad) -> None:
        ended = load.ended_since(time.monotonic() - SAMPLE_SECONDS)
        latencies = [request.latency_seconds for request in ended if request.outcome == OK]
        dashboard = sample.dashboard
        cells = [
            format_time(time.time()),
            f"{load.rps:g} requests/s, slowest {max(latencies, default=0):.1f} s, {len(ended) - len(latencies)} failed",
            f"{sample.replicas} replicas, {sample.ready} ready, {sample.restarts} restarts, CPU {sample.cpu_percent} %",
            f"{dashboard.get('waiting') or 0} waiting, {dashboard.get('refused') or 0:.1f}/s refused",
            *(dashboard[name]["summary"] for name in ("capacity", "demand") if dashboard.get(name)),
            *(note["text"] for note in dashboard.get("notes", ())),
        ]
        with (LOGS / f"timeline-{self._model.name}.txt").open("a") as log:
            log.write(" | ".join(cells) + "\n")


def follow_replicas(
    cluster: Cluster, model: Deployment, condition: Callable[[], bool], timeout_seconds: float
) -> tuple[list[int], str]:
    """Return the requested replicas until a condition holds or the time is up, and their summary."""
    counts = []
    started_at = time.monotonic()

    def sample() -> bool:
        counts.append(cluster.requested_replicas(model))
        return condition()

    poll(sample, timeout_seconds, 2)
    return counts, f"{format_counts(counts)} in {time.monotonic() - started_at:.0f} s"


def p95_seconds(sent: Sequence[Request]) -> float:
    """Return the 95th percentile of the latency. It is infinite for a request without an answer, or for no requests."""
    latencies = sorted(request.latency_seconds if request.outcome == OK else inf for request in sent)
    return latencies[ceil(0.95 * len(latencies)) - 1] if latencies else inf
