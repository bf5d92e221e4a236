"""What an engine's response times show about its predictions. This module is pure.

A prediction is any inference request but an LLM's generation: an embedding, an image, a transcription. It has no
tokens to count, so only its latency shows the engine's speed and its throughput.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import copysign, exp, inf, log
from statistics import fmean, median_low

from trimtab_gateway.capacity.estimate import PRIOR_VARIANCE, STANDARD_ERRORS, Sample
from trimtab_gateway.capacity.learner import Learner

SPEED_SAMPLES = 16
"""The service times that are kept. More tell speeds apart more finely, and notice a change later."""
MIN_SAMPLES = 3
"""The service times from which a speed counts, without the longest, which may be a warm-up or one long input."""
FORGET_SECONDS = 30.0
"""How long a measured speed stays valid without a new sample. Less sends more requests to a slow server."""
FORGET_RESPONSES = 10.0
"""The minimum of that period in service times, so that a server of long jobs is not retried after each one."""
TOLERATED_SLOWDOWN = 1.25
"""Servers whose speeds differ by less count as equal, so that their weights decide."""
OVERDUE_WEIGHT = 0.5
"""A busy server's service time counts as at least this part of its silence, so that one that hangs is avoided."""
LATENCY_WEIGHT = 0.2
"""The weight of one response in the moving average of the latency. More detects saturation sooner, with more noise."""
GAP_WEIGHT = 0.05
"""The weight of one response in the mean time between responses. It is low because a batch's responses end together."""
TARGET_SHARE = 0.5
"""The part of the SLO that a request may spend on a saturated server. Less starves one that batches."""
MIN_SLOWDOWN = 1.3
"""The lowest latency target for a saturated server, relative to its idle latency. A lower one only leaves it idle."""
RELEASE_SHARE = 0.5
"""The limit is lifted once the latency has fallen to this part of its target. More lifts it too early."""


class Predictions:
    """This gateway's predictions on one engine. Times are monotonic.

    Attributes:
        in_flight: those that have been sent.
        slowdown: its service time relative to the pool's median; 1 unless the difference is clear.
        limit: the requests in flight with which it meets the SLO; infinity unless it is saturated.
    """

    def __init__(self, learner: Learner) -> None:
        self._log_seconds: deque[float] = deque(maxlen=SPEED_SAMPLES)
        self._sampled_at = -inf
        self._busy_since = 0.0
        self._responses = 0
        self._latency_seconds = self._gap_seconds = 0.0
        self._learner = learner
        self.in_flight = 0
        self.slowdown = 1.0
        self.limit = inf

    @property
    def parallel(self) -> int:
        """The most requests that the engine has recently been seen to run at once."""
        return self._learner.parallel

    def silent_seconds(self, now: float) -> float:
        """Return how long the engine has had requests without finishing one."""
        return now - self._busy_since if self.in_flight else 0.0

    def record_sent(self, now: float) -> None:
        """Count a request. The caller must call `record_end`."""
        if not self.in_flight:
            self._busy_since = now
        self.in_flight += 1

    def record_end(
        self, sample: Sample, now: float, *, succeeded: bool, slo_seconds: float | None, has_caller: bool = True
    ) -> None:
        """Stop counting a request, and learn from it if it has succeeded. A job's latency is not judged by the SLO."""
        self.in_flight -= 1
        if not succeeded:
            return
        seconds = now - sample.sent_at
        if has_caller:
            self._responses += 1
            self._latency_seconds += max(LATENCY_WEIGHT, 1 / self._responses) * (seconds - self._latency_seconds)
            self._gap_seconds += max(GAP_WEIGHT, 1 / self._responses) * (now - self._busy_since - self._gap_seconds)
        self._busy_since = now
        if sample.load <= self.parallel and seconds > 0.0:
            self._log_seconds.append(log(seconds))
            self._sampled_at = now
        if slo_seconds is not None and has_caller:
            self._update_limit(slo_seconds)

    def _update_limit(self, slo_seconds: float) -> None:
        """Limit a saturated engine by Little's law. Any other may have a low throughput only for lack of requests."""
        target_seconds = max(TARGET_SHARE * slo_seconds, MIN_SLOWDOWN * self._learner.idle_seconds)
        saturated_seconds = target_seconds if self.limit == inf else RELEASE_SHARE * target_seconds
        is_saturated = self._latency_seconds > saturated_seconds and self._gap_seconds > 0.0
        self.limit = target_seconds / self._gap_seconds if is_saturated else inf

    def recent_log_seconds(self, now: float) -> Sequence[float]:
        """Return the logarithms of the service times; none if they are old, so that a slow server gets a trial."""
        if len(self._log_seconds) < MIN_SAMPLES:
            return ()
        samples = sorted(self._log_seconds)[:-1]
        if now - self._sampled_at <= max(FORGET_SECONDS, FORGET_RESPONSES * exp(median_low(samples))):
            return samples
        while len(self._log_seconds) >= MIN_SAMPLES:
            self._log_seconds.popleft()
        return ()


def compare_speeds(engines: Sequence[Predictions], now: float) -> None:
    """Set the slowdown of each engine of a pool."""
    samples = {engine: values for engine in engines if (values := engine.recent_log_seconds(now))}
    means = {engine: fmean(values) for engine, values in samples.items()}
    squares = sum((value - means[engine]) ** 2 for engine, values in samples.items() for value in values)
    degrees_of_freedom = sum(len(values) - 1 for values in samples.values())
    variance = (squares + PRIOR_VARIANCE) / (degrees_of_freedom + 1)  # pooled; the prior counts as one sample
    typical = median_low(means.values()) if means else 0.0
    for engine in engines:
        difference = means.get(engine, typical) - typical
        sample_count = len(samples[engine]) if engine in samples else 1
        standard_error = (variance / sample_count) ** 0.5
        # Only the part beyond the noise counts, or one cache hit would make a server seem many times faster.
        proven = abs(difference) - STANDARD_ERRORS * standard_error
        is_significant = proven > 0.0 and abs(difference) > log(TOLERATED_SLOWDOWN)
        engine.slowdown = exp(copysign(proven, difference)) if is_significant else 1.0
        if means:
            engine.slowdown = max(engine.slowdown, OVERDUE_WEIGHT * engine.silent_seconds(now) / exp(typical))
