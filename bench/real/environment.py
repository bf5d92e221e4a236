"""Real model servers with Prometheus, Redis and the controller."""

from __future__ import annotations

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import yaml

from bench.real.servers import PORT, ROOT, SERVERS, start
from lab.fleet import free_network
from lab.ports import free_port
from lab.process import Process, http_ready
from lab.prometheus import PrometheusServer, Target
from lab.redis import RedisServer
from trimtab_common.policy.schema import LoadPolicy

SERVER_COUNT = 2
START_SECONDS = 900.0


class Environment:
    """Two running instances of one of `SERVERS`, and the controller with the shipped vLLM policy."""

    def __init__(self, name: str, programs: Path, stack: ExitStack) -> None:
        self.folder = folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        self.server = SERVERS[name]
        network = free_network(PORT, addresses=SERVER_COUNT, fleets=1)
        self.hosts = [f"{network}.0.{number + 1}" for number in range(SERVER_COUNT)]
        self.servers = [stack.enter_context(start(name, programs, host, folder / host)) for host in self.hosts]
        for host, process in zip(self.hosts, self.servers, strict=True):
            process.wait_ready(http_ready(f"http://{host}:{PORT}/health"), START_SECONDS)
        policy = yaml.safe_load((ROOT / "policies/vllm.yaml").read_text())
        policy["spec"]["mode"] = "enforce"
        del policy["spec"]["scaling"]  # needs Kubernetes
        self.policy = LoadPolicy.model_validate(policy)
        labels = policy["spec"]["instances"]["selector"]
        targets = [Target(f"{host}:{PORT}", {"pod": f"instance-{n}", **labels}) for n, host in enumerate(self.hosts)]
        prometheus = PrometheusServer.start(folder / "prometheus", targets=targets, scrape_interval="15s")
        stack.enter_context(prometheus)
        self.redis = stack.enter_context(RedisServer.start(folder / "redis"))
        (folder / "policies").mkdir()
        (folder / "policies/policy.yaml").write_text(yaml.safe_dump(policy))
        listen = f"127.0.0.1:{free_port()}"
        command = [sys.executable, "-m", "controller", "run", f"--policies={folder / 'policies'}", f"--listen={listen}"]
        command += [f"--prometheus-url={prometheus.url}", f"--redis-url={self.redis.url}", "--kubernetes=off"]
        ready = http_ready(f"http://{listen}/healthz")
        stack.enter_context(Process.start("the controller", command, log=folder / "controller.log", ready=ready))
