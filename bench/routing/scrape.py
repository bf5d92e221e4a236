"""A model of Prometheus: periodic scrapes of the servers' counters, and rates over a window."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from bench.routing.event_loop import EventLoop
from bench.routing.servers import Server


@dataclass(frozen=True, slots=True)
class InstanceSignals:
    """One instance's signals over the window, or None where there is no data. `age` is that of the last scrape."""

    age: float
    rate: float | None
    utilisation: float | None
    errors: float | None
    latency: float | None
    in_flight: float


class Scraper:
    """Scrapes each server with its own phase. Utilisation may use a longer window, as cAdvisor's CPU metric does."""

    def __init__(
        self,
        loop: EventLoop,
        servers: Sequence[Server],
        period: float,
        window: float,
        rng: Random,
        *,
        utilisation_window: float = 0.0,
    ) -> None:
        self._loop = loop
        self._window = window
        self._retention_seconds = max(window, utilisation_window)
        self.blackout = False
        self._samples: list[deque[tuple[float, int, int, float, float, int]]] = [deque() for _ in servers]
        for server in servers:
            loop.call_every(rng.uniform(0.0, period), period, lambda server=server: self._scrape(server))  # type: ignore[misc]

    def _scrape(self, server: Server) -> None:
        if self.blackout or not server.active:
            return
        sample = (
            self._loop.now,
            server.completed,
            server.failed,
            server.latency_seconds_sum,
            server.busy_seconds(),
            server.in_flight,
        )
        self._samples[server.index].append(sample)

    def query(self, index: int) -> InstanceSignals | None:
        """Return one server's signals, or None if it was not scraped within the window."""
        kept, now = self._samples[index], self._loop.now
        while kept and kept[0][0] < now - self._retention_seconds:
            kept.popleft()
        if not kept or kept[-1][0] < now - self._window:
            return None
        at, done, failed, seconds, busy, inside = kept[-1]
        longest_at, _, _, _, first_busy, _ = kept[0]
        first_at, first_done, first_failed, first_seconds, _, _ = next(s for s in kept if s[0] >= now - self._window)
        span = at - first_at
        if span <= 0.0:
            return InstanceSignals(now - at, None, None, None, None, inside)
        count = done - first_done
        return InstanceSignals(
            age=now - at,
            rate=count / span,
            utilisation=(busy - first_busy) / (at - longest_at),
            errors=(failed - first_failed) / count if count else None,
            latency=(seconds - first_seconds) / count if count else None,
            in_flight=inside,
        )
