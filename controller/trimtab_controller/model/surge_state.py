"""The servers' totals of finished requests, and the surge that the slope of their latency shows."""

from dataclasses import dataclass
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
class TotalsHistory:
    """The recent scrapes of each server, and the recent changes in the number of ready replicas, oldest first."""

    scrapes: dict[str, tuple[ScrapeTotals, ...]]
    fleet: tuple[ReadyReplicas, ...]


@dataclass(frozen=True, slots=True)
class SurgeState:
    """A load that has overrun the fleet, as last seen at `seen_at`.

    Args:
        arriving_rps: the fleet's arrivals.
        full_rps: the most that one replica has finished while its backlog grew.
        slope: the seconds by which the latency of the late replicas grew in a second.
        is_over: whether its replicas may go.
    """

    seen_at: float
    arriving_rps: float
    full_rps: float
    slope: float
    is_over: bool = False
