"""What does sharing buy? The routing simulator's fleets and the shipped choice, with the true speeds for weights: only the client's part is judged."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from bench.routing.servers import MEAN_SECONDS, SLOTS
from bench.routing.simulation import UNEQUAL, Scenario, run_scenario
from bench.routing.trimtab_balancers import Trimtab

ALIKE = (1.0,) * 10
SPEEDS = UNEQUAL


class Shared(Trimtab):
    """Heartbeats as often as so many clients beat; weights that never change."""

    name = "shared"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        total = sum(server.speed for server in self.servers)
        for core in self.selectors:
            core.install((server.name, server.speed / total) for server in self.servers)

    def tick(self) -> None:
        """No controller."""


class Alone(Shared):
    name = "alone"
    heartbeat = 0.0


class Rare(Shared):
    """As often as a thousand clients beat."""

    name = "shared, 1 beat/s"
    heartbeat = 1.0


@dataclass(frozen=True)
class Fleet:
    """One run. `load` is a ratio of the fleet's mean capacity; `failing` the index of a server that fails every request at once.

    `lasts` is how many seconds a request takes on a server of speed 1; with `requests` a run is as long as so many take.
    """

    clients: int = 20
    load: float = 0.75
    speeds: tuple[float, ...] = SPEEDS
    slowdowns: bool = True
    failing: int | None = None
    lasts: float = MEAN_SECONDS
    requests: int = 0


def simulate(fleet: Fleet, chooser: type[Shared], seed: int) -> dict[str, float]:
    """One run's figures."""
    speeds = tuple(speed * MEAN_SECONDS / fleet.lasts for speed in fleet.speeds)
    seconds = 300.0
    if fleet.requests:
        # At least what answers are remembered for, several times.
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
