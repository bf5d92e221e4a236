"""Install and start the routers under test. All of them listen on 127.0.0.1 only.

Each router starts with its defaults, except that its timers are divided by the speedup of the simulated clock.
"""

import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from lab.gateway import ROOT, Gateway, environment_for, start_plain_envoy, write_servers
from lab.mocks.llm.profile import PROFILE
from lab.ports import free_port
from lab.process import Process, http_ready, wait_until
from lab.prometheus import PrometheusServer, Target
from lab.real_servers.locations import ENVIRONMENTS
from lab.redis import RedisServer
from lab.revisions import extract_previous_release
from lab.serve import Serve
from trimtab.contract import Keys, parse_ranking

TRIMTAB = "trimtab"
PREVIOUS = "previous"
"""The previous release of Trimtab."""
SERVE = "serve"
"""`trimtab serve`, which has no controller."""
DYNAMO = "dynamo"
ENVOY = "envoy"
VLLM_ROUTER = "vllm-router"
SMG = "smg"
PEER_VERSIONS = {VLLM_ROUTER: "0.1.17", SMG: "1.13.0"}
INSTALL_TIMEOUT_SECONDS = 600.0
RANKING_TIMEOUT_SECONDS = 180.0


class Instance(NamedTuple):
    """One running instance of a router, and the processes that handle its requests."""

    url: str
    processes: tuple[Process, ...]


@dataclass(frozen=True)
class Site:
    """Where a router runs: its servers, a folder for its files, and the stack that stops its processes."""

    servers: Sequence[str]
    folder: Path
    stack: ExitStack
    speedup: float = 1.0
    interval_seconds: float = 15.0
    """The simulated time between two scrapes, and between two ticks of the controller."""

    def duration(self, simulated_seconds: float) -> str:
        """Convert simulated time to a real duration, as Prometheus and policies write it."""
        return f"{1000 * simulated_seconds / self.speedup:.0f}ms"

    def whole_seconds(self, simulated_seconds: float) -> int:
        """Convert simulated time to whole real seconds, as the peers' flags need it."""
        return max(round(simulated_seconds / self.speedup), 1)


def install_peer(name: str) -> Path:
    """Return the path of a peer's program, installing it from PyPI if necessary.

    Raises:
        CalledProcessError: it cannot be installed here.
    """
    folder = ENVIRONMENTS / f"{name}-{PEER_VERSIONS[name]}"
    program = folder / "bin" / name
    if not program.exists():
        print(f"installing {name} into {folder}", flush=True)
        subprocess.run([sys.executable, "-m", "venv", folder], check=True, timeout=INSTALL_TIMEOUT_SECONDS)
        pip = [folder / "bin/python", "-m", "pip", "--quiet", "--disable-pip-version-check"]
        command = [*pip, "install", "--only-binary=:all:", f"{name}=={PEER_VERSIONS[name]}"]
        subprocess.run(command, check=True, timeout=INSTALL_TIMEOUT_SECONDS)
    return program


def start_previous_release(site: Site, count: int, **options: Any) -> list[Instance]:
    """Start the previous release as `start_trimtab` starts this one."""
    beside = replace(site, folder=site.folder / PREVIOUS)
    return start_trimtab(beside, count, source=extract_previous_release(), **options)


def start_trimtab(site: Site, count: int, *, flags: Sequence[str] = (), source: Path = ROOT) -> list[Instance]:
    """Start Prometheus, Redis, the controller with the shipped vLLM policy, and the gateways.

    Args:
        flags: further flags for `trimtab gateway`.
    """
    policy = _scaled_policy(site)
    key = "{namespace}/{name}".format(**policy["metadata"])
    labels = policy["spec"]["instances"]["selector"]
    targets = [
        Target(url.removeprefix("http://"), {"pod": f"server-{number}", **labels})
        for number, url in enumerate(site.servers)
    ]
    prometheus = PrometheusServer.start(
        site.folder / "prometheus", targets=targets, scrape_interval=site.duration(site.interval_seconds)
    )
    site.stack.enter_context(prometheus)
    redis = site.stack.enter_context(RedisServer.start(site.folder / "redis"))
    policies = site.folder / "policies"
    policies.mkdir()
    (policies / "llm.yaml").write_text(yaml.safe_dump(policy))
    listen = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-m", "controller", "run", f"--policies={policies}", f"--listen={listen}"]
    command += [f"--prometheus-url={prometheus.url}", f"--redis-url={redis.url}", "--kubernetes=off"]
    ready = http_ready(f"http://{listen}/healthz")
    log = site.folder / "controller.log"
    site.stack.enter_context(
        Process.start("the controller", command, log=log, env=environment_for(source), ready=ready)
    )

    with redis.client() as client:

        def all_servers_ranked() -> bool:
            document = client.get(Keys(key).ranking)
            endpoints = parse_ranking(document).endpoints if document else ()
            return sum(endpoint.weight > 0 for endpoint in endpoints) == len(site.servers)

        wait_until(all_servers_ranked, RANKING_TIMEOUT_SECONDS, "a ranking of all servers")
    gateways = [
        site.stack.enter_context(Gateway(site.folder / f"gateway-{number}", key, redis.url, flags=flags, source=source))
        for number in range(count)
    ]
    return [Instance(gateway.url, (gateway.envoy, gateway.picker)) for gateway in gateways]


