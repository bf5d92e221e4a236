"""Counts of ended requests, which outlast the records of their servers. This module is pure."""

from collections import Counter
from collections.abc import Iterable, Mapping

from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.scheduling.assignment import Assignment
from trimtab_gateway.scheduling.metrics import RESPONSE_SECONDS_BUCKETS, Histogram

SUCCEEDED = ""
UNREACHABLE = "server_unreachable"
REFUSALS = (*(reason.value for reason in Refusal if reason is not Refusal.ABANDONED), "buffer_full")
"""The error codes with which the gateway turns a request away. A client that leaves gets none."""


class RequestCounts:
    """The requests that have ended in some period. Each counts once, however many attempts it took.

    A result is `SUCCEEDED`, `UNREACHABLE` or a `Failure`.

    Attributes:
        results: of the clients' requests that the gateway has not refused.
        refused: the others, by their error code.
        job_results: of the attempts of stored jobs.
        by_server: requests and attempts, by the endpoint on which they ended and their result.
        retried: those that the proxy has sent again, by the endpoint that it tried first.
        combined: those that `combined_calls` have answered.
        latency_seconds: that of a tenant's successful inferences. `Outcomes` has that of all.
    """

    __slots__ = (
        "by_server",
        "combined",
        "combined_calls",
        "failed_combined_calls",
        "job_results",
        "latency_seconds",
        "refused",
        "results",
        "retried",
    )

    def __init__(self) -> None:
        self.results = Counter[str]()
        self.refused = Counter[str]()
        self.job_results = Counter[str]()
        self.by_server = Counter[tuple[str, str]]()
        self.retried = Counter[str]()
        self.combined = self.combined_calls = self.failed_combined_calls = 0
        self.latency_seconds = Histogram(RESPONSE_SECONDS_BUCKETS)

    @property
    def requests(self) -> int:
        """The clients' requests, whatever their end."""
        return self.results.total() + self.refused.total()

    @property
    def failed(self) -> int:
        """Those that were neither refused nor successful."""
        return self.results.total() - self.results[SUCCEEDED]

    def count(self, result: str, assignment: Assignment | None, *, is_job: bool) -> None:
        """Count one request or attempt that the gateway has not refused."""
        (self.job_results if is_job else self.results)[result] += 1
        if assignment is not None:
            self.by_server[assignment.engine.server.endpoint, result] += 1
            if assignment.retried_from:
                self.retried[assignment.retried_from] += 1

    def add(self, other: RequestCounts) -> None:
        """Count the requests of another period or tenant."""
        self.results.update(other.results)
        self.refused.update(other.refused)
        self.job_results.update(other.job_results)
        self.by_server.update(other.by_server)
        self.retried.update(other.retried)
        self.combined += other.combined
        self.combined_calls += other.combined_calls
        self.failed_combined_calls += other.failed_combined_calls
        self.latency_seconds.add(other.latency_seconds)


type Period = Mapping[str, RequestCounts]
"""The counts by the tenant that an API key names, which is empty if the gateway checks no keys."""


def sum_periods(periods: Iterable[Period], tenant: str | None) -> RequestCounts:
    """Return one tenant's counts in these periods, or those of all if `tenant` is None."""
    total = RequestCounts()
    for period in periods:
        for name in period if tenant is None else period.keys() & {tenant}:
            total.add(period[name])
    return total
