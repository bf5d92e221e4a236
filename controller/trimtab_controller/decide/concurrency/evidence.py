"""Statistics on measurements: pool them, and tell a real difference from noise."""

from math import hypot, log, sqrt
from statistics import NormalDist

from trimtab_controller.decide.concurrency.context import MIN_FAILURES
from trimtab_controller.model.concurrency_state import Measurement

MIN_RESPONSES = 10
MIN_TURNS = 2
"""A mean needs these responses, and this multiple of the limit, because the first to finish are the shortest."""
FULL_TURNS = 5
FULL_STANDARD_ERROR = 0.05
"""Beyond this multiple of the limit and this precision, old responses fade. More would take a drift for an effect."""
MEMORY_ATTEMPTS = 2000
"""Beyond these attempts, old ones fade from the error ratio. Fewer could not resolve a ratio of 1 %."""
CERTAIN_Z = 3.0
"""The standard errors for a test that runs in every period, and would otherwise often pass by chance."""
ERROR_CHANGE_Z = 5.0
"""The same for a change in errors, which is looked for all day. With fewer, steady errors keep restarting trials."""
LATENCY_CHANGE_FACTOR = 1.3
ERROR_CHANGE_FACTOR = 2.0
"""A change by these factors, beyond the noise, makes earlier trials obsolete. Smaller ones repeat trials more often."""
MIN_VARIATION = 0.35
"""Queueing makes consecutive response times alike, so their mean is less certain than their spread suggests."""
MAX_VARIATION = 2.0
"""A higher estimate is more likely due to a histogram's coarse buckets than to the requests."""
MIN_TAIL_QUANTILE = 0.9
"""A lower quantile is too close to the mean to show the spread."""
QUANTILE_NOISE_FACTOR = 2.0
"""The standard error of a 95th percentile is about twice that of the mean."""
BINDING_USAGE = 0.8
"""From this usage, a limit holds requests back, and may be the cause of their latency."""
FULL_USAGE = 0.95
"""From this usage, there is a backlog. Without one, a lower limit would only create a wait."""


def is_held_below_limit(measured: Measurement) -> bool:
    """Return whether gateways kept a backlog although the limit had room, as they do before saturated servers."""
    return measured.backlog >= FULL_USAGE and 0.0 < measured.usage < BINDING_USAGE


def effective_limit(measured: Measurement, limit: int) -> float:
    """Return the number of requests in flight beyond which others had to wait."""
    return measured.usage * limit if is_held_below_limit(measured) else limit


def estimate_variation(mean_seconds: float, quantile: float, quantile_seconds: float | None) -> float:
    """Estimate the response times' coefficient of variation. Without a usable quantile, assume exponential ones."""
    if quantile_seconds is None or not MIN_TAIL_QUANTILE <= quantile < 1.0:
        return 1.0
    variation = abs(quantile_seconds / mean_seconds - 1.0) / NormalDist().inv_cdf(quantile)
    return min(max(variation, MIN_VARIATION), MAX_VARIATION)


def has_enough_responses(measured: Measurement, limit: int) -> bool:
    """Return whether a mean response time says anything about a limit."""
    return measured.responses >= max(MIN_RESPONSES, MIN_TURNS * limit)


def full_responses(measured: Measurement, limit: int) -> float:
    """Return the number of responses that measure a limit as well as it is worth."""
    return max((measured.variation / FULL_STANDARD_ERROR) ** 2, FULL_TURNS * limit)


def pool(old: Measurement, new: Measurement, limit: int) -> Measurement:
    """Add a period's measurement to the earlier ones, which fade."""
    kept = MEMORY_ATTEMPTS / max(old.attempts, MEMORY_ATTEMPTS)
    responses = min(old.responses, full_responses(old, limit)) + new.responses
    weight = new.responses / responses if responses else 0.0
    old_throughput = old.throughput or new.throughput  # 0 if the servers' metrics were not read
    return Measurement(
        successes=kept * old.successes + new.successes,
        failures=kept * old.failures + new.failures,
        dead_letters=kept * old.dead_letters + new.dead_letters,
        responses=responses,
        mean_seconds=(1.0 - weight) * old.mean_seconds + weight * new.mean_seconds,
        variation=(1.0 - weight) * old.variation + weight * new.variation,
        slo_ratio=(1.0 - weight) * old.slo_ratio + weight * new.slo_ratio,
        usage=(1.0 - weight) * old.usage + weight * new.usage,
        backlog=(1.0 - weight) * old.backlog + weight * new.backlog,
        throughput=(1.0 - weight) * old_throughput + weight * new.throughput,
    )


def standard_error(*measurements: Measurement) -> float:
    """Return the relative standard error of one mean response time, or of the ratio of two."""
    variation = max(each.variation for each in measurements)
    return hypot(*(variation / sqrt(each.responses) for each in measurements))


def fails_more(first: Measurement, second: Measurement, z: float = CERTAIN_Z) -> bool:
    """Return whether attempts failed more often in the first measurement, by a G-test, which suits small counts."""
    if first.failures < MIN_FAILURES or first.error_ratio <= second.error_ratio:
        return False
    apart = _log_likelihood(first.successes, first.failures) + _log_likelihood(second.successes, second.failures)
    together = _log_likelihood(first.successes + second.successes, first.failures + second.failures)
    return 2.0 * (apart - together) > z**2


def _log_likelihood(*counts: float) -> float:
    """Return the log-likelihood of outcomes whose probabilities are their own shares."""
    return sum(count * (log(count) - log(sum(counts))) for count in counts if count > 0.0)


def has_changed(old: Measurement, new: Measurement) -> bool:
    """Return whether the errors or the response times have clearly changed under one limit."""
    better, worse = sorted((old, new), key=lambda each: each.retried_ratio)
    if worse.retried_ratio > ERROR_CHANGE_FACTOR * better.retried_ratio and fails_more(worse, better, ERROR_CHANGE_Z):
        return True
    if not old.responses or not new.responses:
        return False
    noise = CERTAIN_Z * standard_error(old, new)
    mean_change = abs(log(new.mean_seconds / old.mean_seconds)) - noise
    tail_change = abs(log(new.slo_ratio / old.slo_ratio)) - QUANTILE_NOISE_FACTOR * noise
    return max(mean_change, tail_change) > log(LATENCY_CHANGE_FACTOR)
