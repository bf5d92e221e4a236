"""One client's estimates of an endpoint's latency and failures. Both decay, so a penalized endpoint is tried again.

`latency` is a peak EWMA, after Finagle's `PeakEwma`: a slower sample applies at once, and a faster one gradually.
Unlike Finagle's, it decays towards the fleet's median (`base`), so that missing data is neutral.

`failures` grows by 1 with each failure and is halved by each success. Each unit multiplies the endpoint's cost by
`FAILURE_FACTOR`. The penalty has to be steep, because a failing endpoint is idle and would otherwise attract traffic.
"""

from math import exp, inf

from trimtab.balancer.service_time import ServiceTimeStats

LATENCY_TAU_SECONDS = 10.0
"""Time constant of the latency estimate. A longer one is steadier, but notices recovery later."""
FAILURE_TAU_SECONDS = 30.0
"""Time constant of the failure score. A longer one sends fewer probes to a failing endpoint, and recovers later."""
FAILURES_MAX = 5.0
"""Cap of the failure score, which bounds the time until an endpoint is tried again."""
FAILURE_FACTOR = 4.0
"""Cost multiplier per recent failure. A higher one avoids failing endpoints sooner, but overreacts to stray errors."""
NOISE_SECONDS = 0.02
"""Added to both sides of a latency ratio, so that client-side jitter does not distinguish fast endpoints."""
MAX_PEAK_RETENTION = 0.9
"""The largest share of a latency peak that survives a faster sample, so that one spike fades quickly under load."""
SAMPLE_WEIGHT = 0.1
"""Weight of one response in the 4xx and failure ratios, which thus cover about ten responses."""
DURATION_WEIGHT = 0.3
"""The weight of one request in the mean duration. Seven very short ones in a row lower it tenfold."""


