"""Model servers as Prometheus and Kubernetes see them, in virtual time."""

from dataclasses import dataclass

from support import remote_write
from support.objects import deployment

SCRAPE_SECONDS = 5
HANDLER = {"handler": "/predict", "method": "POST"}


@dataclass
class ModelServer:
    """One server's load, and the counters that follow from it.

    Attributes:
        overrides: export this value for every series instead of the true one.
        exports: False for a server that is scraped successfully but has none of its series.
        is_up: False for a server whose scrapes fail.
    """

    labels: dict
    rps: float
    latency_seconds: float = 0.05
    cpu: float = 0.5
    error_ratio: float = 0.0
    overrides: float | None = None
    exports: bool = True
    is_up: bool = True
    _requests: float = 0.0
    _busy_seconds: float = 0.0
    _was_exported: bool = False

    def serve(self, seconds):
        requests = self.rps * seconds
        self._requests += requests
        self._busy_seconds += requests * self.latency_seconds

    def scrape(self, at):
        """Return what one scrape stores, including the staleness markers of series that have just vanished."""
        samples = [("up", {}, remote_write.sample(self.is_up, at))]
        is_exported = self.is_up and self.exports
        for name, labels, value in self._series():
            if is_exported:
                exported = value if self.overrides is None else self.overrides
                samples.append((name, labels, remote_write.sample(exported, at)))
            elif self._was_exported:
                samples.append((name, labels, remote_write.staleness_marker(at)))
        self._was_exported = is_exported
        return [({**self.labels, **labels, "__name__": name}, [sample], []) for name, labels, sample in samples]

    def _series(self):
        in_flight = self.rps * self.latency_seconds
        yield "lab_rate", {}, self.rps
        yield "lab_latency", {}, self.latency_seconds
        yield "lab_errors", {}, self.error_ratio
        yield "lab_cpu", {}, self.cpu
        yield "lab_in_flight", {}, in_flight
        yield "http_request_duration_seconds_count", HANDLER, self._requests
        yield "http_request_duration_seconds_sum", HANDLER, self._busy_seconds
        yield "http_requests_total", {**HANDLER, "status": "2xx"}, self._requests
        yield "http_requests_inprogress", {}, in_flight


class Scraper:
    """Stores each server's samples in a real Prometheus, with virtual timestamps, every `SCRAPE_SECONDS`.

    Attributes:
        is_running: False while Prometheus is down, which leaves a gap in every series.
    """

    def __init__(self, clock, prometheus_url):
        self.servers = []
        self.is_running = True
        self._clock = clock
        self._url = prometheus_url

    def start(self, first_after_seconds):
        self._clock.call_later(first_after_seconds, self._scrape)

    def _scrape(self):
        for server in self.servers:
            server.serve(SCRAPE_SECONDS)
        if self.is_running:
            series = [one for server in self.servers for one in server.scrape(self._clock.time())]
            remote_write.write(self._url, series)
        self._clock.call_later(SCRAPE_SECONDS, self._scrape)


class Workload:
    """A Deployment in the emulator's store, whose pods are ready as soon as they are added."""

    def __init__(self, store, namespace, name, timestamp):
        self.pods = []
        self._store = store
        self._namespace = namespace
        self._name = name
        self._timestamp = timestamp
        self._deployment = store.create("deployments", namespace, deployment(name, 0), "test")

    def add_pod(self):
        """Start one more pod, and return its name."""
        name = f"{self._name}-{len(self.pods)}"
        self.pods.append(name)
        owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": self._name, "controller": True}
        metadata = {"name": name, "labels": {"app": self._name}, "ownerReferences": [owner]}
        spec = self._deployment["spec"]["template"]["spec"]
        self._store.create("pods", self._namespace, {"metadata": metadata, "spec": spec}, "test")
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": self._timestamp()}
        status = {"phase": "Running", "podIP": f"127.0.1.{len(self.pods)}", "conditions": [ready]}
        self._store.set_status("pods", self._namespace, name, status)

        count = len(self.pods)
        self._store.merge("deployments", self._namespace, self._name, {"spec": {"replicas": count}}, "test")
        self._store.set_status("deployments", self._namespace, self._name, {"replicas": count, "readyReplicas": count})
        return name
