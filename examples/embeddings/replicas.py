"""Run each pod of the emulated Deployment as a local process of the real model service."""

import os
from contextlib import ExitStack
from pathlib import Path

from lab.cluster.kubelet import Hooks
from lab.ports import free_port
from lab.process import Process, http_ready
from lab.prometheus import Target
from lab.throttle import throttle_process

HERE = Path(__file__).parent
NAMESPACE = "example"
SERVICE = "embeddings"
SLOWDOWN = 4
"""The second replica gets this many times less CPU time, as if it had a noisy neighbour."""
RUN_SECONDS = 0.005


def deployment():
    """Return the Deployment of the model service, with two replicas."""
    labels = {"app": SERVICE}
    container = {"name": "model", "image": SERVICE, "resources": {"requests": {"cpu": "1"}}}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": SERVICE, "namespace": NAMESPACE},
        "spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": template},
    }


class Replicas:
    """The processes behind the pods. Prometheus scrapes each once it is ready."""

    def __init__(self, folder, prometheus):
        self._folder = folder
        self._prometheus = prometheus
        self._processes = {}
        self._addresses = {}
        self._cleanups = {}
        self._targets = {}

    def hooks(self):
        """Return the callbacks through which the emulator's kubelet runs the processes."""
        return Hooks(on_start=self._start, on_stop=self._stop, is_ready=self._probe)

    def check_running(self):
        """Raise `LabError`, with its last lines, if a replica has exited."""
        for process in list(self._processes.values()):
            process.wait_ready(process.running, 1)

    def _start(self, pod):
        name = pod["metadata"]["name"]
        host = f"127.0.1.{len(self._addresses) + 1}"
        port = free_port(host)
        command = [HERE / ".venv/bin/uvicorn", "service:app", f"--host={host}", f"--port={port}", "--no-access-log"]
        environment = {**os.environ, "OPENBLAS_NUM_THREADS": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
        process = Process.start(name, command, log=self._folder / f"{name}.log", env=environment, folder=HERE)
        self._addresses[name] = f"{host}:{port}"
        self._cleanups[name] = ExitStack()
        self._processes[name] = self._cleanups[name].enter_context(process)
        return host

    def _probe(self, pod):
        name = pod["metadata"]["name"]
        address = self._addresses[name]
        if name not in self._targets and http_ready(f"http://{address}/metrics")():
            if list(self._addresses).index(name) == 1:
                self._cleanups[name].enter_context(throttle_process(self._processes[name], SLOWDOWN, RUN_SECONDS))
            self._targets[name] = Target(address, {"namespace": NAMESPACE, "service": SERVICE, "pod": name})
            self._prometheus.set_targets(list(self._targets.values()))
        return name in self._targets

    def _stop(self, pod):
        name = pod["metadata"]["name"]
        del self._processes[name]
        self._targets.pop(name, None)
        self._prometheus.set_targets(list(self._targets.values()))
        self._cleanups.pop(name).close()
