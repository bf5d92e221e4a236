"""What Prometheus answers to the queries of the presets `vllm`, `tgi` and `fastapi` about simulated servers, from their scrapes in the policy's window."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf

from bench.scaling.server import ITL_BUCKETS, TTFT_BUCKETS, Kind, Scrape
from bench.scaling.service import Replica, Seeing
from trimtab_controller.model.sample import DEMAND_SIGNALS, Absent, Sample, Signal, classify_sample
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.policy.signals import Signals

LOOKBACK_SECONDS = 300.0
"""So long the last scrape of a series answers for now."""
CPU_SECONDS = 120.0
"""What `presets/kubernetes.yaml` asks for."""
NO_SERIES, IDLE = Absent("no series answered"), Absent("idle: no requests in the window")


def newest(pods: Iterable[Replica], at: float) -> list[Scrape]:
    """The last scrape of each, as an instant vector has them."""
    return [pod.scrapes[-1] for pod in pods if pod.scrapes and pod.scrapes[-1].at > at - LOOKBACK_SECONDS]


def spread(scrapes: Sequence[Scrape], at: float, window: float) -> float:
    """What an increase between the first and the last scrape in a window becomes as a `rate()`: per second of the window, reaching a little past them."""
    first, last = scrapes[0].at, scrapes[-1].at
    between = (last - first) / (len(scrapes) - 1)
    most = 1.1 * between
    to_start, to_end = first - (at - window), at - last
    grown = scrapes[-1].finished - scrapes[0].finished
    # A counter is not taken to have been below zero.
    zero = (last - first) * scrapes[0].finished / grown if grown else inf
    reach = last - first
    reach += min(to_start if to_start < most else between / 2.0, zero) + (to_end if to_end < most else between / 2.0)
    return reach / (last - first) / window


def quantile(share: float, bounds: Sequence[float], before: Sequence[float], after: Sequence[float]) -> float:
    """`histogram_quantile` over the increase of each bucket."""
    counts = [b - a for a, b in zip(before, after, strict=True)]
    rank, seen = share * sum(counts), 0.0
    for number, count in enumerate(counts[:-1]):
        if seen + count >= rank:
            low = bounds[number - 1] if number else 0.0
            return low + (bounds[number] - low) * (rank - seen) / count
        seen += count
    return bounds[-1]


OF_ALL = (Signal.RATE, Signal.LATENCY, Signal.IN_FLIGHT, Signal.ERRORS)
OF_LLM = (*OF_ALL, Signal.TTFT, Signal.ITL, Signal.QUEUE, *DEMAND_SIGNALS)
OF_ANSWERS = (*OF_ALL, Signal.LATENCY_QUANTILE, Signal.QUEUE, Signal.ARRIVED)
OF_WEB = (*OF_ALL, Signal.LATENCY_QUANTILE, Signal.CPU, Signal.ARRIVED)


def signals(pod: Replica, at: float, asked: Signals, kind: Kind) -> dict[Signal, Sample]:
    """The samples of one instance."""
    window = asked.window
    defined = OF_WEB if kind.cores else OF_ANSWERS if kind.ttft == inf else OF_LLM
    if not newest([pod], at):
        return dict.fromkeys(defined, NO_SERIES)
    last = pod.scrapes[-1]
    inside = last.running + last.waiting
    found: dict[Signal, float | None] = {
        Signal.QUEUE: last.waiting,
        Signal.IN_FLIGHT: inside,
        Signal.ARRIVED: last.finished + last.refused + (0 if kind.cores else inside),
    }
    recent = [scrape for scrape in pod.scrapes if at - window < scrape.at <= at]
    if len(recent) > 1:
        first, each = recent[0], spread(recent, at, window)
        finished, refused = last.finished - first.finished, last.refused - first.refused
        found[Signal.RATE], found[Signal.ERRORS] = (finished + refused) * each, refused / max(finished + refused, 1)
        found[Signal.LATENCY] = (last.seconds - first.seconds) / finished if finished else None
        if finished:
            found[Signal.IN_FLIGHT] = (last.seconds - first.seconds) * each
        times = quantile(0.95, TTFT_BUCKETS, first.times, last.times) if first.times != last.times else None
        found[Signal.LATENCY_QUANTILE if kind.ttft == inf else Signal.TTFT] = times
        tokens = last.tokens - first.tokens
        found[Signal.TOKENS] = tokens * each
        found[Signal.ITL_MEAN] = (last.token_seconds - first.token_seconds) / tokens if tokens else None
        found[Signal.ITL] = quantile(0.95, ITL_BUCKETS, first.itl, last.itl) if tokens else None
    recent = [scrape for scrape in pod.scrapes if at - CPU_SECONDS < scrape.at <= at]
    if kind.cores and at - pod.ready_at >= CPU_SECONDS and len(recent) > 1:
        first = recent[0]
        found[Signal.CPU] = (last.cpu_seconds - first.cpu_seconds) / (last.at - first.at) / kind.cores
    return {
        signal: NO_SERIES if signal not in found else _sample(found[signal], at - last.at, asked.freshFor)
        for signal in defined
    }


def _sample(value: float | None, age: float, fresh_seconds: float) -> Sample:
    return IDLE if value is None else classify_sample(value, age, fresh_for_seconds=fresh_seconds)


def instances(seeing: Seeing, asked: Signals, kind: Kind) -> tuple[Instance, ...]:
    """The fleet as Kubernetes and Prometheus show it."""
    at = seeing.at
    return tuple(
        Instance(
            pod.name,
            f"http://{pod.name}",
            signals(pod, at, asked, kind) if pod.ready_at <= at else {},
            ready=pod.ready_at <= at,
            uid=pod.name,
            created_at=pod.created_at,
            ready_at=pod.ready_at if pod.ready_at <= at else None,
        )
        for pod in seeing.pods
    )
