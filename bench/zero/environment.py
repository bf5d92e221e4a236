"""Start the controller for an experiment on a real control plane."""

from __future__ import annotations

import sys
from pathlib import Path

from lab.cluster.control_plane import Cluster
from lab.ports import free_port
from lab.process import Process, http_ready


def start_controller(policies: Path, prometheus: str, redis: str, cluster: Cluster, log: Path) -> Process:
    """Start the controller against a cluster, and wait until it is healthy."""
    listen = f"127.0.0.1:{free_port()}"
    flags = [f"--policies={policies}", f"--prometheus-url={prometheus}", f"--redis-url={redis}", f"--listen={listen}"]
    flags += ["--kubernetes=kubeconfig", f"--kubeconfig={cluster.kubeconfig}", "--log-format=json"]
    command = [sys.executable, "-m", "controller", "run", *flags]
    return Process.start("the controller", command, log=log, ready=http_ready(f"http://{listen}/healthz"))
