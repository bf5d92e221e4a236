"""What Prometheus answers for a server, by the presets `fastapi` and `vllm`."""

from bisect import bisect
from collections.abc import Iterable
from itertools import accumulate
from operator import attrgetter
from statistics import fmean

from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.servers import Server
from trimtab_common.signals import Signal
from trimtab_controller.model.sample import IDLE, Fresh, Sample

SCRAPE_SECONDS = 15.0
SPAN_SECONDS = 45.0
"""From the first to the last scrape of the default rate window."""
QUANTILE = 0.95
_ENDED_AT = attrgetter("ended_at")
_RUNNING_AT = attrgetter("running_at")


def quantile(values: Iterable[float]) -> float:
    """Return the value at the default SLO's quantile."""
    ordered = sorted(values)
    return ordered[int(QUANTILE * len(ordered))]


def scrape(scene: LimitScene, server: Server, now: float, age_seconds: float) -> dict[Signal, Sample]:
    """Return a server's signals, given the age of its last scrape."""
    end = now - age_seconds
    finished = bisect(server.responses, end, key=_ENDED_AT)
    calls = server.responses[bisect(server.responses, end - SPAN_SECONDS, key=_ENDED_AT) : finished]
    latencies = [call.seconds for call in calls]
    values = {
        Signal.RATE: len(calls) / SPAN_SECONDS,
        Signal.IN_FLIGHT: sum(latencies) / SPAN_SECONDS or server.in_flight,
        Signal.ARRIVED: finished,
        Signal.LATENCY: fmean(latencies) if calls else None,
        Signal.LATENCY_QUANTILE: quantile(latencies) if calls else None,
        Signal.ERRORS: sum(call.status >= 500 for call in calls) / len(calls) if calls else None,
    }
    if scene.token_seconds:
        values |= _read_llm(scene, server, end, finished)
    return {signal: IDLE if value is None else Fresh(value, age_seconds) for signal, value in values.items()}


def _read_llm(scene: LimitScene, server: Server, end: float, finished: int) -> dict[Signal, float | None]:
    start = end - SPAN_SECONDS
    calls = server.started[
        bisect(server.started, start, key=_RUNNING_AT) : bisect(server.started, end, key=_RUNNING_AT)
    ]
    current = bisect(server.stretches, end, key=_ENDED_AT)
    in_flight = server.stretches[current].in_flight if current < len(server.stretches) else server.in_flight
    stretches = server.stretches[bisect(server.stretches, start, key=_ENDED_AT) : current]
    stretches.sort(key=attrgetter("itl_seconds"))
    cumulative_tokens = list(accumulate(each.tokens for each in stretches))
    tokens = max(cumulative_tokens, default=0.0)
    return {
        Signal.IN_FLIGHT: in_flight,
        Signal.QUEUE: max(in_flight - scene.slots, 0),
        Signal.ARRIVED: finished + in_flight,
        Signal.TOKENS: tokens / SPAN_SECONDS,
        Signal.TTFT: quantile(call.ttft_seconds for call in calls) if calls else None,
        Signal.ITL: stretches[bisect(cumulative_tokens, QUANTILE * tokens)].itl_seconds if tokens else None,
        Signal.ITL_MEAN: sum(each.tokens * each.itl_seconds for each in stretches) / tokens if tokens else None,
    }
