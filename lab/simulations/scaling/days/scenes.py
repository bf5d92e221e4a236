"""The days to simulate: a kind of server, one day of a trace, and the size of its peak."""

import re
from argparse import ArgumentTypeError
from dataclasses import replace
from enum import StrEnum
from itertools import cycle, product
from math import ceil
from pathlib import Path
from typing import NamedTuple

from lab.models.servers.profile import ServerProfile
from lab.simulations.scaling.controls import INITIAL_UTILISATION
from lab.simulations.scaling.profiles import CACHE_BOUND, cpu_server, gpu_web_server
from lab.simulations.scaling.scene import HOUR, Load, Mix, Scene, tick_times
from lab.simulations.scaling.traces import read_trace

DAY = 24.0 * HOUR
CONSTANT = "constant"
"""The name of the trace that needs no file."""
DAY_FORMAT = "KIND:TRACE:DAY:PEAK:ROUTE"
MIN_REPLICAS = 2
MAX_REPLICAS_PER_PEAK = 2.5


class ServerKind(NamedTuple):
    """A server, and its load when six replicas without the gateway just meet the SLO.

    Args:
        capacity_rps: recorded from a load test, so that a day's requests stay the same across revisions.
        capacity_running: the mean running requests at that rate, if the server has such a gauge.
    """

    profile: ServerProfile
    capacity_rps: float
    capacity_running: float | None = None


KINDS = {
    "cpu": ServerKind(cpu_server(2.0, 10.0, 1), 0.4),
    "gpu": ServerKind(gpu_web_server(3.0, 10.0, 1, 0.1), 0.28865477),
    "slow-gpu": ServerKind(gpu_web_server(9.0, 30.0, 1, 0.1), 0.0962),
    "llm": ServerKind(replace(CACHE_BOUND, output_tokens=1200.0), 0.66, 18.0),
}


class Route(StrEnum):
    """How requests reach the servers: through a plain load balancer, the gateway, or the gateway with `admission`."""

    DIRECT = "direct"
    GATEWAY = "gateway"
    ADMISSION = "admission"


class Day(NamedTuple):
    """Day `number` of a trace, counted from 0, and scaled so that its highest rate needs `peak_replicas`."""

    kind: str
    trace: str
    number: int
    peak_replicas: int
    route: Route

    @property
    def has_gateway(self) -> bool:
        """Whether requests wait in the gateway's queue."""
        return self.route is not Route.DIRECT

    def __str__(self) -> str:
        return f"{self.kind}:{self.trace}:{self.number}:{self.peak_replicas}:{self.route}"


TRACES = ("servegen_m-large_mix", "servegen_m-small_mix", "nab_taxi")
HELD_OUT_DAYS = range(10, 14)
"""All days that every trace has after the ten that are for tuning."""
FLEETS = (
    ("gpu", 8, Route.DIRECT),
    ("gpu", 8, Route.GATEWAY),
    ("llm", 8, Route.DIRECT),
    ("slow-gpu", 24, Route.GATEWAY),
    ("cpu", 8, Route.DIRECT),
    ("cpu", 8, Route.GATEWAY),
)
"""Each fleet's kind, peak and route. The fleets take the days in turn, so that no day is chosen by its result."""
REAL_DAYS = tuple(
    Day(kind, trace, number, peak, route)
    for (trace, number), (kind, peak, route) in zip(product(TRACES, HELD_OUT_DAYS), cycle(FLEETS))
)
ADMISSION_DAYS = tuple(day._replace(route=Route.ADMISSION) for day in REAL_DAYS if day.has_gateway)
CONSTANT_DAY = Day("gpu", CONSTANT, 0, 8, Route.GATEWAY)
DEFAULT_DAYS = (*REAL_DAYS, *ADMISSION_DAYS, CONSTANT_DAY)


def parse_day(text: str) -> Day:
    """Parse a day from the command line."""
    match = re.fullmatch(rf"([^:]+):([^:]+):(\d+):([1-9]\d*):({'|'.join(Route)})", text)
    if match is None:
        raise ArgumentTypeError(f'invalid day "{text}"; expected {DAY_FORMAT}, such as {CONSTANT_DAY}')
    kind, trace, number, peak, route = match.groups()
    if kind not in KINDS:
        raise ArgumentTypeError(f'unknown kind "{kind}"; expected one of {", ".join(KINDS)}')
    if kind == "llm" and route != Route.DIRECT:
        raise ArgumentTypeError("an LLM behind the gateway is not modelled; use the route direct")
    return Day(kind, trace, int(number), int(peak), Route(route))


def build_scene(day: Day, traces: Path | None, seed: int, seconds: float = DAY, *, from_trough: bool = False) -> Scene:
    """Return the scene for `seconds` from the start of a day, or from its lowest rate.

    Raises:
        OSError: the trace cannot be read.
        ValueError: the trace is malformed, or has no traffic for the period.
    """
    rates = _read_rates(day, traces, seconds, from_trough=from_trough)
    peak_rate = max(rates, default=0.0)
    if not peak_rate:
        raise ValueError("no requests in that period")
    needed = [day.peak_replicas * rate / peak_rate for rate in rates]
    kind = KINDS[day.kind]
    mix = Mix(kind.profile.input_tokens, kind.profile.output_tokens)
    return Scene(
        kind.profile,
        [Load(kind.capacity_rps * replicas, mix) for replicas in needed],
        initial_replicas=max(ceil(needed[0] / INITIAL_UTILISATION), MIN_REPLICAS),
        seed=seed,
        min_replicas=MIN_REPLICAS,
        max_replicas=ceil(MAX_REPLICAS_PER_PEAK * day.peak_replicas),
        needed_replicas=needed,
    )


def build_previous_scene(day: Day, traces: Path | None, seed: int, seconds: float) -> Scene | None:
    """Return the day before, scaled to the same peak and with other requests; None on a trace's first day."""
    if day.trace != CONSTANT and not day.number:
        return None
    return build_scene(day._replace(number=day.number - 1), traces, seed + 1, seconds)


def _read_rates(day: Day, traces: Path | None, seconds: float, *, from_trough: bool) -> list[float]:
    """Return the trace's rate at each tick."""
    if day.trace == CONSTANT:
        return [1.0] * len(tick_times(seconds))
    if traces is None:
        raise ValueError(f"pass --traces with the folder of {day.trace}.csv")
    trace = read_trace(traces / f"{day.trace}.csv")
    last_step_seconds = trace.at[-1] - trace.at[-2]
    covered_seconds = trace.seconds + last_step_seconds
    start = day.number * DAY
    if start + seconds > covered_seconds:
        raise ValueError(f"the trace covers only {covered_seconds / HOUR:g} hours, and its first day is 0")
    if from_trough:
        starts = (start + at for at in tick_times(seconds) if start + at + seconds <= covered_seconds)
        start = min(starts, key=trace, default=start)
    return [trace(start + at) for at in tick_times(seconds)]
