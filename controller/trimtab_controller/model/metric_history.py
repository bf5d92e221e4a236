"""What a service's Prometheus remembers: one column of figures for each thing that was asked, one figure a minute."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from math import nan

MINUTE = 60


class Column(StrEnum):
    """Sums over the service's instances, unless it says otherwise. Base units."""

    ASKED = "asked"
    """Replicas of the workload, with those that still start, as kube-state-metrics has them."""
    RUNNING = "running"
    """Instances that were scraped, or that Prometheus tried to scrape."""
    SERVING = "serving"
    """Those that answered."""
    LAST_ROUND = "lastRound"
    """Instances of the last scrape interval alone: without one that has just gone, but also without one whose scrape was late."""
    RATE = "rate"
    """Requests finished per second."""
    FAILED = "failed"
    """Those of them that failed."""
    WAITING = "waiting"
    """Requests that waited inside the servers."""
    IN_FLIGHT = "inFlight"
    """Requests inside the servers."""
    PROMPT = "promptTokens"
    """Tokens read per second."""
    ANSWER = "answerTokens"
    """Tokens written per second."""
    TTFT = "ttft"
    """Time to the first token at the SLO's quantile, of all requests together."""
    ITL = "itl"
    """Time between two tokens, at the quantile of all tokens: what a policy is steered by."""
    PACE = "pace"
    """Time between two tokens, of a request: at the quantile of the requests where the server tells it, else the mean."""
    ITL_MEAN = "itlMean"
    """Mean time between two tokens."""
    QUANTILE = "latencyQuantile"
    """Response time, likewise."""
    MEAN = "latency"
    """Mean response time."""
    GPUS = "gpus"
    """GPUs that one instance requests, as kube-state-metrics has them."""
    CPU = "cpu"
    """Mean of the instances, as a ratio of the limit (else of the request)."""
    CPU_USED = "cpuUsed"
    """Of all instances, as a ratio of what their pods request: what an HPA goes by."""


@dataclass(frozen=True, slots=True)
class MetricHistory:
    """One service's history.

    Args:
        begins: the end of its first minute, seconds since the epoch; a multiple of 60.
        columns: all of one length; NaN where Prometheus had nothing.
    """

    policy: str
    begins: int
    columns: Mapping[Column, Sequence[float]] = field(default_factory=dict)

    @property
    def minutes(self) -> int:
        """How many there are."""
        return max(map(len, self.columns.values()), default=0)

    @property
    def ends(self) -> int:
        """The end of its last minute."""
        return self.begins + MINUTE * (self.minutes - 1)

    def column(self, column: Column) -> Sequence[float]:
        """The figures; all NaN when it was not asked for."""
        return self.columns.get(column) or [nan] * self.minutes

    def known(self, column: Column) -> bool:
        """Whether it has any figure."""
        return any(value == value for value in self.columns.get(column, ()))  # noqa: PLR0124 - NaN is not itself

    def between(self, since: float, until: float) -> MetricHistory:
        """The part of it whose minutes end in this time."""
        first = max(0, -int((self.begins - since) // MINUTE))
        last = max(first, int((until - self.begins) // MINUTE) + 1)
        columns = {column: values[first:last] for column, values in self.columns.items()}
        return MetricHistory(self.policy, self.begins + MINUTE * first, columns)

    def trimmed(self) -> MetricHistory:
        """Without the time before the first request figure, and after the last."""
        known = [n for n, value in enumerate(self.column(Column.RATE)) if value == value]  # noqa: PLR0124
        if not known:
            return MetricHistory(self.policy, self.begins)
        return self.between(self.begins + MINUTE * known[0], self.begins + MINUTE * known[-1])
