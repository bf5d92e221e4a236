"""Request rates over time from the formats in which public traces come."""

from __future__ import annotations

import csv
from bisect import bisect_right
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

BIN_SECONDS = 60.0


@dataclass(frozen=True)
class Trace:
    """Requests/s at instants `at`, linear in between, times `scale`. Only the shape counts: `scaled_to_mean` gives it a size."""

    name: str
    at: list[float]
    rate: list[float]
    scale: float = 1.0

    def scaled_to_mean(self, rate: float) -> Trace:
        """The same shape with so many requests/s on average."""
        mean = sum(self.rate) / len(self.rate)
        return replace(self, scale=rate / mean if mean > 0.0 else 1.0)

    def truncated(self, hours: float) -> Trace:
        """Its first hours."""
        end = bisect_right(self.at, hours * 3600.0)
        return replace(self, at=self.at[:end], rate=self.rate[:end])

    @property
    def seconds(self) -> float:
        return self.at[-1]

    def __call__(self, seconds: float) -> float:
        index = min(max(bisect_right(self.at, seconds) - 1, 0), len(self.at) - 2)
        share = (seconds - self.at[index]) / (self.at[index + 1] - self.at[index])
        share = min(max(share, 0.0), 1.0)
        return self.scale * (self.rate[index] + share * (self.rate[index + 1] - self.rate[index]))


def read_trace(path: Path, hours: float) -> Trace:
    """A trace: rows of `t_s,req_per_s`, one `TIMESTAMP` a request, or one rate a second; cut after so many hours."""
    with path.open(newline="") as file:
        header = file.readline()
        rows = (
            [r for r in csv.reader(file) if r]
            if "," in header
            else [[line.strip()] for line in [header, *file] if line.strip()]
        )
    if header.startswith("t_s,"):
        at, rate = [float(r[0]) for r in rows], [float(r[1]) for r in rows]
    elif header.startswith("TIMESTAMP"):
        at, rate = _bin_arrivals([datetime.fromisoformat(r[0][:26]).timestamp() for r in rows])
    else:
        per_second = [float(r[0]) for r in rows]
        at, rate = [float(s) for s in range(len(per_second))], per_second
    return Trace(path.name, [a - at[0] for a in at], rate).truncated(hours)


def _bin_arrivals(instants: list[float]) -> tuple[list[float], list[float]]:
    first = min(instants)
    counts = [0] * (int((max(instants) - first) / BIN_SECONDS) + 1)
    for instant in instants:
        counts[int((instant - first) / BIN_SECONDS)] += 1
    counts = counts[:-1]  # the last one is not full
    return [BIN_SECONDS * (n + 0.5) for n in range(len(counts))], [c / BIN_SECONDS for c in counts]
