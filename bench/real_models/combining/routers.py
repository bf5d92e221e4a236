"""Start each router, and read its CPU time and its checks."""

import os
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import requests
from prometheus_client.parser import text_string_to_metric_families

from bench.capacity.routers import Site
from bench.real_models.routers import NGINX, start_nginx, start_trimtab
from bench.request_cost.command import read_cpu_seconds
from lab.process import LabError
from lab.real_servers.throttle import process_tree
from lab.revisions import trimtab_command
from lab.simulations.gateway.replay import run_haproxy

HAPROXY = "haproxy"
HAPROXY_TWO = "haproxy-2"
SLOTS = "trimtab-slots"
COMBINE = "trimtab-combine"
RELEASE = "trimtab-release"
RIVALS = (NGINX, HAPROXY, HAPROXY_TWO)
COMBINE_FLAGS = ("--slots=1", "--combine")
CHECKS_METRIC = "trimtab_gateway_server_combine_checks_total"
EQUAL = "equal"
"""The result of a check that found no difference."""
METRICS_TIMEOUT_SECONDS = 10.0

type Starter = Callable[[Site], str]
"""Starts a router, and returns its URL."""


def _start_haproxy(site: Site, maxconn: int) -> str:
    addresses = [url.removeprefix("http://") for url in site.servers]
    return site.stack.enter_context(run_haproxy(addresses, site.folder, maxconn))


def start_release(source: Path, site: Site) -> str:
    return start_trimtab(site, *COMBINE_FLAGS, trimtab=trimtab_command(source))


COMBINING_ROUTERS: dict[str, Starter] = {
    NGINX: partial(start_nginx, keeps_connections=True),
    HAPROXY: partial(_start_haproxy, maxconn=1),
    HAPROXY_TWO: partial(_start_haproxy, maxconn=2),
    SLOTS: lambda site: start_trimtab(site, "--slots=1"),
    COMBINE: lambda site: start_trimtab(site, *COMBINE_FLAGS),
}


class Router(NamedTuple):
    """A running router and its processes. Only Trimtab has an Envoy, and its other processes count as the picker."""

    name: str
    url: str
    pids: frozenset[int]
    envoy_pids: frozenset[int]

    def read_cpu_seconds(self) -> dict[int, float]:
        """Return each process's CPU time so far."""
        return {pid: read_cpu_seconds(pid) for pid in self.pids}

    def read_checks(self) -> dict[str, int]:
        response = requests.get(f"{self.url}/metrics", timeout=METRICS_TIMEOUT_SECONDS)
        if not response.ok:
            raise LabError(f"{self.name}: /metrics returned status {response.status_code}")
        return count_checks(response.text)


def start_router(name: str, start: Starter, site: Site) -> Router:
    """Start a router. Its processes are the descendants of this one that appear meanwhile."""
    earlier_pids = process_tree(os.getpid())
    url = start(site)
    pids = frozenset(process_tree(os.getpid())).difference(earlier_pids)
    envoy_pids = frozenset(pid for pid in pids if Path(f"/proc/{pid}/comm").read_text().startswith("envoy"))
    return Router(name, url, pids, envoy_pids)


def count_checks(metrics: str) -> dict[str, int]:
    """Return a gateway's checks of combined calls by their result, for all servers together."""
    counts: Counter[str] = Counter()
    for family in text_string_to_metric_families(metrics):
        for sample in family.samples:
            if sample.name == CHECKS_METRIC and sample.value:
                counts[sample.labels["result"]] += round(sample.value)
    return dict(counts)
