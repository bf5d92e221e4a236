"""A request rate over time."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, replace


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
