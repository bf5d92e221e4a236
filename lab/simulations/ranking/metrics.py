"""Scrape a simulated server, and compute what the queries of the preset `fastapi` would return."""

from collections import deque
from copy import copy

from lab.simulations.ranking.servers import Counters, Server
from trimtab_common.signals import Signal
from trimtab_controller.model.sample import IDLE, Absent, Fresh, Sample

SCRAPE_SECONDS = 15.0
WINDOW_SCRAPES = 4
"""The scrapes within the default `signals.window`."""
CPU_WINDOW_SCRAPES = 8
IDLE_CPU = 0.01
GPU_POD_CPU_SHARE = 0.1
"""The CPU usage of a GPU pod at the full load of a server of speed 1."""
BURSTING_FACTOR = 3.0
NO_SERIES = Absent("no series answered")


class ScrapeTarget:
    """The recent scrapes of one server. `usage` is as in `RankingScene`."""

    def __init__(self, server: Server, usage: str, work_seconds: float) -> None:
        self._server = server
        self._usage = usage
        self._work_seconds = work_seconds
        self._scrapes: deque[Counters] = deque(maxlen=CPU_WINDOW_SCRAPES)
        self._scraped_at = 0.0
        self._in_flight = 0

    def scrape(self, now: float) -> None:
        """Record the server's counters."""
        self._server.advance(now)
        self._scrapes.append(copy(self._server.counters))
        self._scraped_at = now
        self._in_flight = self._server.in_flight

    def query(self, now: float) -> dict[Signal, Sample]:
        """Return the server's signals."""
        signals: dict[Signal, Sample] = dict.fromkeys(
            (Signal.RATE, Signal.LATENCY, Signal.ERRORS, Signal.IN_FLIGHT, Signal.CPU), NO_SERIES
        )
        if len(self._scrapes) < 2:
            return signals
        rps = self._rate("finished")
        mean_in_flight = self._rate("latency_seconds")
        values = {
            Signal.RATE: rps,
            Signal.LATENCY: mean_in_flight / rps if rps else None,
            Signal.ERRORS: self._rate("failed") / rps if rps else None,
            Signal.IN_FLIGHT: mean_in_flight or float(self._in_flight),
        }
        if self._usage != "none" and len(self._scrapes) == CPU_WINDOW_SCRAPES:
            values[Signal.CPU] = IDLE_CPU + self._cpu_of_requests()
        if self._usage == "gpu":
            values[Signal.UTILISATION] = self._rate("busy_seconds")
        age = now - self._scraped_at
        return signals | {signal: IDLE if value is None else Fresh(value, age) for signal, value in values.items()}

    def query_optional(self) -> dict[Signal, float]:
        """Return the server's optional signals."""
        return {} if len(self._scrapes) < 2 else {Signal.REJECTIONS: self._rate("rejected")}

    def _cpu_of_requests(self) -> float:
        if self._usage in ("idle-cpu", "gpu"):
            cores = GPU_POD_CPU_SHARE * self._work_seconds * self._rate("finished", CPU_WINDOW_SCRAPES)
        else:
            cores = self._rate("slot_seconds", CPU_WINDOW_SCRAPES)
        return cores / self._server.slots * (BURSTING_FACTOR if self._usage == "bursting" else 1.0)

    def _rate(self, counter: str, scrapes: int = WINDOW_SCRAPES) -> float:
        """Return a counter's rate. As in Prometheus, it is too low until the series fills the window."""
        first = self._scrapes[-min(scrapes, len(self._scrapes))]
        increase: float = getattr(self._scrapes[-1], counter) - getattr(first, counter)
        return increase / ((scrapes - 1) * SCRAPE_SECONDS)
