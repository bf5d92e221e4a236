"""Collect the demo's results from the load generator's output and the controller's decision log."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class LatencyStats:
    """A request count and its latency percentiles in seconds, which are None if the count is zero."""

    count: int
    p50: float | None
    p95: float | None
    p99: float | None


def percentile(ordered: Sequence[float], quantile: float) -> float | None:
    """Return the nearest-rank percentile (`quantile` from 0 to 1) of sorted values, or None if empty."""
    return ordered[max(0, math.ceil(quantile * len(ordered)) - 1)] if ordered else None


def summarize_latencies(seconds: Iterable[float]) -> LatencyStats:
    """Compute the count, p50, p95 and p99 of the latencies."""
    ordered = sorted(seconds)
    return LatencyStats(len(ordered), *(percentile(ordered, share) for share in (0.50, 0.95, 0.99)))


@dataclass(frozen=True, slots=True)
class Change:
    """A value that the controller changed, and why. `at` is a Unix time, or 0 if the record has none."""

    at: float
    field: str
    before: float | str | None
    after: float | str | None
    reason: str

    @property
    def is_weight(self) -> bool:
        """Whether the changed value is an endpoint's weight."""
        return self.field.startswith("weight")

    @property
    def moves_limit(self) -> bool:
        """Whether an existing concurrency limit changed. Setting the first limit does not count."""
        return self.field == "limit" and self._moved()

    @property
    def moves_bounds(self) -> bool:
        """Whether an existing `minReplicas` or `maxReplicas` of the HPA changed."""
        return self.field in {"minReplicas", "maxReplicas"} and self._moved()

    def _moved(self) -> bool:
        return self.before is not None and self.after is not None and self.before != self.after


@dataclass
class DemoResults:
    """The requests and decisions collected so far.

    Attributes:
        requests: the rows written by `lab.load`, for all load balancers.
        began_at: the Unix time at which the load started; None until then.
        load_cpu: the cores that the load generator used; None until it exits.
        changes: every value that the controller changed, in order.
    """

    requests: list[dict[str, Any]] = field(default_factory=list)
    began_at: float | None = None
    load_cpu: float | None = None
    changes: list[Change] = field(default_factory=list)

    def add_load_row(self, row: dict[str, Any]) -> None:
        """Record one output row of the load generator."""
        match row["kind"]:
            case "start":
                self.began_at = row["at"]
            case "end":
                self.load_cpu = row["cpu"]
            case _:
                self.requests.append(row)

    def since_start(self, at: float) -> float | None:
        """Convert a Unix time to seconds since the load started; return None if either is unknown."""
        return round(at - self.began_at, 1) if at and self.began_at is not None else None

    def add_log_record(self, record: dict[str, Any]) -> None:
        """Record the changes in one controller log record, ignoring records that are not decisions."""
        if record.get("event") != "decision":
            return
        at = _parse_timestamp(record.get("ts") or record.get("timestamp") or record.get("at"))
        for change in record.get("changes", ()):
            self.changes.append(
                Change(at, change["field"], change["before"], change["after"], str(change.get("reason", "")))
            )

    def latency_stats(self, side: str, phases: Iterable[str], since: float = -math.inf) -> LatencyStats:
        """Return one load balancer's latency percentiles in these phases, from `since` seconds into the run."""
        wanted = set(phases)
        rows = (r for r in self.requests if r["side"] == side and r["phase"] in wanted and r["due"] >= since)
        return summarize_latencies(row["seconds"] for row in rows)

    def count_failed(self, side: str, phases: Iterable[str]) -> int:
        """Count one load balancer's requests in these phases that failed or timed out."""
        wanted = set(phases)
        rows = (r for r in self.requests if r["side"] == side and r["phase"] in wanted)
        return sum(row["status"] != 200 and not row.get("unfinished") for row in rows)

    def count_unfinished(self, side: str) -> int:
        """Count one load balancer's requests that were still in flight when the load ended."""
        return sum(row["side"] == side and bool(row.get("unfinished")) for row in self.requests)

    def send_delay_stats(self) -> LatencyStats:
        """Return the percentiles of the delay between a request's scheduled and actual send time."""
        return summarize_latencies(row["late"] for row in self.requests)

    def endpoint_stats(self, endpoint: str, since: float) -> tuple[int, float | None]:
        """Return the count and mean latency of an endpoint's responses to requests scheduled after `since`."""
        seconds = [
            row["seconds"]
            for row in self.requests[-3000:]
            if row["endpoint"] == endpoint and row["due"] >= since and row["status"]
        ]
        return len(seconds), sum(seconds) / len(seconds) if seconds else None


class JsonLinesTail:
    """Follows a growing JSON Lines file. An incomplete line is held back, and an invalid one is skipped."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._rest = b""

    def read(self) -> list[dict[str, Any]]:
        """Return the JSON objects appended since the previous call."""
        try:
            with self._path.open("rb") as file:
                file.seek(self._offset)
                added = file.read()
        except FileNotFoundError:
            return []
        self._offset += len(added)
        *lines, self._rest = (self._rest + added).split(b"\n")
        objects = []
        for line in lines:
            try:
                value = json.loads(line)
            except ValueError:
                continue
            if isinstance(value, dict):
                objects.append(value)
        return objects


def _parse_timestamp(stamp: Any) -> float:
    if isinstance(stamp, int | float):
        return float(stamp)
    try:
        return datetime.fromisoformat(str(stamp)).timestamp()
    except ValueError:
        return 0.0
