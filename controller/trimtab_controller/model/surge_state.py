"""The state of the scaling rule that reads a surge from the servers' latency."""

from dataclasses import dataclass, field
from typing import NamedTuple


class ScrapeTotals(NamedTuple):
    """A server's finished requests, and the sum of their latencies, at the time of one scrape."""

    at: float
    finished: float
    seconds: float


class ReadyReplicas(NamedTuple):
    """How many replicas were ready from a time on."""

    since: float
    replicas: int


@dataclass(frozen=True, slots=True)
class Surge:
    """A load that has overrun the fleet.

    Args:
        arriving_rps: the fleet's arrivals.
        full_rps: the most that one replica with a backlog has finished.
        slope: the seconds by which the latency of those replicas grew in a second.
    """

    arriving_rps: float
    full_rps: float
    slope: float


@dataclass(frozen=True, slots=True)
class SurgeState:
    """The recent scrapes and fleet sizes, oldest first, and the surge that they show.

    Args:
        seen_at: when a surge was last seen.
    """

    scrapes: dict[str, tuple[ScrapeTotals, ...]] = field(default_factory=dict)
    fleet: tuple[ReadyReplicas, ...] = ()
    surge: Surge | None = None
    seen_at: float | None = None
