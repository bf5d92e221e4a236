"""`make bench-gateway.models`: measure the memory and CPU of an idle gateway that serves 100 models.

One picker and a real Envoy serve a namespace of 100 policies with two stub servers each. The rankings are republished
every 15 s with new weights, as the controller would, and every second policy has admission control. Each model gets a
request first, so that whatever is created on first use is counted, and Prometheus' scrapes are imitated.

With `--pods 10`, each model instead has ten pods and a Service on a real control plane (`make cluster`), and a policy
file. The picker watches them.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from selectors import EVENT_READ, DefaultSelector
from socketserver import TCPServer
from urllib.parse import urlsplit

import requests
from redis import Redis

from bench.gateway.memory import CONTAINER_LIMIT_MB, megabytes
from bench.idle import cpu_seconds
from bench.report import Report
from lab.cluster.control_plane import Cluster
from lab.gateway import Gateway
from lab.ports import free_port
from lab.process import wait_until
from lab.redis import RedisServer
from trimtab.contract import Admission, Endpoint, Keys, policy_index_key, ranking_document

NAMESPACE = "models"
SERVERS_PER_MODEL = 2
INTERVAL_SECONDS = 15.0
"""The controller's default interval, and that of the PodMonitor."""
VALID_SECONDS = 900
TIMEOUT_SECONDS = 30.0
MAX_MEGABYTES = 150
MAX_CPU_PERCENT = 5
POD_PADDING = "x" * 10_000
"""Makes each pod as large as that of a real model server."""

Fleet = dict[str, list[str]]
"""The endpoints of each model. A model's policy has the same name."""


class StubServer(ThreadingHTTPServer):
    """An OpenAI-compatible server for one model, on loopback."""

    def __init__(self, model: str, address: tuple[str, int]) -> None:
        super().__init__(address, StubHandler)
        self.model = model

    def handle_error(self, *_args: object) -> None:
        """Ignore a client that has given up. The gateway asks again."""

    def server_bind(self) -> None:
        """Bind without looking up the address's name."""
        TCPServer.server_bind(self)


class StubHandler(BaseHTTPRequestHandler):
    """Lists the server's model for a GET, and names it in the response to a POST."""

    protocol_version = "HTTP/1.1"
    server: StubServer

    def do_GET(self) -> None:
        """List the model."""
        self._respond({"object": "list", "data": [{"id": self.server.model, "object": "model"}]})

    def do_POST(self) -> None:
        """Return an empty completion."""
        self.rfile.read(int(self.headers["Content-Length"]))
        self._respond({"model": self.server.model, "choices": []})

    def _respond(self, document: object) -> None:
        """Send a JSON response."""
        body = json.dumps(document).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_args: object) -> None:
        """Log nothing."""


@contextmanager
def stub_fleet(models: int, pods: int) -> Iterator[Fleet]:
    """Run the stub servers of this many models, with one thread that accepts the connections of all."""
    port = free_port()
    servers = [
        StubServer(f"model-{model}", (f"127.2.{model}.{server + 1}", port))
        for model in range(models)
        for server in range(pods or SERVERS_PER_MODEL)
    ]
    stopping = threading.Event()

    def accept() -> None:
        with DefaultSelector() as selector:
            for server in servers:
                selector.register(server, EVENT_READ, server)
            while not stopping.is_set():
                for key, _ in selector.select(timeout=0.5):
                    key.data.handle_request()

    fleet: Fleet = {}
    for server in servers:
        fleet.setdefault(server.model, []).append("http://{}:{}".format(*server.server_address))
    thread = threading.Thread(target=accept)
    thread.start()
    try:
        yield fleet
    finally:
        stopping.set()
        thread.join()
        for server in servers:
            server.server_close()


def publish_rankings(client: Redis, fleet: Fleet, seq: int) -> None:
    """Publish a ranking for every model. Its weights differ from those of the previous `seq`."""
    now = time.time()
    first_weight = 0.5 + 0.01 * (seq % 2)
    for number, (model, endpoints) in enumerate(fleet.items()):
        keys = Keys(f"{NAMESPACE}/{model}")
        other_weight = (1 - first_weight) / (len(endpoints) - 1)
        rows = [
            Endpoint(
                endpoint, f"{model}-{n}", n + 1, other_weight if n else first_weight, "serving", cache_tokens=500_000
            )
            for n, endpoint in enumerate(endpoints)
        ]
        has_admission = number % 2 == 0
        limit = 16 if has_admission else None
        admission = Admission(first_token_seconds=2, response_seconds=20, queue="requests") if has_admission else None
        document = ranking_document(
            policy=keys.policy,
            seq=seq,
            published_at=now,
            valid_for=VALID_SECONDS,
            limit=limit,
            panic=False,
            endpoints=rows,
            llm=True,
            prefix_aware=True,
            admission=admission,
        )
        client.set(keys.ranking, document, ex=VALID_SECONDS)
        if limit is not None:
            client.set(keys.limit, limit, ex=VALID_SECONDS)
        client.zadd(policy_index_key(NAMESPACE), {model: now + VALID_SECONDS})
        client.publish(keys.changed, seq)


