"""The history of replicas with a fixed number of workers, played request by request and read as Prometheus would."""

from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heapreplace
from itertools import accumulate
from math import inf, log, nan, sqrt
from random import Random

from trimtab_controller.model.metric_history import MINUTE, Column, MetricHistory

BEGINS = 1_800_000_000
PATIENCE_SECONDS = 30.0
"""Clients that would wait longer give up."""
SCRAPE_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True)
class WorkerFleet:
    """Replicas behind a random balancer, whose timer starts when a worker takes the request.

    Args:
        variation: the standard deviation of a request's time, as a share of `seconds`.
        blocks_scrapes: whether a scrape waits behind the requests, and so can time out.
        is_paced: whether requests arrive at even intervals rather than at random.
    """

    replicas: int = 7
    workers: int = 1
    seconds: float = 0.5
    variation: float = 0.2
    scrape_seconds: int = 15
    blocks_scrapes: bool = False
    is_paced: bool = False

    @property
    def max_rps(self) -> float:
        """The most that one replica serves."""
        return self.workers / self.seconds

    @property
    def window_minutes(self) -> int:
        """The rate window for its scrape interval."""
        return max(4 * self.scrape_seconds // MINUTE, 1)

    def history(self, offered: Callable[[float], float], minutes: int, seed: int = 0) -> MetricHistory:
        """Play a load, which is the requests in flight per replica that each minute would need."""
        rng = Random(seed)
        sigma = sqrt(log(1.0 + self.variation**2))
        replicas = [_Replica(self.workers) for _ in range(self.replicas)]
        at = 0.0
        for scraped_at in range(self.scrape_seconds, MINUTE * (minutes + self.window_minutes), self.scrape_seconds):
            rps = self.replicas * offered(scraped_at / MINUTE) / self.seconds
            while at < scraped_at:
                rng.choice(replicas).serve(at, self.seconds * rng.lognormvariate(-sigma * sigma / 2.0, sigma))
                at += 1.0 / rps if self.is_paced else rng.expovariate(rps)
            for replica in replicas:
                if not self.blocks_scrapes or replica.free_at[0] - scraped_at < SCRAPE_TIMEOUT_SECONDS:
                    replica.scrapes.append(scraped_at)
        for replica in replicas:
            replica.close()
        rows = [self._row(replicas, MINUTE * (minute + self.window_minutes)) for minute in range(minutes)]
        return MetricHistory("models/svc", BEGINS, {column: [row[column] for row in rows] for column in rows[0]})

    def _row(self, replicas: list[_Replica], at: float) -> dict[Column, float]:
        rates = [replica.rates(at - MINUTE * self.window_minutes, at) for replica in replicas]
        rate = sum(requests for requests, _ in rates)
        in_flight = sum(seconds for _, seconds in rates)
        serving = sum(bool(replica.scraped_between(at - 1.5 * self.scrape_seconds, at)) for replica in replicas)
        mean_seconds = in_flight / rate if rate else nan
        is_measured = bool(serving and rate) or not self.blocks_scrapes
        return {
            Column.RUNNING: self.replicas,
            Column.SERVING: serving or nan,
            Column.RATE: rate if is_measured else nan,
            Column.IN_FLIGHT: in_flight if is_measured else nan,
            Column.MEAN: mean_seconds,
            Column.QUANTILE: (1.0 + 2.0 * self.variation) * mean_seconds,
        }


class _Replica:
    def __init__(self, workers: int) -> None:
        self.free_at = [0.0] * workers
        self.scrapes: list[int] = []
        self._requests: list[tuple[float, float]] = []
        self._total_seconds: list[float] = []

    def serve(self, at: float, seconds: float) -> None:
        if self.free_at[0] - at <= PATIENCE_SECONDS:
            ends_at = max(at, self.free_at[0]) + seconds
            heapreplace(self.free_at, ends_at)
            self._requests.append((ends_at, seconds))

    def close(self) -> None:
        self._requests.sort()
        self._total_seconds = [0.0, *accumulate(seconds for _, seconds in self._requests)]

    def scraped_between(self, since: float, until: float) -> list[int]:
        return self.scrapes[bisect_right(self.scrapes, since) : bisect_right(self.scrapes, until)]

    def rates(self, since: float, until: float) -> tuple[float, float]:
        """Return the requests and their seconds per second, between the first and the last scrape of a window."""
        scrapes = self.scraped_between(since, until)
        if len(scrapes) < 2:
            return 0.0, 0.0
        first, last = (bisect_right(self._requests, (at, inf)) for at in (scrapes[0], scrapes[-1]))
        seconds = scrapes[-1] - scrapes[0]
        return (last - first) / seconds, (self._total_seconds[last] - self._total_seconds[first]) / seconds
