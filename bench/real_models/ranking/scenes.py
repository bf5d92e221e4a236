"""The scenes: their load, their servers' speeds, and a seed's requests."""

from dataclasses import dataclass
from random import Random

from trimtab_gateway.commands.compare.workloads import write_text

SERVERS = 3
SERVICE_SECONDS = 0.15
"""A healthy server's mean time for a request. Less gives more samples, but all fleets must fit into one core."""
QUERY_BYTES = (10, 60)


@dataclass(frozen=True)
class Arrival:
    at_seconds: float
    text: str
    draw: float
    """Uniform in [0, 1), and shared by the clients that choose at random."""


@dataclass(frozen=True, kw_only=True)
class Scene:
    utilization: float
    """Of the fleet while all servers are healthy."""
    measured_seconds: float
    warm_up_seconds: float = 16
    slowdown: float = 1
    """How many times longer the first server takes after the warm-up."""

    def service_seconds(self, server: int, at_seconds: float) -> float:
        is_slow = server == 0 and at_seconds >= self.warm_up_seconds
        return SERVICE_SECONDS * self.slowdown if is_slow else SERVICE_SECONDS

    def draw_arrivals(self, seed: int) -> list[Arrival]:
        """Return Poisson arrivals in order, with a fixed count so that every seed has the stated load."""
        random = Random(seed)
        seconds = self.warm_up_seconds + self.measured_seconds
        count = round(self.utilization * SERVERS / SERVICE_SECONDS * seconds)
        times = sorted(random.uniform(0, seconds) for _ in range(count))
        return [Arrival(at, write_text(random, random.randint(*QUERY_BYTES)), random.random()) for at in times]


SCENES = {
    "ranking-equal": Scene(utilization=0.8, measured_seconds=96),
    # An equal share loads the slow server to 90 %. Above 100 %, the ranking's lead would grow with the run's length.
    "ranking-slowdown": Scene(utilization=0.45, measured_seconds=56, slowdown=2),
}
