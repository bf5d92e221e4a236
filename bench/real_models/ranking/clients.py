"""The ways in which a client chooses a server."""

from bisect import bisect
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from itertools import accumulate, cycle

from trimtab import Balancer

WEIGHTED = "weighted-random"
EQUAL = "equal-weights"
BALANCER = "balancer"
ROUND_ROBIN = "round-robin"
LOWEST_MEAN = "lowest-mean"
CLIENTS = (WEIGHTED, EQUAL, BALANCER, ROUND_ROBIN, LOWEST_MEAN)
OPPONENTS = {WEIGHTED: (EQUAL,), BALANCER: (ROUND_ROBIN, LOWEST_MEAN)}

type Pick = Callable[[float], AbstractContextManager[str]]
"""Turns a request's draw into a context that yields a server's URL, and lasts as long as the request."""


@dataclass
class Readings:
    """The latest figures from Redis and Prometheus, by URL."""

    weights: dict[str, float] = field(default_factory=dict)
    mean_latencies: dict[str, float] = field(default_factory=dict)

    def choose_weighted(self, urls: Sequence[str], draw: float) -> str:
        """Map the draw to the servers in a fixed order, so that similar weights give mostly the same choices."""
        bounds = list(accumulate(self.weights.get(url, 0.0) for url in urls))
        if not bounds[-1]:
            return choose_uniformly(urls, draw)
        return urls[bisect(bounds, draw * bounds[-1])]

    def choose_lowest_mean(self, urls: Sequence[str], draw: float) -> str:
        """Prefer a server without recent requests, which would otherwise never be used again."""
        means = {url: self.mean_latencies.get(url, 0.0) for url in urls}
        lowest = min(means.values())
        return choose_uniformly([url for url in urls if means[url] == lowest], draw)


def choose_uniformly(urls: Sequence[str], draw: float) -> str:
    return urls[int(draw * len(urls))]


def build_clients(fleets: dict[str, list[str]], readings: Readings, balancer: Balancer) -> dict[str, Pick]:
    rotation = cycle(fleets[ROUND_ROBIN])
    return {
        WEIGHTED: lambda draw: nullcontext(readings.choose_weighted(fleets[WEIGHTED], draw)),
        EQUAL: lambda draw: nullcontext(choose_uniformly(fleets[EQUAL], draw)),
        BALANCER: lambda _: balancer.pick(),
        ROUND_ROBIN: lambda _: nullcontext(next(rotation)),
        LOWEST_MEAN: lambda draw: nullcontext(readings.choose_lowest_mean(fleets[LOWEST_MEAN], draw)),
    }