class Endpoint:
    """One client's mutable statistics for one endpoint. The selector's lock guards changes.

    Attributes:
        name: the published address, such as `http://10.0.0.7:8000`.
        weight: the published share of requests, 0 to 1; 0 while it is ejected or warming up.
        inverse_weight: 1 / weight, or 1 if the weight is 0 (such endpoints compete only with each other).
        in_flight: total cost of this process's unreleased requests.
        shared: other clients' requests in flight at the last heartbeat; 0 if unknown.
        work: the prompt bytes that this process's unreleased requests were charged; see `prefix_router`.
        shared_work: the same for other clients, at the last heartbeat.
        prefixes_in_flight: this process's unreleased requests by their cached prefix.
        failed: other clients' recent failures, which are included in `shared`.
        scale: the cost of one more request when peer load is used: slowness / weight.
        speed: this client's recent service time samples.
        latency: the peak EWMA in seconds as of `latency_at`; None before the first sample.
        mean_duration: mean seconds from pick to release, whatever the outcome; None before the first release.
        rejection_ratio: the recent share of 4xx responses.
        rejections_counted: how many of `failures` are 4xx responses, which are forgiven if other endpoints catch up.
        failed_requests: a decaying count of failures among `finished_requests`, reported to the controller.
        last_failure_at: when a request last failed.
        last_success_at: when a request last succeeded.
    """

    __slots__ = (
        "failed",
        "failed_requests",
        "failures",
        "failures_at",
        "finished_requests",
        "in_flight",
        "inverse_weight",
        "last_failure_at",
        "last_success_at",
        "latency",
        "latency_at",
        "mean_duration",
        "name",
        "prefixes_in_flight",
        "rejection_ratio",
        "rejections_counted",
        "scale",
        "seen_at",
        "shared",
        "shared_work",
        "speed",
        "weight",
        "work",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.weight = 0.0
        self.inverse_weight = 1.0
        self.in_flight: float = 0
        self.shared = 0.0
        self.work = 0
        self.shared_work = 0.0
        self.prefixes_in_flight: dict[str, int] = {}
        self.failed = 0.0
        self.scale = 1.0
        self.speed = ServiceTimeStats()
        self.latency: float | None = None
        self.latency_at = 0.0
        self.failures = 0.0
        self.failures_at = 0.0
        self.seen_at = 0.0
        self.mean_duration: float | None = None
        self.rejection_ratio = 0.0
        self.rejections_counted = 0.0
        self.failed_requests = 0.0
        self.finished_requests = 0.0
        self.last_failure_at = self.last_success_at = -inf

    def forgive_rejections(self, now: float) -> None:
        """Take back the failures that were counted for 4xx responses."""
        self.failures = max(0.0, self.recent_failures(now) - self.rejections_counted)
        self.failures_at = now
        self.failed_requests = max(0.0, self.failed_requests - self.rejections_counted)
        self.rejections_counted = 0.0

    def forgive_failures(self) -> None:
        """Forget all failures, because the server is known to have come back."""
        self.failures = self.failed_requests = self.rejections_counted = 0.0

    def forget_latency(self) -> None:
        """Discard the latency estimate, so that the endpoint counts as typical."""
        self.latency = None

    def expected_seconds(self, now: float, base: float) -> float:
        """Return the expected latency in seconds: the last estimate, decayed towards the fleet's median `base`."""
        latency = self.latency
        if latency is None:
            return base
        return base + (latency - base) * exp((self.latency_at - now) / LATENCY_TAU_SECONDS)

    def recent_failures(self, now: float) -> float:
        """Return the failure score decayed to `now`, between 0 and `FAILURES_MAX`."""
        if not self.failures:
            return 0.0
        return self.failures * exp((self.failures_at - now) / FAILURE_TAU_SECONDS)

    def penalty(self, now: float, base: float) -> float:
        """Return the cost multiplier for latency and failures: 1 is typical, 2 is twice as slow, about 1000 is
        failing.
        """
        ratio = (self.expected_seconds(now, base) + NOISE_SECONDS) / (base + NOISE_SECONDS)
        return ratio * self.failure_penalty(now) if self.failures else ratio

    def failure_penalty(self, now: float) -> float:
        """Return the cost multiplier for this client's recent failures."""
        penalty: float = FAILURE_FACTOR ** self.recent_failures(now)
        return penalty

    def fleet_failures(self, now: float) -> float:
        """Return the failure score of all clients together."""
        if not (self.failures or self.failed):
            return 0.0
        return min(self.recent_failures(now) + self.failed, FAILURES_MAX)

    def fleet_requests(self) -> float:
        """Return all clients' requests in flight."""
        return self.in_flight + self.shared - self.failed

    def observe(self, seconds: float, ok: bool | None, now: float, base: float) -> None:
        """Update the latency and failure estimates with one finished request.

        Args:
            seconds: the request's duration.
            ok: whether it succeeded. None means that it was abandoned, so `seconds` is only a lower bound.
            now: the monotonic time in seconds.
            base: the fleet's median latency in seconds, above 0.
        """
        mean = seconds if self.mean_duration is None else self.mean_duration
        self.mean_duration = mean + DURATION_WEIGHT * (seconds - mean)
        if ok is not None:
            self.failed_requests = (1.0 - SAMPLE_WEIGHT) * self.failed_requests + (not ok)
            self.finished_requests = (1.0 - SAMPLE_WEIGHT) * self.finished_requests + 1.0
        if ok:
            self.last_success_at = now
        has_sample = self.latency is not None
        expected = self.expected_seconds(now, base)
        if ok is False:
            self.failures = min(FAILURES_MAX, self.recent_failures(now) + 1.0)
            self.failures_at = self.last_failure_at = now
            # Failures are often fast, so they may raise the latency estimate but never lower it.
            if seconds <= expected and not has_sample:
                return
            seconds = max(seconds, expected)
        elif ok is None:
            if seconds <= expected:
                return
        elif self.failures:
            self.failures = self.recent_failures(now) / 2.0
            self.failures_at = now
            if self.failures < 0.01:
                self.failures = 0.0
        if has_sample and seconds < expected:
            retention = min(MAX_PEAK_RETENTION, exp((self.latency_at - now) / LATENCY_TAU_SECONDS))
            seconds += (expected - seconds) * retention
        self.latency = seconds
        self.latency_at = now
