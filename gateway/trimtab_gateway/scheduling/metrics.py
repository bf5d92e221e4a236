"""The counters of a scheduler and of a server. Counting is plain arithmetic; metrics are built only for a scrape."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from enum import StrEnum
from operator import add, sub
from weakref import WeakKeyDictionary

from trimtab.balancer.shared_state import Ticket
from trimtab_gateway.pool.server import Server

PICK_SECONDS_BUCKETS = (0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.01, 0.05)
RESPONSE_SECONDS_BUCKETS = tuple(step * 10.0**power for power in range(-3, 3) for step in (1, 1.5, 2, 2.5, 3, 4, 5, 7))
"""From 1 ms to 700 s. More buckets make the dashboard's quantiles more exact, and take more memory for each server."""
PICK_METHODS = ("prefix", "pinned", "load")


class Failure(StrEnum):
    """The classes of failed requests."""

    NO_SERVER = "no_server"
    RETRIED = "retried"
    REFUSED = "refused"
    SERVER_ERROR = "server_error"
    CLIENT_ERROR = "client_error"
    ERROR_EVENT = "error_event"
    CUT_STREAM = "cut_stream"
    TIMEOUT = "timeout"
    UNANSWERED = "unanswered"


class Histogram:
    """Observations counted by bucket. The last count is for those above all bounds."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        """Count one observation."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    @property
    def count(self) -> int:
        """The number of observations."""
        return sum(self.counts)

    def mean(self) -> float | None:
        """Return the mean of the observations, or None if there are none."""
        return self.total / self.count if self.count else None

    def quantile(self, fraction: float) -> float | None:
        """Estimate a quantile by interpolating within its bucket, as Prometheus does. None without observations."""
        if not self.count:
            return None
        rank = fraction * self.count
        lower = 0.0
        for upper, count in zip(self.bounds, self.counts, strict=False):
            if rank <= count:
                return lower + (upper - lower) * rank / count
            rank -= count
            lower = upper
        return lower

    def exceeds(self, fraction: float, target: float) -> bool:
        """Return whether a quantile is above a target. The target's own bucket counts only if the mean is above too."""
        surely_above = sum(self.counts[bisect_left(self.bounds, target) + 1 :])
        estimates = (self.mean() or 0.0, self.quantile(fraction) or 0.0)
        return surely_above > (1.0 - fraction) * self.count or min(estimates) > target

    def add(self, other: Histogram) -> None:
        """Count the observations of another histogram with the same bounds."""
        self.counts = list(map(add, self.counts, other.counts, strict=False))
        self.total += other.total

    def copy(self) -> Histogram:
        """Return a copy that later observations do not change."""
        return self.since(Histogram(self.bounds))

    def since(self, earlier: Histogram) -> Histogram:
        """Return the observations that an earlier copy lacks."""
        difference = Histogram(self.bounds)
        difference.counts = list(map(sub, self.counts, earlier.counts, strict=False))
        difference.total = self.total - earlier.total
        return difference


class ServerMetrics:
    """The requests that this gateway has sent to one server. A retried request counts for both of its servers.

    Attributes:
        combined: the part of `requests` that `combined_calls` have answered. A failed one counts as one request.
        checks: the members of those calls that were also sent alone, by verdict.
        cached_bytes: the part of `prompt_bytes` that the server was expected to have cached.
        ttft_seconds: from the choice of the server to the first token, for the requests whose first token is reported.
        latency_seconds: from the choice of the server to the end of a successful inference.
    """

    __slots__ = (
        "cached_bytes",
        "checks",
        "combined",
        "combined_calls",
        "failed_combined_calls",
        "latency_seconds",
        "prompt_bytes",
        "requests",
        "ttft_seconds",
    )

    def __init__(self) -> None:
        self.requests = self.prompt_bytes = self.cached_bytes = 0
        self.combined_calls = self.combined = self.failed_combined_calls = 0
        self.checks = Counter[str]()
        self.ttft_seconds = Histogram(RESPONSE_SECONDS_BUCKETS)
        self.latency_seconds = Histogram(RESPONSE_SECONDS_BUCKETS)

    def count_request(self, ticket: Ticket) -> None:
        """Count one request, and its prompt if that was read."""
        self.requests += 1
        if (placement := ticket.placement) is not None:
            self.prompt_bytes += placement.prompt_bytes
            self.cached_bytes += placement.cached_bytes

    def count_combined_call(self, members: int) -> None:
        """Count the members of a successful call, which has counted as one request so far."""
        self.combined_calls += 1
        self.combined += members
        self.requests += members - 1

    def add_times(self, other: ServerMetrics) -> None:
        """Count the latencies and the prompts of the same server's earlier record."""
        self.prompt_bytes += other.prompt_bytes
        self.cached_bytes += other.cached_bytes
        self.ttft_seconds.add(other.ttft_seconds)
        self.latency_seconds.add(other.latency_seconds)

    def copy(self) -> ServerMetrics:
        """Return a copy that later requests do not change."""
        return self.since(NO_REQUESTS)

    def since(self, earlier: ServerMetrics) -> ServerMetrics:
        """Return what has been counted since an earlier copy was made."""
        difference = ServerMetrics()
        difference.requests = self.requests - earlier.requests
        difference.combined_calls = self.combined_calls - earlier.combined_calls
        difference.combined = self.combined - earlier.combined
        difference.failed_combined_calls = self.failed_combined_calls - earlier.failed_combined_calls
        difference.checks = self.checks - earlier.checks
        difference.prompt_bytes = self.prompt_bytes - earlier.prompt_bytes
        difference.cached_bytes = self.cached_bytes - earlier.cached_bytes
        difference.ttft_seconds = self.ttft_seconds.since(earlier.ttft_seconds)
        difference.latency_seconds = self.latency_seconds.since(earlier.latency_seconds)
        return difference


NO_REQUESTS = ServerMetrics()
# Not kept by service, because the proxy may retry a request on a server of another service.
_METRICS_BY_SERVER: WeakKeyDictionary[Server, ServerMetrics] = WeakKeyDictionary()


def metrics_of(server: Server) -> ServerMetrics:
    """Return a server's counters, which last as long as its record."""
    metrics = _METRICS_BY_SERVER.get(server)
    if metrics is None:
        metrics = _METRICS_BY_SERVER[server] = ServerMetrics()
    return metrics


class PickerMetrics:
    """The choices and failures of one service.

    Attributes:
        ttft_seconds: from a stream's arrival to its first token, which includes its wait for admission.
    """

    def __init__(self) -> None:
        self.prompt_bytes = self.cached_bytes = 0
        self.pick_seconds = Histogram(PICK_SECONDS_BUCKETS)
        self.ttft_seconds = Histogram(RESPONSE_SECONDS_BUCKETS)
        self.picks = dict.fromkeys(PICK_METHODS, 0)
        self.failures = Counter(dict.fromkeys(Failure, 0))
        self.unread_prompts = 0

    def count_pick(self, ticket: Ticket, seconds: float, *, is_follow_up: bool = False) -> None:
        """Count one choice of a server, which took this long."""
        self.pick_seconds.observe(seconds)
        placement = ticket.placement
        if placement is None:
            self.picks["pinned" if is_follow_up else "load"] += 1
            return
        self.picks["pinned" if is_follow_up or placement.is_pinned else "prefix"] += 1
        self.prompt_bytes += placement.prompt_bytes
        self.cached_bytes += placement.cached_bytes
