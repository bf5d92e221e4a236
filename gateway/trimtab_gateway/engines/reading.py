"""What a server reports about its load, in the same terms for every kind. None stands for a value that it lacks."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple


class EngineReading(NamedTuple):
    """One engine's gauges and counters, as of the end of its last step.

    Attributes:
        running: the requests in its batch.
        waiting: those that wait for capacity. Requests that wait for an adapter or a KV transfer do not count.
        kv_usage: the part of its KV cache that running requests hold, from 0 to 1.
        slots: the most requests that it runs at once.
        itl_count: the intervals between output tokens since it started.
        itl_seconds: their sum.
        prefill_tokens: the uncached input tokens of the requests that it has finished since it started.
        prefill_seconds: the time of their prefills, without the wait in its queue.
    """

    running: float | None = None
    waiting: float | None = None
    kv_usage: float | None = None
    slots: float | None = None
    itl_count: float | None = None
    itl_seconds: float | None = None
    prefill_tokens: float | None = None
    prefill_seconds: float | None = None


class Reading(NamedTuple):
    """One server's report.

    Attributes:
        engines: one for each data-parallel rank, in their order; empty if the server reports no load.
        loaded_models: the listed names of the models in memory, if the server loads them on demand.
        load_ends_requests: whether a load fails the requests for the model that it evicts, instead of awaiting them.
        assumed_slots: the default slots of a kind that reports neither its slots nor its queue.
        is_asleep: whether it has been put to sleep, so that a request would hang.
    """

    engines: Sequence[EngineReading] = ()
    loaded_models: frozenset[str] | None = None
    assumed_slots: int | None = None
    is_asleep: bool | None = None
    load_ends_requests: bool = False


class Setup(NamedTuple):
    """What rarely changes about a server. On Kubernetes, the presets define the same values in PromQL.

    Attributes:
        cache_tokens: the size of its prefix cache over all engines; None if it is unknown.
        engines: its data-parallel ranks, which is 1 if it has none; None if that is unknown.
        is_asleep: whether it has been put to sleep, so that a request would not wake it.
    """

    cache_tokens: int | None = None
    engines: int | None = None
    is_asleep: bool = False


def combine(readings: Sequence[EngineReading]) -> EngineReading:
    """Return the reading of several ranks that the gateway treats as one engine."""
    total = EngineReading(*map(_total, zip(*readings, strict=True)))
    return total if total.kv_usage is None else total._replace(kv_usage=total.kv_usage / len(readings))


def _total(values: Iterable[float | None]) -> float | None:
    """Return the sum, or None if a value is missing."""
    total = 0.0
    for value in values:
        if value is None:
            return None
        total += value
    return total