@contextmanager
def fleet_in_kubernetes(folder: Path, fleet: Fleet) -> Iterator[list[str]]:
    """Give each model a Service, ready pods and a policy file, and yield the picker's flags for them."""
    policies = folder / "policies"
    policies.mkdir()
    root = f"/api/v1/namespaces/{NAMESPACE}"
    with Cluster.start(folder / "cluster") as cluster:
        cluster.kubelet.stop()  # it would poll all pods five times a second
        api = cluster.api()
        api.post("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        wait_until(lambda: api.get(f"{root}/serviceaccounts")["items"], 60.0, "the default ServiceAccount")
        for model, endpoints in fleet.items():
            port = urlsplit(endpoints[0]).port
            service = {"selector": {"app": model}, "ports": [{"port": port}], "clusterIP": "None"}
            api.post(f"{root}/services", {"metadata": {"name": model}, "spec": service})
            for number, endpoint in enumerate(endpoints):
                metadata = {"name": f"{model}-{number}", "labels": {"app": model}, "annotations": {"a": POD_PADDING}}
                api.post(f"{root}/pods", {"metadata": metadata, "spec": {"containers": [{"name": "a", "image": "a"}]}})
                ready = [{"type": "Ready", "status": "True"}]
                status = {"phase": "Running", "podIP": urlsplit(endpoint).hostname, "conditions": ready}
                api.merge(f"{root}/pods/{model}-{number}/status", {"status": status})
            instances = {"selector": {"service": model}, "endpoint": f"http://{{pod_ip}}:{port}"}
            spec = {"instances": instances, "signals": {"preset": "vllm"}, "routing": {}}
            header = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy"}
            policy = {**header, "metadata": {"name": model, "namespace": NAMESPACE}, "spec": spec}
            (policies / f"{model}.yaml").write_text(json.dumps(policy))
        yield [f"--policies={policies}", f"--kubeconfig={cluster.kubeconfig}"]


def count_listed_models(url: str) -> int:
    """Return the number of models that the gateway lists."""
    response = requests.get(f"{url}/v1/models", timeout=TIMEOUT_SECONDS)
    return len(response.json()["data"]) if response.ok else 0


def count_served_models(url: str, fleet: Fleet) -> int:
    """Send one request for each model, and return how many were answered by a server of that model."""
    served = 0
    for model in fleet:
        body = {"model": model, "prompt": "Hello"}
        response = requests.post(f"{url}/v1/completions", json=body, timeout=TIMEOUT_SECONDS)
        served += response.ok and response.json()["model"] == model
    return served


def measure(
    report: Report, folder: Path, redis: RedisServer, fleet: Fleet, intervals: int, *, flags: Sequence[str]
) -> None:
    """Leave a gateway idle for this many intervals, and report the resources that it used."""
    metrics_address = f"127.0.0.1:{free_port()}"
    flags = [*flags, f"--metrics-listen={metrics_address}"]
    with redis.client() as client:
        publish_rankings(client, fleet, seq=1)
        with Gateway(folder, f"--namespace={NAMESPACE}", redis.url, flags=flags) as gateway:
            wait_until(lambda: count_listed_models(gateway.url) == len(fleet), 60.0, "all models to be listed")
            count_served_models(gateway.url, fleet)
            requests.get(f"http://{metrics_address}/metrics", timeout=TIMEOUT_SECONDS).raise_for_status()
            time.sleep(INTERVAL_SECONDS)
            pids = {"picker": gateway.picker.pid, "envoy": gateway.envoy.pid}
            cpu_before = {name: cpu_seconds(pid) for name, pid in pids.items()}
            commands_before = client.info("stats")["total_commands_processed"]
            started = time.monotonic()
            for number in range(1, intervals + 1):
                publish_rankings(client, fleet, seq=1 + number)
                requests.get(f"http://{metrics_address}/metrics", timeout=TIMEOUT_SECONDS).raise_for_status()
                time.sleep(max(0.0, started + number * INTERVAL_SECONDS - time.monotonic()))
            elapsed = time.monotonic() - started
            for name, pid in pids.items():
                cpu_percent = 100 * (cpu_seconds(pid) - cpu_before[name]) / elapsed
                memory = {"memory_mb": megabytes(pid, "VmRSS"), "peak_mb": megabytes(pid, "VmHWM")}
                report.row(process=name, **memory, cpu_percent=cpu_percent)
            stats = client.info()
            commands = stats["total_commands_processed"] - commands_before
            report.row(process="redis", commands_per_second=commands / elapsed, clients=stats["connected_clients"])
            served = count_served_models(gateway.url, fleet)
    report.check("models served by their own servers afterwards", served, f"{len(fleet)}", served == len(fleet))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", type=int, default=100, help="default: 100")
    parser.add_argument("--intervals", type=int, default=4, help="how many 15 s intervals to measure; default: 4")
    parser.add_argument("--pods", type=int, default=0, help="pods of each model in Kubernetes; default: no Kubernetes")
    arguments = parser.parse_args(argv)
    report = Report("gateway.models")
    with (
        tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name,
        RedisServer.start(Path(name) / "redis") as redis,
        stub_fleet(arguments.models, arguments.pods) as fleet,
        fleet_in_kubernetes(Path(name), fleet) if arguments.pods else nullcontext([]) as flags,
    ):
        measure(report, Path(name), redis, fleet, arguments.intervals, flags=flags)
    if arguments.pods:
        picker = report.rows[0]
        for column, limit in (("peak_mb", CONTAINER_LIMIT_MB), ("cpu_percent", MAX_CPU_PERCENT)):
            report.check(f"{column} of the picker", picker[column], f"<= {limit:.0f}", picker[column] <= limit)
        return report.finish()
    for column, limit in (("memory_mb", MAX_MEGABYTES), ("cpu_percent", MAX_CPU_PERCENT)):
        total = sum(float(row.get(column) or 0) for row in report.rows)
        report.check(f"{column} of the picker and Envoy together", total, f"<= {limit}", total <= limit)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
