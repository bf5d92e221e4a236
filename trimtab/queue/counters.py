"""Value types for the counters that the queue's scripts maintain, and their parsers."""

import math
import re
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from trimtab.queue.job import Job

BUCKETS_PER_OCTAVE = 4
"""Resolution of the service time histogram: bucket i ends at 1 ms x 2^(i/4), and bucket 80 is open-ended."""


TOTALS = (
    *("at", "inflight_ms", "extra_ms", "extra", "starts", "completions", "waited_us", "service_us"),
    *("window_at", "window_starts", "prev_at", "prev_starts", "results_slot", "swept_at"),
)
"""What the field `totals` holds, as little-endian doubles in this order; all are whole numbers below 2^53."""


def unpack_totals(packed: bytes) -> dict[str, str]:
    """Unpack the binary `totals` field into decimal strings by counter name."""
    return {name: f"{value:.0f}" for name, value in zip(TOTALS, struct.unpack(f"<{len(TOTALS)}d", packed), strict=True)}


def bucket_bound_seconds(bucket: int) -> float:
    """Return the upper bound of a bucket of the service time histogram."""
    return 0.001 * math.exp2(bucket / BUCKETS_PER_OCTAVE)


@dataclass(frozen=True, slots=True)
class Counters:
    """Totals since the queue was first used; never reset. Two readings and a subtraction give any rate or mean.

    arrivals + requeued = completions + expired + cancelled + dead + waiting + delayed + in flight, and
    starts = completions + failures + lost + released + in flight, at every instant.
    """

    arrivals: int = 0
    starts: int = 0
    completions: int = 0
    failures: int = 0
    """Attempts that a worker reported as failed."""
    lost: int = 0
    """Attempts whose lease ran out."""
    released: int = 0
    """Attempts without an outcome: released unstarted, or cancelled."""
    retries: int = 0
    dead: int = 0
    requeued: int = 0
    expired: int = 0
    cancelled: int = 0
    """Cancelled requests, counted when they end."""
    refused: int = 0
    """Requests that found the queue full."""
    inflight_seconds: float = 0.0
    """Integral of the requests in flight over time, up to `at`."""
    slots_seconds: float = 0.0
    """Integral of the requests in flight over time, weighted by cost."""
    waited_seconds: float = 0.0
    """Sum over the starts of the time since the enqueue."""
    service_seconds: float = 0.0
    """Sum over the completions of the time since the start."""
    at: float = 0.0
    """Unix time, seconds, up to which the integrals go."""
    since: float = 0.0
    """Unix time of the first request that was counted. A change means that the counters were reset."""
    due_starts: int = 0
    """Started deferred requests. `due_done` counts their completions, and `due_seconds` sums their service times."""
    due_done: int = 0
    due_seconds: float = 0.0
    extra: int = 0
    """Sum of charged cost - 1 over the leases: slots in use = leases + extra."""
    service: Mapping[int, int] = field(default_factory=dict)
    """Service-time histogram: bucket -> completions. `bucket_bound_seconds` gives the bounds."""

    @classmethod
    def parse(cls, fields: Mapping[bytes, bytes] | Mapping[str, str]) -> Counters:
        """Parse the counters from the reply of `inspect.lua` or from a raw HGETALL. Missing fields are zero."""
        text: dict[str, str] = {}
        for key, value in fields.items():
            if _decode(key) == "totals" and isinstance(value, bytes):
                text.update(unpack_totals(value))
            else:
                text[_decode(key)] = _decode(value)

        def number(name: str) -> float:
            """Return a counter's value, or 0 if it is missing."""
            return float(text.get(name, 0))

        prefix = "service:"
        service: dict[int, int] = {}
        for key, value in text.items():
            if key.startswith(prefix):  # counters that 0.1 stored may have a bucket -0 beside 0
                bucket = int(key[len(prefix) :])
                service[bucket] = service.get(bucket, 0) + int(value)
        return cls(
            **{name: int(number(name)) for name in _INTEGER_FIELDS},
            inflight_seconds=number("inflight_ms") / 1000,
            slots_seconds=(number("inflight_ms") + number("extra_ms")) / 1000,
            waited_seconds=number("waited_us") / 1e6,
            service_seconds=number("service_us") / 1e6,
            due_seconds=number("due_us") / 1e6,
            at=number("at") / 1000,
            since=number("since") / 1e6,
            service=service,
        )

    def service_quantile_seconds(self, quantile: float) -> float | None:
        """Return the upper bound of the histogram bucket with this service time quantile, or None without data."""
        target = quantile * sum(self.service.values())
        seen = 0
        for bucket in sorted(self.service):
            seen += self.service[bucket]
            if seen >= target:
                return bucket_bound_seconds(bucket)
        return None


