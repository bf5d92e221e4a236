"""What a client believes of one endpoint: how slow it is and how much it fails. Pure; time comes in as an argument.

Two numbers, both forgetful, so that an endpoint which was punished is tried again:

* `latency`: peak-EWMA, after Finagle's `PeakEwma`: a slower sample counts at once, a faster one by and by, with the time
  constant `LATENCY_TAU_SECONDS`. Where Finagle forgets towards 0, this forgets towards the fleet's median (`base`), so that
  no data is neither the best nor the worst.
* `failures`: +1 for each failure, halved by each success, forgotten with `FAILURE_TAU_SECONDS`; each unit multiplies the cost
  by 4. One failure among many successes hardly shows; five in a row make an endpoint 1024 times as dear, and since a failing
  endpoint is always idle, nothing less would keep traffic from it.
"""

from __future__ import annotations

from math import exp, inf

from trimtab.balancer.service_time import ServiceTimeStats

LATENCY_TAU_SECONDS = 10.0
FAILURE_TAU_SECONDS = 30.0
FAILURES_MAX = 5.0
FAILURE_FACTOR = 4.0
NOISE_SECONDS = 0.02
"""Added to both sides of a comparison of latencies: below this, the client's own hiccups are all that differs."""
MAX_PEAK_RETENTION = 0.9
"""How much of a peak the next faster sample leaves at most, so that one hiccup among thousands of samples is soon over."""
SAMPLE_WEIGHT = 0.1
"""The weight of one response in an endpoint's ratios of 4xx responses and of failures: they cover about ten responses."""
DURATION_WEIGHT = 0.3
"""The weight of one request in the mean duration. Seven very short ones in a row lower it tenfold."""


class Endpoint:
    """One endpoint as one client knows it. Mutable; the core that owns it holds the lock while it changes counts.

    Attributes:
        name: how to reach it, as published: `http://10.0.0.7:8000`.
        weight: published share of requests, 0 to 1; 0 while it is ejected or warming.
        inverse_weight: 1 / weight, or 1 when the weight is 0 (such endpoints compete with each other only).
        in_flight: requests of this process that have not been released, each as its cost.
        shared: requests in flight from all other clients, as the last heartbeat told; 0 when nothing is known.
        failed: recent failures that all other clients saw, which are part of `shared`.
        scale: what a request more costs here while counts are shared: slowness / weight.
        speed: what this client saw of how fast it works.
        latency: seconds, at the moment `latency_at`; None until the first sample.
        mean_duration: seconds from pick to release, whatever the outcome; None until the first request has ended.
        rejection_ratio: the recent share of responses with a 4xx status.
        rejections_counted: how many of `failures` are 4xx responses, which are forgiven if the other endpoints come to have as many.
        failed_requests: recent failures among `finished_requests`, for the controller. Both fade with each request.
        last_failure_at: when a request last failed.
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
        "latency",
        "latency_at",
        "mean_duration",
        "name",
        "rejection_ratio",
        "rejections_counted",
        "scale",
        "seen_at",
        "shared",
        "speed",
        "weight",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.weight = 0.0
        self.inverse_weight = 1.0
        self.in_flight: float = 0
        self.shared = 0.0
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
        self.last_failure_at = -inf

    def forgive_rejections(self, now: float) -> None:
        """Take back the failures that were counted for 4xx responses."""
        self.failures = max(0.0, self.recent_failures(now) - self.rejections_counted)
        self.failures_at = now
        self.failed_requests = max(0.0, self.failed_requests - self.rejections_counted)
        self.rejections_counted = 0.0

    def expected_seconds(self, now: float, base: float) -> float:
        """Seconds that a request is expected to take: the last estimate, forgotten towards `base`."""
        latency = self.latency
        if latency is None:
            return base
        return base + (latency - base) * exp((self.latency_at - now) / LATENCY_TAU_SECONDS)

    def recent_failures(self, now: float) -> float:
        """Recent failures, 0 to `FAILURES_MAX`."""
        if not self.failures:
            return 0.0
        return self.failures * exp((self.failures_at - now) / FAILURE_TAU_SECONDS)

    def penalty(self, now: float, base: float) -> float:
        """How much dearer than a healthy, typical endpoint: 1 is typical, 2 twice as slow, 1000 failing. A ratio."""
        ratio = (self.expected_seconds(now, base) + NOISE_SECONDS) / (base + NOISE_SECONDS)
        return ratio * FAILURE_FACTOR ** self.recent_failures(now) if self.failures else ratio

    def observe(self, seconds: float, ok: bool | None, now: float, base: float) -> None:
        """Learn from one finished request.

        Args:
            seconds: how long it took, or how long it had taken when it was given up.
            ok: whether it succeeded; None when it was given up (cancelled, for example), which proves only that it would
                have taken longer than `seconds`.
            now: seconds on the caller's clock, any origin, never going back.
            base: the fleet's typical latency in seconds, above 0.
        """
        mean = seconds if self.mean_duration is None else self.mean_duration
        self.mean_duration = mean + DURATION_WEIGHT * (seconds - mean)
        if ok is not None:
            self.failed_requests = (1.0 - SAMPLE_WEIGHT) * self.failed_requests + (not ok)
            self.finished_requests = (1.0 - SAMPLE_WEIGHT) * self.finished_requests + 1.0
        has_sample = self.latency is not None
        expected = self.expected_seconds(now, base)
        if ok is False:
            self.failures = min(FAILURES_MAX, self.recent_failures(now) + 1.0)
            self.failures_at = self.last_failure_at = now
            # A failure is quick or slow for reasons of its own: it may make an endpoint look slower, never faster.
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
