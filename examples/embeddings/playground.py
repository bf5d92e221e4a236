"""Start what the tutorial needs on loopback: the replicas, Prometheus, Redis, an emulated cluster and Trimtab."""

import os
import shutil
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import requests

from examples.embeddings.play import install_commands
from examples.embeddings.replicas import CONTROLS, HERE, NAMESPACE, SERVICE, Replicas, deployment
from lab.cluster.emulator.emulator import Emulator
from lab.gateway import CONFIG
from lab.ports import free_port
from lab.process import Process, http_ready, tcp_ready, wait_until
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer

PROGRAMS = Path(sys.executable).parent
START_SECONDS = 900.0
"""The first start downloads the model."""
POD_CPU_CORES = 0.1
POD_MEMORY_BYTES = 2e8
"""The HPA sees an idle CPU, as it would for a model on a GPU, so it adds no replica by itself."""


@contextmanager
def playground(folder):
    """Run everything with its files in `folder`, and yield the environment variables for the reader's shell."""
    with ExitStack() as stack:
        prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus"))
        redis = stack.enter_context(RedisServer.start(folder / "redis", persistent=True))
        replicas = Replicas(folder, prometheus)
        install_commands(folder / CONTROLS)
        cluster = stack.enter_context(Emulator.start(folder / "cluster", hooks=replicas.hooks()))
        cluster.metrics.set(NAMESPACE, "*", POD_CPU_CORES, POD_MEMORY_BYTES)
        cluster.api().post("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        cluster.api().post(f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments", deployment())
        (folder / "policies").mkdir()
        shutil.copy(HERE / "policy.yaml", folder / "policies" / f"{SERVICE}.yaml")

        # Do not inherit settings that are meant for the reader's own installation.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TRIMTAB_")}
        environment |= {
            "PATH": os.pathsep.join([str(PROGRAMS), str(folder / CONTROLS), os.environ["PATH"]]),
            "TRIMTAB_POLICIES": str(folder / "policies"),
            "TRIMTAB_PROMETHEUS_URL": prometheus.url,
            "TRIMTAB_REDIS_URL": redis.url,
            "TRIMTAB_KUBERNETES": "kubeconfig",
            "TRIMTAB_KUBECONFIG": str(cluster.kubeconfig),
            "TRIMTAB_JOURNAL": str(folder / "journal"),
        }
        controller = _start_controller(stack, folder, environment)

        def are_both_ranked():
            replicas.check_running()
            with redis.client() as client:
                return client.zcount(f"trimtab:{{{NAMESPACE}/{SERVICE}}}:weights", "(0", 1) == 2

        wait_until(are_both_ranked, START_SECONDS, "a ranking of both replicas")
        gateway = _start_gateway(stack, folder, environment)
        yield environment | {"CONTROLLER": controller, "GATEWAY": gateway}


def _start_controller(stack, folder, environment):
    """Start `trimtab run`, and return its URL."""
    address = f"127.0.0.1:{free_port()}"
    command = [PROGRAMS / "trimtab", "run", f"--listen={address}", "--log-format=json"]
    ready = http_ready(f"http://{address}/healthz")
    log = folder / "controller.log"
    stack.enter_context(Process.start("the controller", command, log=log, env=environment, ready=ready))
    return f"http://{address}"


def _start_gateway(stack, folder, environment):
    """Start `trimtab gateway` and Envoy with the bundled configuration on free ports, and return the clients' URL."""
    port, picker_port, admin_port = free_port(), free_port(), free_port()
    config = CONFIG.read_text().replace("address: 0.0.0.0", "address: 127.0.0.1")
    for bundled, free in ((10000, port), (9002, picker_port), (9901, admin_port)):
        config = config.replace(f"port_value: {bundled}", f"port_value: {free}")
    (folder / "envoy.yaml").write_text(config)

    picker = [PROGRAMS / "trimtab", "gateway", f"{NAMESPACE}/{SERVICE}", "--jobs", "--server-header"]
    picker += ["--jobs-operators=local", "--kubernetes=off", f"--listen=127.0.0.1:{picker_port}"]
    picker += [f"--envoy-config={folder}/envoy.yaml", f"--envoy-dir={folder}/envoy"]
    ready = tcp_ready("127.0.0.1", picker_port)
    stack.enter_context(Process.start("the picker", picker, log=folder / "picker.log", env=environment, ready=ready))

    envoy = [PROGRAMS / "envoy", "-c", folder / "envoy/envoy.yaml", "--disable-hot-restart", "--concurrency", "1"]
    ready = http_ready(f"http://127.0.0.1:{admin_port}/ready")
    stack.callback(Process.start("Envoy", envoy, log=folder / "envoy.log", ready=ready).kill)
    url = f"http://127.0.0.1:{port}"
    wait_until(lambda: requests.get(f"{url}/v1/batches", timeout=30).ok, 60, "a gateway that accepts jobs")
    return url
