"""Seeded one-hour traces with the shapes of real traffic, named `synthetic:NAME[:SEED]`.

They test whether a result generalises beyond one trace. None is fitted to a recorded trace.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from math import exp, pi, sin, sqrt

from bench.scaling.traces import Trace

PREFIX = "synthetic:"
MINUTES = 60


def noise(rng: random.Random) -> Trace:
    """Generate slow waves with the sampling noise of a low-traffic service that is counted per minute."""
    waves = [(rng.uniform(0.07, 0.2), rng.uniform(18.0, 70.0), rng.uniform(0.0, 2.0 * pi)) for _ in range(3)]
    base, rates = rng.uniform(4.0, 8.0), []
    for minute in range(MINUTES + 1):
        mean = 60.0 * base * exp(sum(a * sin(2.0 * pi * minute / p + f) for a, p, f in waves))
        rates.append(max(0.0, rng.gauss(mean, 1.1 * sqrt(mean))))
    return _evenly_spaced(60.0, rates)


def hump(rng: random.Random) -> Trace:
    """Generate a daily cycle compressed into an hour, with a random walk and a small step every five minutes."""
    phase, size, cycles = rng.uniform(0.0, 2.0 * pi), rng.uniform(0.2, 0.45), rng.choice((1, 1, 2))
    walk, step, rates = 0.0, 0.0, []
    for second in range(MINUTES * 60 + 1):
        step = rng.gauss(0.0, 0.04) if second % 300 == 0 else step
        walk += -walk / 200.0 + rng.gauss(0.0, 0.0035)
        rates.append(1.0 + size * sin(cycles * 2.0 * pi * second / 3600.0 + phase) + step + walk)
    return _evenly_spaced(1.0, rates)


def waves(rng: random.Random) -> Trace:
    """Generate a sine wave with an amplitude of 50 % and a period of about 15 minutes."""
    period, phase = rng.uniform(12.0, 18.0), rng.uniform(0.0, 2.0 * pi)
    return _evenly_spaced(10.0, [1.0 + 0.5 * sin(2.0 * pi * n / 6.0 / period + phase) for n in range(6 * MINUTES + 1)])


def event(rng: random.Random) -> Trace:
    """Generate two surges on a quiet service, each rising within minutes and lasting about 15 minutes."""
    size, rise = rng.uniform(3.0, 6.0), rng.uniform(2.0, 4.0)
    starts = (rng.uniform(6.0, 12.0), rng.uniform(33.0, 40.0))
    lasts = rng.uniform(12.0, 18.0)
    rates = []
    for n in range(6 * MINUTES + 1):
        minute = n / 6.0
        inside = max(min((minute - start) / rise, (start + lasts - minute) / rise, 1.0) for start in starts)
        rates.append(1.0 + (size - 1.0) * max(inside, 0.0))
    return _evenly_spaced(10.0, rates)


def steps(rng: random.Random) -> Trace:
    """Generate abrupt level changes, the worst case for a forecast."""
    rates, level, left = [], 1.0, 0
    for _ in range(MINUTES + 1):
        if left == 0:
            level, left = exp(rng.gauss(0.0, 0.35)), rng.randrange(8, 20)
        left -= 1
        rates.append(level)
    return _evenly_spaced(60.0, rates)


SHAPES: dict[str, Callable[[random.Random], Trace]] = {
    "waves": waves,
    "event": event,
    "steps": steps,
    "noise": noise,
    "hump": hump,
}


def make_trace(name: str) -> Trace:
    """Generate the trace named `synthetic:NAME[:SEED]`."""
    shape, _, seed = name.removeprefix(PREFIX).partition(":")
    made = SHAPES[shape](random.Random(f"{shape}:{seed or 1}"))
    return Trace(name.replace(":", "-"), made.at, made.rate)


def _evenly_spaced(seconds: float, rates: list[float]) -> Trace:
    return Trace("", [seconds * n for n in range(len(rates))], rates)
