"""Simulate the benefit of sharing in-flight counts between clients.

The weights are the servers' true speeds, so that only the client's algorithm is measured.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from bench.routing.servers import MEAN_SECONDS, SLOTS
from bench.routing.simulation import UNEQUAL, Scenario, run_scenario
from bench.routing.trimtab_balancers import Trimtab

ALIKE = (1.0,) * 10
SPEEDS = UNEQUAL


class SharedCounts(Trimtab):
    """Clients that share in-flight counts at the default heartbeat rate, with fixed weights."""

    name = "shared"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        total = sum(server.speed for server in self.servers)
        for core in self.selectors:
            core.install((server.name, server.speed / total) for server in self.servers)

    def tick(self) -> None:
        """Do nothing, as there is no controller."""


class LocalCounts(SharedCounts):
    name = "alone"
    heartbeat = 0.0


class SlowHeartbeat(SharedCounts):
    """Clients with one heartbeat per second, the rate that applies to a thousand clients."""

    name = "shared, 1 beat/s"
    heartbeat = 1.0


@dataclass(frozen=True)
class Fleet:
    """The parameters of one simulation.

    `load` is a fraction of the fleet's mean capacity. `failing` is the index of a server that fails every request
    immediately. `request_seconds` is the service time at speed 1. If `requests` is set, it determines the duration.
    """

    clients: int = 20
    load: float = 0.75
    speeds: tuple[float, ...] = SPEEDS
    slowdowns: bool = True
    failing: int | None = None
    request_seconds: float = MEAN_SECONDS
    requests: int = 0


def simulate(fleet: Fleet, chooser: type[SharedCounts], seed: int) -> dict[str, float]:
    """Run one simulation and return its latency statistics and failure ratio."""
    speeds = tuple(speed * MEAN_SECONDS / fleet.request_seconds for speed in fleet.speeds)
    seconds = 300.0
    if fleet.requests:
        # Run for several times the balancer's latency memory.
        seconds = max(30.0, fleet.requests * MEAN_SECONDS / (fleet.load * SLOTS * sum(speeds)))
    setting = Scenario(
        speeds=speeds,
        antagonists=fleet.slowdowns,
        load=fleet.load,
        clients=fleet.clients,
        scrape=max(5.0, seconds / 60.0),
        seconds=seconds,
        warmup_seconds=seconds / 5.0,
        events=() if fleet.failing is None else ((0.0, "fail", fleet.failing),),
    )
    result = run_scenario(setting, chooser, seed)
    return {"p50": result.p50, "p99": result.p99, "mean": result.mean, "failed_ratio": result.failed}
