"""Read request rates over time from the formats of public traces."""

from __future__ import annotations

import csv
from bisect import bisect_right
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

BIN_SECONDS = 60.0


@dataclass(frozen=True)
class Trace:
    """A request rate over time: `rate` times `scale` at the times `at`, interpolated linearly. Call it with a time."""

    name: str
    at: list[float]
    rate: list[float]
    scale: float = 1.0

    def scaled_to_mean(self, rate: float) -> Trace:
        """Return the same shape, scaled to this mean in requests/s."""
        mean = sum(self.rate) / len(self.rate)
        return replace(self, scale=rate / mean if mean > 0.0 else 1.0)

    def truncated(self, hours: float) -> Trace:
        """Return the first hours of the trace."""
        end = bisect_right(self.at, hours * 3600.0)
        return replace(self, at=self.at[:end], rate=self.rate[:end])

    def extended(self, hours: float) -> Trace:
        """Return the trace lengthened to this duration, by playing it alternately backwards and forwards."""
        at, rate = list(self.at), list(self.rate)
        while 0.0 < at[-1] < hours * 3600.0:
            end = at[-1]
            at += [2.0 * end - time for time in reversed(at[:-1])]
            rate += reversed(rate[:-1])
        return replace(self, at=at, rate=rate).truncated(hours)

    @property
    def seconds(self) -> float:
        """The duration of the trace."""
        return self.at[-1]

    def __call__(self, seconds: float) -> float:
        index = min(max(bisect_right(self.at, seconds) - 1, 0), len(self.at) - 2)
        share = (seconds - self.at[index]) / (self.at[index + 1] - self.at[index])
        share = min(max(share, 0.0), 1.0)
        return self.scale * (self.rate[index] + share * (self.rate[index + 1] - self.rate[index]))


def read_trace(path: Path, hours: float) -> Trace:
    """Read the first hours of a trace: rows of `t_s,req_per_s`, one `TIMESTAMP` per request, or one rate per second."""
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
    """Count arrivals per minute, and return the midpoint and the rate of each bin."""
    first = min(instants)
    counts = [0] * (int((max(instants) - first) / BIN_SECONDS) + 1)
    for instant in instants:
        counts[int((instant - first) / BIN_SECONDS)] += 1
    counts = counts[:-1]  # the last bin is incomplete
    return [BIN_SECONDS * (n + 0.5) for n in range(len(counts))], [c / BIN_SECONDS for c in counts]
