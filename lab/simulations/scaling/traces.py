"""A request rate over time."""

import csv
from bisect import bisect_right
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path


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

    @property
    def seconds(self) -> float:
        """The duration of the trace."""
        return self.at[-1]

    def __call__(self, seconds: float) -> float:
        index = min(max(bisect_right(self.at, seconds) - 1, 0), len(self.at) - 2)
        share = (seconds - self.at[index]) / (self.at[index + 1] - self.at[index])
        share = min(max(share, 0.0), 1.0)
        return self.scale * (self.rate[index] + share * (self.rate[index + 1] - self.rate[index]))


def read_trace(path: Path) -> Trace:
    """Read the columns `t_s` and `req_per_s` of a CSV file. The first row becomes time 0.

    Raises:
        ValueError: the file is malformed.
    """
    times: list[float] = []
    rates: list[float] = []
    with path.open(newline="", encoding="utf-8-sig") as file:
        reader = csv.DictReader(file, restval="")
        if not {"t_s", "req_per_s"} <= set(reader.fieldnames or ()):
            raise ValueError("expected the columns t_s and req_per_s")
        for row in reader:
            at = float(row["t_s"])
            rate = float(row["req_per_s"])
            previous_at = times[-1] if times else -inf
            if not (previous_at < at < inf and 0.0 <= rate < inf):
                raise ValueError(f"line {reader.line_num}: expected an increasing t_s, and a finite rate of at least 0")
            times.append(at)
            rates.append(rate)
    if len(times) < 2:
        raise ValueError("expected at least two rows")
    return Trace(path.stem, [at - times[0] for at in times], rates)
