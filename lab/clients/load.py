"""Poisson arrivals in phases of constant load."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

SIGMA = 0.5


@dataclass(frozen=True, slots=True)
class Phase:
    """A period of constant load, with `rate` in requests/s per load balancer."""

    name: str
    seconds: float
    rate: float


@dataclass(frozen=True, slots=True)
class Arrival:
    """A scheduled request: seconds after the start, its phase, and its work as a multiple of the mean."""

    at: float
    phase: str
    work: float


def generate_arrivals(phases: Sequence[Phase], seed: int) -> Iterator[Arrival]:
    """Yield Poisson arrivals at each phase's rate, deterministically for a given seed."""
    rng = random.Random(seed)  # noqa: S311 - a simulation
    start = 0.0
    for phase in phases:
        at = start + rng.expovariate(phase.rate)
        while at < start + phase.seconds:
            yield Arrival(at, phase.name, rng.lognormvariate(-SIGMA * SIGMA / 2, SIGMA))
            at += rng.expovariate(phase.rate)
        start += phase.seconds
