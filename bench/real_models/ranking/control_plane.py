"""Run Prometheus, Redis and `trimtab run` for some fleets, and read what they know."""

import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

import requests
import yaml
from redis import Redis

from bench.real_models.ranking.scenes import SERVICE_SECONDS
from lab.ports import free_port
from lab.process import READY_WITHIN_SECONDS, LabError, Process
from lab.prometheus import PrometheusServer, Target
from lab.real_servers.locations import ROOT
from lab.redis import RedisServer
from trimtab.contract import Keys, Ranking, parse_ranking

NAMESPACE = "bench"
SPEEDUP = 7.5
"""How many times shorter the timers are than their defaults. More leaves fewer requests in a rate window."""
INTERVAL = f"{15 / SPEEDUP:g}s"
WINDOW = f"{60 / SPEEDUP:g}s"
ROUTING_DELAY = f"{30 / SPEEDUP:g}s"
TIMERS = (
    f"timers {SPEEDUP:g} times shorter than the defaults: scrapes and evaluations every {INTERVAL}, "
    f"window {WINDOW}, ejectAfter and slowStart {ROUTING_DELAY}"
)
SLO_SECONDS = 10 * SERVICE_SECONDS
"""Near the 95th percentile of equal weights at 80 % load."""
TIMEOUT_SECONDS = 10.0
MEAN_LATENCY_QUERY = (
    f'rate(http_request_duration_seconds_sum{{handler="/embed"}}[{WINDOW}])'
    f' / rate(http_request_duration_seconds_count{{handler="/embed"}}[{WINDOW}])'
)


@dataclass(frozen=True)
class ControlPlane:
    prometheus_url: str
    redis_url: str
    redis: Redis

    def read_ranking(self, fleet: str) -> Ranking | None:
        document = cast("bytes | None", self.redis.get(Keys(f"{NAMESPACE}/{fleet}").ranking))
        return parse_ranking(document) if document else None

    def query(self, promql: str) -> dict[str, float]:
        """Return a query's values by the servers' addresses."""
        url = f"{self.prometheus_url}/api/v1/query"
        response = requests.get(url, params={"query": promql}, timeout=TIMEOUT_SECONDS)
        response.raise_for_status()
        return {row["metric"]["instance"]: float(row["value"][1]) for row in response.json()["data"]["result"]}

    def read_mean_latencies(self) -> dict[str, float]:
        """Return the mean latency by URL, for the servers that completed a request in the window."""
        means = self.query(MEAN_LATENCY_QUERY)
        return {f"http://{address}": seconds for address, seconds in means.items() if math.isfinite(seconds)}


def build_policy(fleet: str) -> dict[str, Any]:
    """Return a policy for FastAPI outside Kubernetes, which states neither the servers' slots nor their speeds."""
    return {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": fleet, "namespace": NAMESPACE},
        "spec": {
            "mode": "enforce",
            "interval": INTERVAL,
            "instances": {"selector": {"job": fleet}, "key": "instance", "endpoint": "http://{instance}"},
            "signals": {"preset": "fastapi", "window": WINDOW, "cpu": None, "memory": None},
            "slo": {"latency": f"{SLO_SECONDS:g}s"},
            "routing": {"ejectAfter": ROUTING_DELAY, "slowStart": ROUTING_DELAY},
        },
    }


def start_control_plane(fleets: Mapping[str, Sequence[str]]) -> AbstractContextManager[ControlPlane]:
    """Start with the ranking's policy for each fleet of URLs, and wait until every server is ranked."""

    def is_ranked(plane: ControlPlane, fleet: str) -> bool:
        ranking = plane.read_ranking(fleet)
        return ranking is not None and len(ranking.endpoints) == len(fleets[fleet])

    return start_with_policies(fleets, {fleet: build_policy(fleet) for fleet in fleets}, INTERVAL, is_ranked)


@contextmanager
def start_with_policies(
    fleets: Mapping[str, Sequence[str]],
    policies: Mapping[str, dict[str, Any]],
    scrape_interval: str,
    is_ready: Callable[[ControlPlane, str], bool],
) -> Iterator[ControlPlane]:
    """Start without history, and wait until each fleet is ready. The controller sees all servers from its start."""
    targets = [Target(url.removeprefix("http://"), {"job": fleet}) for fleet, urls in fleets.items() for url in urls]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="trimtab-ranking-")))
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        prometheus = PrometheusServer.start(folder / "prometheus", targets=targets, scrape_interval=scrape_interval)
        stack.enter_context(prometheus)
        client = stack.enter_context(Redis.from_url(redis.url, socket_timeout=TIMEOUT_SECONDS))
        plane = ControlPlane(prometheus.url, redis.url, client)
        prometheus.process.wait_ready(lambda: len(plane.query("up == 1")) == len(targets), READY_WITHIN_SECONDS)
        controller = _start_controller(plane, policies, folder)
        stack.callback(controller.kill)
        controller.wait_ready(lambda: all(is_ready(plane, fleet) for fleet in fleets), READY_WITHIN_SECONDS)
        yield plane
        if not controller.running():
            raise LabError("\n".join(["the controller ended during the run:", *controller.last_lines()]))


def _start_controller(plane: ControlPlane, documents: Mapping[str, dict[str, Any]], folder: Path) -> Process:
    policies = folder / "policies"
    policies.mkdir()
    for fleet, document in documents.items():
        (policies / f"{fleet}.yaml").write_text(yaml.safe_dump(document))
    flags = [
        "--kubernetes=off",
        f"--policies={policies}",
        f"--redis-url={plane.redis_url}",
        f"--prometheus-url={plane.prometheus_url}",
        f"--listen=127.0.0.1:{free_port()}",
    ]
    command = [sys.executable, "-m", "controller", "run", *flags]
    env = {"HOME": str(folder), "PATH": os.defpath}
    return Process.start("controller", command, log=folder / "controller.log", env=env, folder=ROOT)