def start_serve(site: Site, count: int) -> list[Instance]:
    """Start `trimtab serve` without admission control. Several instances share a Redis."""
    flags = ["--no-admission"]
    if count > 1:
        flags.append(f"--redis-url={site.stack.enter_context(RedisServer.start(site.folder / 'redis')).url}")
    gateways = [Serve(site.folder / f"serve-{number}.log", *site.servers, *flags) for number in range(count)]
    return [Instance(site.stack.enter_context(gateway).url, (gateway.process,)) for gateway in gateways]


def _scaled_policy(site: Site) -> dict[str, Any]:
    """Return the shipped vLLM policy with the benchmark's SLO, and with its durations in real time."""
    policy = yaml.safe_load((ROOT / "policies/vllm.yaml").read_text())
    spec = policy["spec"]
    spec["mode"] = "enforce"
    del spec["scaling"]  # needs Kubernetes
    spec["instances"]["endpoint"] = "http://{instance}"
    spec["slo"] = {"ttft": site.duration(PROFILE.ttft_slo_seconds), "itl": site.duration(PROFILE.itl_slo_seconds)}
    spec["interval"] = site.duration(site.interval_seconds)
    spec["signals"]["window"] = site.duration(120)
    spec["routing"]["ejectAfter"] = site.duration(60)
    return policy


def start_envoys(site: Site, count: int) -> list[Instance]:
    """Start Envoys with least-request load balancing."""
    servers = site.folder / "servers.json"
    write_servers(servers, site.servers)
    instances = []
    for number in range(count):
        port = free_port()
        envoy = site.stack.enter_context(start_plain_envoy(site.folder / f"envoy-{number}", port=port, servers=servers))
        instances.append(Instance(f"http://127.0.0.1:{port}", (envoy,)))
    return instances


def start_vllm_routers(site: Site, count: int, *, flags: Sequence[str] = ()) -> list[Instance]:
    """Start instances of vllm-router, with any further flags."""
    command = [install_peer(VLLM_ROUTER), "--log-level=warning", f"--eviction-interval-secs={site.whole_seconds(120)}"]
    return [_start_peer(site, f"{VLLM_ROUTER}-{number}", [*command, *flags]) for number in range(count)]


def start_smgs(site: Site, count: int, *, mesh: bool = False, flags: Sequence[str] = ()) -> list[Instance]:
    """Start instances of smg, SGLang's router. With `mesh` they share their state, which is off by default."""
    command = [install_peer(SMG), "launch", "--log-level=warn", "--disable-tokenizer-autoload"]
    command.append(f"--load-monitor-interval={site.whole_seconds(10)}")
    command.append(f"--eviction-interval-secs={site.whole_seconds(60)}")
    # A simulated response has no events between its first and last token, which smg would take for a stuck server.
    command.append("--worker-wedge-secs=600")
    command.append("--sse-keepalive-secs=0")  # the client would take a keep-alive comment for the first token
    command.append(f"--worker-warmup-secs={site.whole_seconds(60)}")
    instances = []
    mesh_addresses: list[str] = []
    for number in range(count):
        mesh_flags = []
        if mesh:
            port = free_port()
            mesh_flags = ["--enable-mesh", "--mesh-host=127.0.0.1", f"--mesh-port={port}"]
            mesh_flags += ["--mesh-peer-urls", *mesh_addresses]
            mesh_addresses.append(f"127.0.0.1:{port}")
        instances.append(_start_peer(site, f"{SMG}-{number}", [*command, *mesh_flags, *flags]))
    return instances


def _start_peer(site: Site, name: str, command: Sequence[object]) -> Instance:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    flags = ["--host=127.0.0.1", f"--port={port}", "--prometheus-host=127.0.0.1", f"--prometheus-port={free_port()}"]
    flags += ["--worker-startup-check-interval=1", "--worker-urls", *site.servers]
    ready = http_ready(f"{url}/readiness")
    process = Process.start(name, [*map(str, command), *flags], log=site.folder / f"{name}.log", ready=ready)
    site.stack.callback(process.kill)
    return Instance(url, (process,))
