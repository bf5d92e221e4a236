"""How long Prometheus' scrape of a simulated server takes, and when it fails."""

from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from lab.models.servers.server import Server

TIMEOUT_SECONDS = 10.0
"""Prometheus' default `scrape_timeout`."""
PAGE_SIGMA = 0.25
"""Standard deviation of the logarithm of a metrics page's own time."""
RETRANSMISSION_SECONDS = (0.2, 1.0, 3.0)
"""What TCP takes to repeat a lost segment, a lost SYN, and two lost SYNs."""
THREADS = 40
"""The size of the pool in which Starlette runs `def` handlers."""


class ScrapeAttempt(NamedTuple):
    """One sample of `scrape_duration_seconds`, and of `up`."""

    at: float
    seconds: float

    @property
    def has_succeeded(self) -> bool:
        """Whether the server answered in time."""
        return self.seconds < TIMEOUT_SECONDS


class Fault(NamedTuple):
    """A period in which the network between Prometheus and all servers loses this share of the packets."""

    start: float
    end: float
    loss: float = 1.0


@dataclass(frozen=True)
class ScrapeModel:
    """What delays a scrape.

    Args:
        page_seconds: the median time of the metrics page on an idle server.
        shares_queue: whether it waits for a worker, as a request does.
        shares_threads: whether it waits for one of the `THREADS`, as the FastAPI instrumentator's own page does.
        shares_cpu: whether the page is computed on the cores that the running requests share.
        outages: the (start, end) of each period in which Prometheus itself is down.
        store_lag_seconds: how long a sample takes to reach the store, as with remote write.
        store_flush_seconds: the time between the batches in which samples are sent; 0 sends each at once.
    """

    page_seconds: float = 0.01
    shares_queue: bool = False
    shares_threads: bool = False
    shares_cpu: bool = False
    faults: tuple[Fault, ...] = ()
    outages: tuple[tuple[float, float], ...] = ()
    store_lag_seconds: float = 0.0
    store_flush_seconds: float = 0.0

    @property
    def has_late_store(self) -> bool:
        """Whether samples reach the store only some time after their scrape."""
        return bool(self.store_lag_seconds or self.store_flush_seconds)

    def delivered_until(self, at: float) -> float:
        """Return the time by which a scrape must have ended to be in the store at the time `at`."""
        sent_at = at - self.store_lag_seconds
        return sent_at - sent_at % self.store_flush_seconds if self.store_flush_seconds else sent_at

    def is_prometheus_down(self, at: float) -> bool:
        """Return whether Prometheus neither scrapes nor answers at this time."""
        return any(start <= at < end for start, end in self.outages)

    def attempt(self, server: Server, at: float, rng: Random) -> ScrapeAttempt:
        """Scrape a server that has been advanced to this time."""
        seconds = self.page_seconds * rng.lognormvariate(0.0, PAGE_SIGMA)
        if self.shares_cpu:
            seconds *= max((server.batch_size + 1) / server.profile.cpu_cores, 1.0)
        if self.shares_queue:
            seconds += server.predict_wait_seconds()
        if self.shares_threads:
            seconds += _wait_for_thread(server)
        loss = max((fault.loss for fault in self.faults if fault.start <= at < fault.end), default=0.0)
        if rng.random() < loss:
            seconds += TIMEOUT_SECONDS if loss == 1.0 else rng.choice(RETRANSMISSION_SECONDS)
        return ScrapeAttempt(at, min(seconds, TIMEOUT_SECONDS))


def _wait_for_thread(server: Server) -> float:
    """Return how long it takes until enough requests have finished to free a thread."""
    ahead = server.in_flight - THREADS + 1
    if ahead <= 0:
        return 0.0
    profile = server.profile
    running = min(profile.max_batch_size, THREADS)
    request_seconds = profile.step_seconds[running] * profile.output_tokens / server.speed
    return ahead * request_seconds / running
