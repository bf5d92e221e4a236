"""Proxies to put in front of a fleet: plain Envoys, or Trimtab's gateways."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from bench.fleet.harness import NAMESPACE, ProxyLauncher
from bench.report import Report
from lab.gateway import Gateway, start_plain_envoy, write_servers
from lab.ports import free_port
from lab.redis import RedisServer
from trimtab.contract import Keys


def plain_envoys(count: int, **options: Any) -> ProxyLauncher:
    """Return a launcher for `count` plain Envoys that use least-request with the given options."""

    @contextmanager
    def front(endpoints: Sequence[str], _redis_url: str, folder: Path) -> Iterator[list[str]]:
        folder.mkdir(parents=True, exist_ok=True)
        write_servers(folder / "servers.json", endpoints)
        with ExitStack() as stack:
            ports = [free_port() for _ in range(count)]
            for port in ports:
                envoy = start_plain_envoy(folder / f"{port}", port=port, servers=folder / "servers.json", **options)
                stack.enter_context(envoy)
            yield [f"http://127.0.0.1:{port}" for port in ports]

    return front


def trimtab_gateways(count: int, service: str) -> ProxyLauncher:
    """Return a launcher for `count` Trimtab gateways that follow the service's ranking."""

    @contextmanager
    def front(endpoints: Sequence[str], redis_url: str, folder: Path) -> Iterator[list[str]]:
        with ExitStack() as stack:
            policy = f"{NAMESPACE}/{service}"
            gateways = [Gateway(folder / f"gateway-{n}", policy, redis_url, fallback=endpoints) for n in range(count)]
            for gateway in gateways:
                stack.enter_context(gateway)
            yield [gateway.url for gateway in gateways]

    return front


def check_no_leaked_counts(
    report: Report, redis: RedisServer, policy: str, after: str, timeout_seconds: float = 30.0
) -> None:
    """Check that the in-flight counts shared in Redis return to zero."""
    in_flight, until = None, time.monotonic() + timeout_seconds
    with redis.client() as client:
        while in_flight != {} and time.monotonic() < until:
            time.sleep(0.2)
            if total := client.hget(Keys(policy).inflight, "total"):  # a missing total is not zero
                in_flight = {name: n for name, n in json.loads(total.partition(" ")[2])["n"].items() if n}
    report.check(f"in flight after {after}", str(in_flight), "{}", in_flight == {})
