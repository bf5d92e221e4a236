"""Simulated servers as the pods of a real control plane: they follow the clock, and a real Prometheus scrapes them."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from math import inf

from bench.scaling.server import Kind, Request, Server, exposed
from bench.scaling.service import Outcome, Replica, Service, requests
from bench.scaling.traces import Trace
from lab.cluster.kubelet import Hooks, Pod
from lab.prometheus import Target

NAMESPACE = "models"


class Pods:
    """Of several services, each of which gets the same requests. The kubelet, Prometheus and the bench call from threads of their own."""

    def __init__(self, kind: Kind, services: Iterable[str], warm_seconds: float) -> None:
        self._kind, self._warm_seconds = kind, warm_seconds
        self._services = {name: Service(kind, inf, seed=1) for name in services}
        self._replicas: dict[str, Replica] = {}
        self._lock, self._zero = threading.Lock(), time.monotonic()
        self._coming: list[Request] = []
        """The next one last."""
        self.outcomes = {name: Outcome() for name in self._services}

    def hooks(self) -> Hooks:
        """For the kubelet."""
        return Hooks(self._start, self._stop, ready_after_seconds=self._warm_seconds)

    def begin(self, trace: Trace) -> None:
        """Requests come from now on."""
        with self._now() as at:
            self._coming = [Request(at + r.at, r.prompt, r.answer, r.left) for r in requests(trace, self._kind, 1)]
            self._coming.reverse()

    def count(self, seconds: float) -> None:
        """The replicas that there are have run for so long."""
        with self._now():
            for name, service in self._services.items():
                outcome = self.outcomes[name]
                outcome.hours += len(service.pods) * seconds / 3600.0
                outcome.replicas.append(len(service.pods))

    def end(self) -> None:
        """Count the requests that missed the SLO."""
        with self._now() as at:
            for name, service in self._services.items():
                self.outcomes[name].missed = service.missed(at)

    def targets(self, address: str) -> list[Target]:
        """Those that serve, each with a path of its own at that address."""
        with self._now():
            pods = [(name, pod.name) for name, service in self._services.items() for pod in service.ready]
        labels = ({"service": name, "pod": pod, "instance": pod, "__metrics_path__": f"/{pod}"} for name, pod in pods)
        return [Target(address, {"namespace": NAMESPACE, **own}) for own in labels]

    def metrics(self, pod: str) -> bytes:
        """What one shows now."""
        with self._now() as at:
            server = self._replicas[pod].server
            server.to(at)
            return "".join(f"{line}\n" for _, line in exposed(server.scrape(), 'model_name="m"')).encode()

    @contextmanager
    def _now(self) -> Iterator[float]:
        """The instant, with all requests sent that came before it: a busy machine delays none of them."""
        with self._lock:
            at = time.monotonic() - self._zero
            while self._coming and self._coming[-1].at <= at:
                r = self._coming.pop()
                for name, service in self._services.items():
                    service.send(Request(r.at, r.prompt, r.answer, r.left))
                    self.outcomes[name].requests += 1
            for service in self._services.values():
                service.serve(at)
            yield at

    def _start(self, pod: Pod) -> str:
        name, number = pod["metadata"]["name"], len(self._replicas)
        with self._now() as at:
            self._replicas[name] = Replica(name, at, at + self._warm_seconds, inf, Server(self._kind, at))
            self._services[pod["metadata"]["labels"]["app"]].pods.append(self._replicas[name])
        return f"127.1.{number // 250}.{number % 250 + 1}"

    def _stop(self, pod: Pod) -> None:
        service, replica = self._services[pod["metadata"]["labels"]["app"]], self._replicas[pod["metadata"]["name"]]
        with self._now() as at:
            service.pods.remove(replica)
            service.gone.append(replica)
            service.serve(at)


@contextmanager
def scraped(pods: Pods) -> Iterator[str]:
    """The address at which they show their metrics."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.end_headers()
            self.wfile.write(pods.metrics(self.path.lstrip("/")))

        def log_message(self, *_: object) -> None:
            """Quiet."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
