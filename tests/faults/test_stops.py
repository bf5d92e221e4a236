"""Each long-running program ends after one SIGTERM while one of its dependencies is down or hung.

Several rows wait a minute for Redis, so all run side by side. The exact times are tested in `tests/virtual_time/`.
"""

import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from integration.gateway.model_fleet import NAMESPACE, Fleet
from integration.jobs.test_gateway_jobs import ACCEPTS_JOBS, SECRET, start_gateway
from support.daemon import Daemon
from support.eventually import eventually
from support.job_server import JobClient, JobServer, jsonl
from support.teams import write

from lab.cluster.emulator.emulator import Emulator, write_kubeconfig
from lab.mocks.mock_server import MockServer, Reply
from lab.mocks.proxy import FaultProxy, Hang, Refuse
from lab.process import Process
from lab.serve import Serve
from trimtab import RequestQueue
from trimtab.queue.worker import STOP_GRACE_SECONDS
from trimtab_gateway.jobs.storage.bodies import MAX_UNMEASURED_BYTES

pytestmark = pytest.mark.realtime

DEPENDENCIES = {
    "serve": ["Redis", "model server", "webhook receiver"],
    "serve after a reload": ["Redis"],
    "gateway": ["Redis", "Kubernetes", "model server", "webhook receiver"],
    "run": ["Redis", "Kubernetes", "Prometheus"],
    "threaded worker": ["Redis"],
    "asyncio worker": ["Redis"],
}
ROWS = [
    (program, each, fault) for program in DEPENDENCIES for each in DEPENDENCIES[program] for fault in ("down", "hung")
]
EXIT_SECONDS = 30
"""With the minute for Redis, this is systemd's default limit."""
CONCURRENT_STARTS = 3
MAX_LOG_LINES = 60
WORKER = Path(__file__).parents[1] / "support/queue_worker.py"
NO_SERIES = b'{"status": "success", "data": {"resultType": "vector", "result": []}}'


