"""A service's history from Prometheus: one column for each metric, with one value per minute."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from math import nan

MINUTE = 60


class Column(StrEnum):
    """The metrics of a history, in base units. They are sums over the instances unless stated otherwise."""

    ASKED = "asked"
    """The workload's requested replicas, including those still starting, from kube-state-metrics."""
    RUNNING = "running"
    """Instances that were scraped, or that Prometheus tried to scrape."""
    SERVING = "serving"
    """Instances whose scrape succeeded."""
    LAST_ROUND = "lastRound"
    """Instances scraped within the last scrape interval. It drops a removed one at once, but also one scraped late."""
    RATE = "rate"
    """Requests finished per second."""
    FAILED = "failed"
    """Failed requests per second."""
    WAITING = "waiting"
    """Requests that waited inside the servers."""
    IN_FLIGHT = "inFlight"
    """Requests inside the servers."""
    PROMPT = "promptTokens"
    """Input tokens per second."""
    ANSWER = "answerTokens"
    """Output tokens per second."""
    CACHE_QUERIES = "cacheQueries"
    """Input tokens per second that were looked up in the prefix cache."""
    CACHE_HITS = "cacheHits"
    """Input tokens per second that were found in the prefix cache."""
    TTFT = "ttft"
    """Time to the first token at the SLO's quantile, of all requests together."""
    ITL = "itl"
    """Inter-token latency at the SLO's quantile of all tokens, which is what a policy acts on."""
    PACE = "pace"
    """Time per output token of a request, at the SLO's quantile if the server exports that, or else the mean."""
    ITL_MEAN = "itlMean"
    """Mean time between two tokens."""
    QUANTILE = "latencyQuantile"
    """Response time at the SLO's quantile."""
    MEAN = "latency"
    """Mean response time."""
    GPUS = "gpus"
    """Mean GPUs per replica, including its worker pods, from kube-state-metrics. A MIG instance is a fraction.

    Files saved by earlier releases have a value only for the last minute of each day.
    """
    CPU = "cpu"
    """Mean of the instances, as a ratio of the limit (else of the request)."""
    CPU_USED = "cpuUsed"
    """CPU usage of all instances relative to their pods' requests, which is what an HPA acts on."""
    OFFERED = "offered"
    """Requests per second that arrived at gateways with admission control, without marked retries."""
    ADMITTED = "admitted"
    """Requests per second that those gateways sent to a server."""
    REFUSED = "refused"
    """Requests per second that they refused, or that were abandoned while waiting."""
    LATE = "late"
    """Admitted requests per second that missed the SLO only because of their wait."""
    HELD = "held"
    """Requests that waited at the gateways."""


GATEWAY_COLUMNS = frozenset({Column.OFFERED, Column.ADMITTED, Column.REFUSED, Column.LATE, Column.HELD})
"""The columns from the gateways' metrics, which only a policy with `admission` has."""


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
        """Return the length of the history in minutes."""
        return max(map(len, self.columns.values()), default=0)

    @property
    def ends(self) -> int:
        """Return the end of the last minute, in seconds since the epoch."""
        return self.begins + MINUTE * (self.minutes - 1)

    def column(self, column: Column) -> Sequence[float]:
        """Return one column's values, or all NaN if it was not queried."""
        return self.columns.get(column) or [nan] * self.minutes

    def known(self, column: Column) -> bool:
        """Return whether a column has at least one value that is not NaN."""
        return any(value == value for value in self.columns.get(column, ()))  # noqa: PLR0124 - NaN is not itself

    def between(self, since: float, until: float) -> MetricHistory:
        """Return the part of the history whose minutes end between `since` and `until`."""
        first = max(0, -int((self.begins - since) // MINUTE))
        last = max(first, int((until - self.begins) // MINUTE) + 1)
        columns = {column: values[first:last] for column, values in self.columns.items()}
        return MetricHistory(self.policy, self.begins + MINUTE * first, columns)

    def trimmed(self) -> MetricHistory:
        """Return the history without the leading and trailing minutes that have no request rate."""
        known = [n for n, value in enumerate(self.column(Column.RATE)) if value == value]  # noqa: PLR0124
        if not known:
            return MetricHistory(self.policy, self.begins)
        return self.between(self.begins + MINUTE * known[0], self.begins + MINUTE * known[-1])
