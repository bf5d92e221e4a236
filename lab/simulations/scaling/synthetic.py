"""Seeded traces with the shapes of real traffic, named `synthetic:NAME[:SEED]`.

They test whether a result generalises beyond one trace. None is fitted to a recorded trace.
"""

import random
from collections.abc import Callable
from math import exp, pi, sin, sqrt

from lab.simulations.scaling.traces import Trace

PREFIX = "synthetic:"


def noise(rng: random.Random, minutes: int) -> Trace:
    """Generate slow waves with the sampling noise of a low-traffic service that is counted per minute."""
    waves = [(rng.uniform(0.07, 0.2), rng.uniform(18.0, 70.0), rng.uniform(0.0, 2.0 * pi)) for _ in range(3)]
    base, rates = rng.uniform(4.0, 8.0), []
    for minute in range(minutes + 1):
        mean = 60.0 * base * exp(sum(a * sin(2.0 * pi * minute / p + f) for a, p, f in waves))
        rates.append(max(0.0, rng.gauss(mean, 1.1 * sqrt(mean))))
    return _evenly_spaced(60.0, rates)


def hump(rng: random.Random, minutes: int) -> Trace:
    """Generate a daily cycle compressed into an hour, with a random walk and a small step every five minutes."""
    phase, size, cycles = rng.uniform(0.0, 2.0 * pi), rng.uniform(0.2, 0.45), rng.choice((1, 1, 2))
    walk, step, rates = 0.0, 0.0, []
    for second in range(minutes * 60 + 1):
        step = rng.gauss(0.0, 0.04) if second % 300 == 0 else step
        walk += -walk / 200.0 + rng.gauss(0.0, 0.0035)
        rates.append(1.0 + size * sin(cycles * 2.0 * pi * second / 3600.0 + phase) + step + walk)
    return _evenly_spaced(1.0, rates)


def waves(rng: random.Random, minutes: int) -> Trace:
    """Generate a sine wave with an amplitude of 50 % and a period of about 15 minutes."""
    period, phase = rng.uniform(12.0, 18.0), rng.uniform(0.0, 2.0 * pi)
    return _evenly_spaced(10.0, [1.0 + 0.5 * sin(2.0 * pi * n / 6.0 / period + phase) for n in range(6 * minutes + 1)])


def event(rng: random.Random, minutes: int) -> Trace:
    """Generate two surges on a quiet service, each rising within minutes and lasting about 15 minutes."""
    size, rise = rng.uniform(3.0, 6.0), rng.uniform(2.0, 4.0)
    starts = (rng.uniform(6.0, 12.0), rng.uniform(33.0, 40.0))
    lasts = rng.uniform(12.0, 18.0)
    rates = []
    for n in range(6 * minutes + 1):
        minute = n / 6.0
        inside = max(min((minute - start) / rise, (start + lasts - minute) / rise, 1.0) for start in starts)
        rates.append(1.0 + (size - 1.0) * max(inside, 0.0))
    return _evenly_spaced(10.0, rates)


def steps(rng: random.Random, minutes: int) -> Trace:
    """Generate abrupt level changes, the worst case for a forecast."""
    rates, level, left = [], 1.0, 0
    for _ in range(minutes + 1):
        if left == 0:
            level, left = exp(rng.gauss(0.0, 0.35)), rng.randrange(8, 20)
        left -= 1
        rates.append(level)
    return _evenly_spaced(60.0, rates)


def irregular(rng: random.Random, minutes: int) -> Trace:
    """Generate the sum of a wave of 10 to 30 minutes and a smaller one of 3 to 7, so that no two peaks are alike."""
    parts = [(rng.uniform(0.3, 0.5), rng.uniform(10.0, 30.0)), (rng.uniform(0.15, 0.3), rng.uniform(3.0, 7.0))]
    phase = rng.uniform(0.0, 2.0 * pi)
    return _sampled(minutes, lambda at: 1.0 + sum(size * sin(2.0 * pi * at / period + phase) for size, period in parts))


def pulses(rng: random.Random, minutes: int) -> Trace:
    """Generate 1.8 to 3 times the load for a few minutes, at a fixed interval of 12 to 35 minutes."""
    size, period, length = rng.uniform(1.8, 3.0), rng.uniform(12.0, 35.0), rng.uniform(3.0, 7.0)
    first = rng.uniform(4.0, 12.0)
    return _sampled(minutes, lambda at: size if at >= first and (at - first) % period < length else 1.0)


def bursts(rng: random.Random, minutes: int) -> Trace:
    """Generate pulses whose interval, length and size all vary."""
    size, spans, start = rng.uniform(1.7, 2.6), [], rng.uniform(4.0, 12.0)
    while start < minutes:
        spans.append((start, start + rng.uniform(2.0, 6.0), size * rng.uniform(0.85, 1.15)))
        start += rng.uniform(10.0, 28.0)
    return _sampled(minutes, lambda at: max((level for begin, end, level in spans if begin <= at < end), default=1.0))


def sawtooth(rng: random.Random, minutes: int) -> Trace:
    """Generate a load that doubles or triples over 20 to 45 minutes, and then drops back at once."""
    size, period = rng.uniform(2.0, 3.0), rng.uniform(20.0, 45.0)
    return _sampled(minutes, lambda at: 1.0 + (size - 1.0) * (at % period) / period)


def slow(rng: random.Random, minutes: int) -> Trace:
    """Generate a smooth wave with a period of two to four hours."""
    size, period, phase = rng.uniform(0.3, 0.6), rng.uniform(120.0, 240.0), rng.uniform(0.0, 2.0 * pi)
    return _sampled(minutes, lambda at: 1.0 + size * sin(2.0 * pi * at / period + phase))


def surge(rng: random.Random, minutes: int) -> Trace:
    """Generate a flat load with one isolated surge, which begins just before the middle of the run."""
    size, start, length = rng.uniform(2.0, 4.0), minutes * rng.uniform(0.46, 0.5), rng.uniform(4.0, 10.0)
    return _sampled(minutes, lambda at: size if start <= at < start + length else 1.0)


SHAPES: dict[str, Callable[[random.Random, int], Trace]] = {
    "waves": waves,
    "irregular": irregular,
    "pulses": pulses,
    "bursts": bursts,
    "sawtooth": sawtooth,
    "slow": slow,
    "surge": surge,
    "event": event,
    "steps": steps,
    "noise": noise,
    "hump": hump,
}


def make_trace(name: str, hours: float = 1.0) -> Trace:
    """Generate the trace named `synthetic:NAME[:SEED]`."""
    shape, _, seed = name.removeprefix(PREFIX).partition(":")
    made = SHAPES[shape](random.Random(f"{shape}:{seed or 1}"), round(60 * hours))
    return Trace(name.replace(":", "-"), made.at, made.rate)


def _evenly_spaced(seconds: float, rates: list[float]) -> Trace:
    return Trace("", [seconds * n for n in range(len(rates))], rates)


def _sampled(minutes: int, rate_at_minute: Callable[[float], float]) -> Trace:
    return _evenly_spaced(10.0, [rate_at_minute(n / 6.0) for n in range(6 * minutes + 1)])