class Site(Fleet):
    """One program with its own dependencies. Each `start_` method returns the process, once it is at work."""

    def __init__(self, folder, dependency):
        super().__init__(folder)
        self.dependency = dependency
        self.model = self.enter_context(JobServer())
        self.open_ids = []
        self._proxy = None
        self._use_dependency = lambda: None

    def start_serve(self, *, reloads=False):
        flags = [self._route("model server", self.model.url), "--jobs", "--slots=4", *self._job_flags()]
        flags += [f"--redis-url={self.redis_server.url}", "--jobs-allow-volatile-redis"]
        gateway = self.enter_context(Serve(self.folder / "serve.log", *flags))
        self._submit_jobs(JobClient(gateway.url))
        if reloads:  # the successor outlasts the process that has the jobs
            gateway = self.enter_context(Serve(self.folder / "successor.log", *flags, "--replace", port=gateway.port))
        return gateway.process

    def start_gateway(self):
        self.publish("app", [self._route("model server", self.model.url)], settings=replace(ACCEPTS_JOBS, slots=4))
        if self.dependency == "Kubernetes":
            return start_gateway(self, *self._cluster_flags()).picker
        client = start_gateway(self, *self._job_flags())
        self._submit_jobs(client)
        return client.picker

    def start_run(self):
        prometheus = self.enter_context(MockServer(lambda _: Reply(NO_SERIES)))
        flags = [
            f"--prometheus-url={self._route('Prometheus', prometheus.url)}",
            f"--redis-url={self.redis_server.url}",
        ]
        flags += ["--leader-election", "--lease-namespace=default"]
        daemon = self.enter_context(Daemon(self.folder, *flags, *self._cluster_flags()))
        eventually(lambda: daemon.ticks() and daemon.metrics()["trimtab_leader"])
        return daemon.process

    def start_worker(self, form):
        command = [sys.executable, str(WORKER), form, self.redis_server.url, "models/app", "10", "0"]
        process = self.enter_context(Process.start("worker", command, log=self.folder / "worker.log"))
        with RequestQueue("models/app", self.redis_server.url) as queue:
            self.open_ids = queue.enqueue_many([b"for 5"] * 2)
            eventually(lambda: queue.inspect().in_flight == 2)
        return process

    def break_dependency(self, fault):
        """Apply the fault. If a proxy hangs, return once the program waits for it."""
        if self.dependency == "Redis":
            process = self.redis_server.process
            self.callback(process.kill)
            (process.kill if fault == "down" else process.pause)()
            return
        self._proxy.behave(Refuse() if fault == "down" else Hang())
        self._use_dependency()
        eventually(lambda: fault == "down" or self._proxy.held)

    def read_logs(self):
        paths = [*self.folder.glob("*.log"), *self.folder.glob("*.err")]
        return "".join(path.read_text() for path in paths if path.name != "envoy.log")

    def _route(self, dependency, url):
        """Return the URL that the program gets for a dependency."""
        if dependency != self.dependency:
            return url
        self._proxy = self.enter_context(FaultProxy("127.0.0.1", urlsplit(url).port))
        return f"http://{self._proxy.address}"

    def _job_flags(self):
        self._receiver_url = self._route("webhook receiver", self.model.url)
        (self.folder / "secret").write_text(SECRET)
        flags = [f"--jobs-webhook-urls={self._receiver_url}", f"--jobs-webhook-secret-file={self.folder / 'secret'}"]
        if self.dependency == "model server":
            flags.append("--timeout=5s")  # otherwise a job at a hung server has its hour
        return flags

    def _cluster_flags(self):
        spec = {
            "interval": "2s",
            "instances": {"selector": {"service": "chat"}, "endpoint": "http://{pod_ip}:8000"},
            "signals": {"preset": "vllm"},
            "routing": {},
            "concurrency": {"queue": "chat"},
            "scaling": {"scaleTargetRef": {"name": "chat"}},
        }
        metadata = {"name": "chat", "namespace": NAMESPACE}
        policies = self.folder / "policies"
        write(policies, chat={"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec})
        plane = self.enter_context(Emulator.start(self.folder))
        kubeconfig = write_kubeconfig(self.folder / "kubeconfig", self._route("Kubernetes", plane.server))
        return [f"--policies={policies}", "--kubernetes=kubeconfig", f"--kubeconfig={kubeconfig}"]

    def _submit_jobs(self, client):
        """Have a small job, a large one and a batch open when Redis fails. After any other fault, submit one job."""
        submit = partial(client.submit, headers={"X-Trimtab-Webhook": self._receiver_url})
        if self.dependency != "Redis":
            assert client.result(client.submit()).ok
            self._use_dependency = lambda: client.call("GET", submit(), {"Prefer": "wait=2"})
            return
        for size in (1, 2 * MAX_UNMEASURED_BYTES):
            self.open_ids.append(submit("/hold", data=b"x" * size).rpartition("/")[2])
        file = client.call("POST", "/v1/files", files={"file": jsonl([{"input": "hold"}])}).json()["id"]
        batch = client.call("POST", "/v1/batches", json={"input_file_id": file, "endpoint": "/v1/embeddings"})
        self.open_ids.append(batch.json()["id"])
        eventually(lambda: len(self.model.requests) == 3, describe=self.read_logs)


STARTS = {
    "serve": Site.start_serve,
    "serve after a reload": partial(Site.start_serve, reloads=True),
    "gateway": Site.start_gateway,
    "run": Site.start_run,
    "threaded worker": partial(Site.start_worker, form="threads"),
    "asyncio worker": partial(Site.start_worker, form="asyncio"),
}


def check_stop(row, folder, starts):
    program, dependency, fault = row
    with ExitStack() as stack:
        try:
            site = stack.enter_context(Site(folder, dependency))
            process = STARTS[program](site)
        finally:
            starts.release()
        lines_before = site.read_logs().count("\n")
        site.break_dependency(fault)
        process.signal(signal.SIGTERM)
        site.model.gate.set()
        status = process.wait(EXIT_SECONDS + (STOP_GRACE_SECONDS if site.open_ids else 0))
        log = site.read_logs()
    assert status == 0, log
    assert "Traceback" not in log, log
    assert log.count("\n") - lines_before <= MAX_LOG_LINES, log
    unstored = "".join(line for line in log.splitlines() if "results not stored" in line)
    assert all(each in unstored for each in site.open_ids), log


@pytest.fixture(scope="module")
def checks(request, tmp_path_factory):
    """A future for each selected row. Those that wait for Redis start first."""
    rows = [item.callspec.params["row"] for item in request.session.items if item.path == request.path]
    starts = threading.Semaphore(CONCURRENT_STARTS)
    with ThreadPoolExecutor(len(rows)) as pool:
        futures = {}
        for row in sorted(rows, key=lambda row: (row[1] != "Redis", ROWS.index(row))):
            starts.acquire()
            futures[row] = pool.submit(check_stop, row, tmp_path_factory.mktemp("stop"), starts)
        yield futures


@pytest.mark.parametrize("row", ROWS, ids="-".join)
def test_a_stop_ends_without_a_dependency_and_names_the_results_that_were_not_stored(checks, row):
    checks[row].result()
