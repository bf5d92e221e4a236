"""Simulated servers that act as the pods of a real control plane, in real time, scraped by a real Prometheus."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from math import inf

from bench.scaling.service import Outcome, Replica, Service, generate_requests
from bench.scaling.traces import Trace
from lab.cluster.kubelet import Hooks, Pod
from lab.prometheus import Target
from lab.sim.metrics import format_vllm_metrics
from lab.sim.profile import ServerProfile
from lab.sim.server import Request, Server

NAMESPACE = "models"


class SimulatedPods:
    """The pods of several services that all receive the same requests.

    Thread-safe: the kubelet, Prometheus and the benchmark each call from their own threads.
    """

    def __init__(self, profile: ServerProfile, services: Iterable[str], warm_seconds: float) -> None:
        self._profile, self._warm_seconds = profile, warm_seconds
        self._services = {name: Service(profile, inf, seed=1) for name in services}
        self._replicas: dict[str, Replica] = {}
        self._lock, self._started_at = threading.Lock(), time.monotonic()
        self._arrivals: list[Request] = []
        """In reverse order, so that the next arrival can be popped."""
        self.outcomes = {name: Outcome() for name in self._services}

    def hooks(self) -> Hooks:
        """Return the kubelet hooks that start and stop a simulated server with each pod."""
        return Hooks(self._start, self._stop, ready_after_seconds=self._warm_seconds)

    def start_traffic(self, trace: Trace) -> None:
        """Schedule the trace's requests, starting now."""
        with self._caught_up() as at:
            self._arrivals = [
                Request(at + r.at, r.input_tokens, r.output_tokens, r.remaining_tokens)
                for r in generate_requests(trace, self._profile, 1)
            ]
            self._arrivals.reverse()

    def record_replicas(self, seconds: float) -> None:
        """Record each service's replica count, and charge it for this many seconds."""
        with self._caught_up():
            for name, service in self._services.items():
                outcome = self.outcomes[name]
                outcome.hours += len(service.pods) * seconds / 3600.0
                outcome.replicas.append(len(service.pods))

    def count_violations(self) -> None:
        """Store each service's SLO violations in its outcome."""
        with self._caught_up() as at:
            for name, service in self._services.items():
                self.outcomes[name].slo_violations = service.slo_violations(at)

    def targets(self, address: str) -> list[Target]:
        """Return a scrape target for each ready pod, with its own path at this address."""
        with self._caught_up():
            pods = [(name, pod.name) for name, service in self._services.items() for pod in service.ready]
        labels = ({"service": name, "pod": pod, "instance": pod, "__metrics_path__": f"/{pod}"} for name, pod in pods)
        return [Target(address, {"namespace": NAMESPACE, **own}) for own in labels]

    def metrics(self, pod: str) -> bytes:
        """Return a pod's current metrics in the Prometheus text format."""
        with self._caught_up() as at:
            server = self._replicas[pod].server
            server.advance_to(at)
            return "".join(f"{line}\n" for _, line in format_vllm_metrics(server.scrape(), 'model_name="m"')).encode()

    @contextmanager
    def _caught_up(self) -> Iterator[float]:
        """Take the lock, send all requests that are due, and yield the current time.

        Requests keep their scheduled arrival times, so a busy machine does not delay them.
        """
        with self._lock:
            at = time.monotonic() - self._started_at
            while self._arrivals and self._arrivals[-1].at <= at:
                r = self._arrivals.pop()
                for name, service in self._services.items():
                    service.send(Request(r.at, r.input_tokens, r.output_tokens, r.remaining_tokens))
                    self.outcomes[name].requests += 1
            for service in self._services.values():
                service.update_ready(at)
            yield at

    def _start(self, pod: Pod) -> str:
        name, number = pod["metadata"]["name"], len(self._replicas)
        with self._caught_up() as at:
            self._replicas[name] = Replica(name, at, at + self._warm_seconds, inf, Server(self._profile, at))
            self._services[pod["metadata"]["labels"]["app"]].pods.append(self._replicas[name])
        return f"127.1.{number // 250}.{number % 250 + 1}"

    def _stop(self, pod: Pod) -> None:
        service, replica = self._services[pod["metadata"]["labels"]["app"]], self._replicas[pod["metadata"]["name"]]
        with self._caught_up() as at:
            service.pods.remove(replica)
            service.terminated.append(replica)
            service.update_ready(at)


@contextmanager
def serve_metrics(pods: SimulatedPods) -> Iterator[str]:
    """Serve the pods' metrics over HTTP on loopback, and yield the address."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.end_headers()
            self.wfile.write(pods.metrics(self.path.lstrip("/")))

        def log_message(self, *_: object) -> None:
            """Suppress the access log."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
