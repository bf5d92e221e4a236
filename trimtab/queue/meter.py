"""Queue metrics: read the counters in your own Redis pipeline, and compute rates from two readings.

inspect_command() -> your Redis client -> parse_inspection() -> Inspection
between(before, after) -> Window or Discontinuity
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from trimtab.contract import Keys
from trimtab.errors import QueueError
from trimtab.queue.counters import MONOTONIC, Counters, Inspection, bucket_bound_seconds, inspection
from trimtab.queue.protocol import script


def inspect_command(policy: str, name: str = "model_requests", default_limit: int = 5) -> tuple[str | int, ...]:
    """Build the read-only Redis command that inspects a queue, for `pipeline.execute_command(*command)`.

    Parse its reply with `parse_inspection`. The reply has only text and integers, so decoding clients work. It uses
    EVAL, because a pipeline cannot recover from a failed EVALSHA.

    Args:
        policy: `namespace/name`.
        name: of the queue.
        default_limit: what `Inspection.limit` says while no limit is set.
    """
    keys = Keys(policy)
    names = keys.queue(name).script_keys(keys.queue_limit(name))
    return "EVAL", script("inspect").text.decode(), len(names), *names, default_limit


def parse_inspection(reply: Any) -> Inspection:
    """Parse and validate the reply of `inspect_command` into a snapshot of the queue.

    Args:
        reply: of `inspect_command`, as bytes or text.

    Raises:
        QueueError: the reply is malformed, or is an error from the pipeline.
    """
    if isinstance(reply, Exception):
        raise QueueError(f"no counters: {reply}") from reply
    try:
        seen = inspection(reply)
    except (ValueError, TypeError, AttributeError, OverflowError) as error:
        raise QueueError(f"no reply of inspect: {error}") from error
    numbers = [getattr(seen.counters, name) for name in (*MONOTONIC, *SUMS, "at")]
    if min(seen.waiting, seen.delayed, seen.in_flight, seen.dead, *numbers) < 0 or not math.isfinite(sum(numbers)):
        raise QueueError("no reply of inspect: a number is below 0 or not finite")
    return seen


@dataclass(frozen=True, slots=True)
class Discontinuity:
    """The result for two readings that cannot be compared. `reason` says why."""

    reason: str


@dataclass(frozen=True, slots=True)
class Window:
    """What happened between two readings. Counts are exact; times are seconds of the server's clock.

    Attributes:
        seconds: its length, above 0.
        mean_in_flight: requests in flight, averaged over the time.
        mean_slots: the same, weighted by cost.
        mean_wait_seconds: from enqueue to start, over the starts; None without any.
        mean_service_seconds: from start to completion, over the completions; None without any.
        service: completions by bucket of their service time; see `bucket_bound_seconds`.
    """

    seconds: float
    arrivals: int
    starts: int
    completions: int
    failures: int
    lost: int
    released: int
    retries: int
    dead: int
    requeued: int
    expired: int
    cancelled: int
    refused: int
    mean_in_flight: float
    mean_slots: float
    mean_wait_seconds: float | None
    mean_service_seconds: float | None
    service: Mapping[int, int] = field(default_factory=dict)

    @property
    def arrivals_per_second(self) -> float:
        """The rate of accepted requests, excluding those refused by a full queue."""
        return self.arrivals / self.seconds

    @property
    def starts_per_second(self) -> float:
        """The rate at which attempts started."""
        return self.starts / self.seconds

    @property
    def completions_per_second(self) -> float:
        """The rate at which requests completed."""
        return self.completions / self.seconds

    def service_quantile_seconds(self, quantile: float) -> float | None:
        """Estimate a quantile (0 to 1) of the window's service times, or return None without completions.

        It is interpolated logarithmically within a bucket, so it is accurate to the bucket's width of 19%.
        """
        rank = quantile * sum(self.service.values())
        seen = 0.0
        for bucket, count in sorted(self.service.items()):
            if count and seen + count >= rank:
                low, high = (0.0, bucket_bound_seconds(0)) if bucket == 0 else _bucket_bounds(bucket)
                part = (rank - seen) / count
                return high * part if bucket == 0 else low * (high / low) ** part
            seen += count
        return None


def _bucket_bounds(bucket: int) -> tuple[float, float]:
    """Return the lower and upper bound in seconds of a service time histogram bucket."""
    return bucket_bound_seconds(bucket - 1), bucket_bound_seconds(bucket)


def between(before: Inspection, after: Inspection) -> Window | Discontinuity:
    """Compute the counts, rates and means between two readings of one queue.

    Return a `Discontinuity` if the clock did not advance, the counters were reset, or a counter decreased, as after a
    failover to a lagging replica.
    """
    old, new = before.counters, after.counters
    seconds = after.at - before.at
    if seconds <= 0:
        return Discontinuity("no time passed" if seconds == 0 else f"the server's clock went back by {-seconds:.3f} s")
    if old.since != new.since and old != Counters():  # of an unused queue nothing can have been lost
        return Discontinuity("the counters began anew")
    counts = {name: getattr(new, name) - getattr(old, name) for name in MONOTONIC}
    service = {
        bucket: new.service.get(bucket, 0) - old.service.get(bucket, 0) for bucket in {*old.service, *new.service}
    }
    sums = {name: getattr(new, name) - getattr(old, name) for name in SUMS}
    for name, value in (*counts.items(), *sums.items(), *((f"service:{bucket}", n) for bucket, n in service.items())):
        if value < -ROUNDING_SECONDS:
            return Discontinuity(f"the counter {name} fell by {-value:g}")
    starts, completions = counts["starts"], counts["completions"]
    return Window(
        seconds=seconds,
        **counts,
        mean_in_flight=max(0.0, sums["inflight_seconds"]) / seconds,
        mean_slots=max(0.0, sums["slots_seconds"]) / seconds,
        mean_wait_seconds=max(0.0, sums["waited_seconds"]) / starts if starts else None,
        mean_service_seconds=max(0.0, sums["service_seconds"]) / completions if completions else None,
        service={bucket: count for bucket, count in sorted(service.items()) if count},
    )


SUMS: Sequence[str] = ("inflight_seconds", "slots_seconds", "waited_seconds", "service_seconds")
ROUNDING_SECONDS = 1e-6
"""Sums are whole milliseconds or microseconds; as floating-point seconds they may seem to fall by less than this."""
