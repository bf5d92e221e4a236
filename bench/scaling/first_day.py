"""The first day of the scaling benchmark: Trimtab is turned on for a fleet that it knows nothing about.

Everything counts from the first minute. The fleet's size is also the minimum of every scaler, as in an existing HPA.
"""

from __future__ import annotations

from dataclasses import dataclass

from bench.scaling.cases import Case
from bench.scaling.profiles import PROFILES
from bench.scaling.service import SYNC_SECONDS, Outcome
from bench.scaling.traces import Trace

FLEET_REPLICAS = 4
RISE_SECONDS = 60.0
SUFFICIENT_LOAD = 0.7
"""A load that the fleet serves within the SLO, as a share of its capacity."""
EXCESSIVE_LOAD = 1.8
"""A load that needs twice the fleet."""
MAX_PEAK_RATIO = 2.5
MAX_HOURS_RATIO = 1.5


@dataclass(frozen=True)
class Start:
    """The load at the start and after `seconds`, as shares of the fleet's capacity, and how long the latter lasts."""

    first_load: float
    seconds: float
    later_load: float
    later_hours: float


STARTS = {
    "quiet": Start(SUFFICIENT_LOAD / 5, 900.0, SUFFICIENT_LOAD, 3.0),
    "quiet-day": Start(SUFFICIENT_LOAD / 5, 86400.0, SUFFICIENT_LOAD, 3.0),
    "outgrown": Start(SUFFICIENT_LOAD / 5, 900.0, EXCESSIVE_LOAD, 1.0),
    "busy": Start(0.9, 0.0, 0.9, 1.0),
    "overloaded": Start(EXCESSIVE_LOAD, 0.0, EXCESSIVE_LOAD, 1.0),
}
DEFAULT_STARTS = tuple(name for name in STARTS if name != "quiet-day")


def make_case(name: str, fleet: str, seed: int, scrape_seconds: float = 15.0) -> Case:
    """Return the case for one of `STARTS` on a fleet."""
    start = STARTS[name]
    capacity_rps = FLEET_REPLICAS * PROFILES[fleet].knee.rps
    times = [0.0, start.seconds + 1.0, start.seconds + RISE_SECONDS, start.seconds + 3600.0 * start.later_hours]
    loads = [start.first_load, start.first_load, start.later_load, start.later_load]
    trace = Trace(name, times, [capacity_rps * load for load in loads])
    return Case(trace, fleet, seed, scrape_seconds, first=FLEET_REPLICAS, is_first_day=True)


def ratios_to_fleet(name: str, outcome: Outcome) -> tuple[float, float]:
    """Return the peak and the mean of the replicas under the later load, as multiples of the fleet."""
    later = outcome.replicas[int(STARTS[name].seconds / SYNC_SECONDS) :]
    return max(later) / FLEET_REPLICAS, sum(later) / len(later) / FLEET_REPLICAS