MONOTONIC = (
    *("arrivals", "starts", "completions", "failures", "lost", "released", "retries"),
    *("dead", "requeued", "expired", "cancelled", "refused"),
)
"""Fields of `Counters` that only grow."""
_INTEGER_FIELDS = (*MONOTONIC, "due_starts", "due_done", "extra")


def _decode(value: bytes | str) -> str:
    """Return a Redis reply value as a string, decoding it if it is bytes."""
    return value.decode() if isinstance(value, bytes) else value


@dataclass(frozen=True, slots=True)
class Running:
    """A request in flight: its id, the worker that has it, which attempt this is, and for how long it has run.

    `host` is empty and `pid` 0 if the lease does not name them, as that of a worker in another language.
    """

    id: str
    host: str
    pid: int
    attempt: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Due:
    """A group of queued deferred requests that are due at about the same time.

    Attributes:
        at: the due time in Unix seconds. The group includes requests due up to a minute later, or a tenth of the
            remaining time.
        in_time: whether they will finish by then at the current limit; None if it is 0 or nothing has completed.
    """

    at: float
    requests: int
    in_time: bool | None = None


@dataclass(frozen=True, slots=True)
class Inspection:
    """What the queue held at one instant of the server's clock.

    Attributes:
        at: Unix time, seconds.
        waiting: queued requests, including deferred ones.
        limit: in force: the controller's, or the default when that is absent.
        oldest_seconds: how long the first queued request has waited; 0 when nothing waits.
        counters: with both integrals brought up to `at`.
        running: what is in flight, the longest first; at most 100.
        due: the deferred requests, earliest due time first.
        paused: the reason given to `pause`, which makes the limit 0; empty if the queue is not paused.
        outage: why a gateway is holding jobs back; empty if none is.
    """

    at: float
    limit: int
    waiting: int
    delayed: int
    in_flight: int
    slots_in_use: int
    dead: int
    oldest_seconds: float
    counters: Counters
    running: tuple[Running, ...] = ()
    due: tuple[Due, ...] = ()
    paused: str = ""
    outage: str = ""


def _parse_running(lease: bytes | str, now: float) -> Running:
    """Extract the request id, worker, attempt and running time from a lease."""
    job = Job(lease.encode() if isinstance(lease, str) else lease, b"")
    worker = re.fullmatch(rb"\d+:\w+\.([0-9a-f]+)\.[0-9a-f]+\.([^:]*):.*", job.lease, re.DOTALL)
    host, pid = (worker[2].decode(), int(worker[1], 16)) if worker else ("", 0)
    return Running(job.id, host, pid, job.attempt, max(0.0, now - job.started_at))


def _parse_due(text: bytes | str, now: float, limit: int, counters: Counters) -> tuple[Due, ...]:
    """Parse `due_ms:count` groups of deferred requests, and estimate whether each finishes in time at this limit."""
    seconds_per_request = (
        counters.service_seconds / counters.completions / limit if counters.completions and limit else None
    )
    groups = []
    cumulative_requests = 0
    for step in (text.decode() if isinstance(text, bytes) else text).split():
        at, requests = (int(number) for number in step.split(":"))
        cumulative_requests += requests
        in_time = None if seconds_per_request is None else now + cumulative_requests * seconds_per_request <= at / 1000
        groups.append(Due(at / 1000, requests, in_time))
    return tuple(groups)


def inspection(reply: Any) -> Inspection:
    """Parse the reply of `inspect.lua`, extending the in-flight integrals to the time of the reply."""
    now, limit, waiting, delayed, leases, dead, oldest_us = (int(value) for value in reply[:7])
    running_leases: Any = ()
    if len(reply) > 7 and reply[-2] in (b"running", "running"):
        running_leases = reply[-1]
        reply = reply[:-2]
    fields = dict(zip(reply[7::2], reply[8::2], strict=True))
    counters = Counters.parse(fields)
    extra = counters.extra if leases else 0
    if counters.at:
        span = max(0.0, now / 1000 - counters.at)
        counters = replace(
            counters,
            inflight_seconds=counters.inflight_seconds + leases * span,
            slots_seconds=counters.slots_seconds + (leases + extra) * span,
            at=now / 1000,
        )
    return Inspection(
        at=now / 1000,
        limit=limit,
        waiting=waiting,
        delayed=delayed,
        in_flight=leases,
        slots_in_use=leases + extra,
        dead=dead,
        oldest_seconds=max(0.0, now / 1000 - oldest_us / 1e6) if oldest_us else 0.0,
        running=tuple(_parse_running(lease, now / 1000) for lease in running_leases),
        due=_parse_due(fields.get(b"due") or fields.get("due") or b"", now / 1000, limit, counters),
        counters=counters,
        paused=_decode(fields.get(b"paused") or fields.get("paused") or ""),
        outage=_decode(fields.get(b"outage") or fields.get("outage") or ""),
    )
