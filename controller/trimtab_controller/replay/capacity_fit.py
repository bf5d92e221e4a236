"""Estimation of the throughput that one replica sustains within the SLO, from a history of violations.

The probability of a violation is modelled as a logistic function of the backlog, which carries over between minutes.
Its midpoint and steepness are fitted by maximum likelihood. Latency itself is not predicted, because server models are
accurate for throughput but not for latency.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, groupby
from math import ceil, exp, isnan, log, nan, sqrt
from statistics import median

from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.timeline import Timeline

BACKLOG_MODELS = ((0.0, 3600.0), (0.0, 60.0), (0.0, 0.0), (30.0, 3600.0))
"""The candidate (tolerance, cap) pairs in seconds of work: the backlog that still meets the SLO, and how much more
can build up before users give up.
"""
SPREADS = (0.005, 0.02, 0.04, 0.08)
"""The candidate widths of the logistic curve: the relative load increase that takes violations from 50% to 73%."""
MIN_VIOLATION_MINUTES = 10
"""The violation minutes needed to fit a limit, half of them with unambiguous load. Fewer would fit noise."""
MIN_EXPLAINED_DEVIANCE = 0.4
"""The share of the deviance that load must explain. Below it, violations are attributed to other causes."""
OUTLIER_PROBABILITY = 0.01
"""The probability that a minute contradicts the model, which keeps single outliers from dominating the fit."""
TYPICAL_SPREAD = 0.04
"""The spread of most servers, which the fit prefers."""
ATYPICAL_SPREAD_PENALTY = 6.0
"""The log-likelihood by which another spread must beat the typical one. Lower follows the data, and its noise."""
PEAK_HEADROOM_SPREADS = 2.5
"""The distance, in spreads, between the 50% violation load and a replica's maximum: the room for random peaks."""
P95_DEVIATIONS = 1.645
"""The 95th percentile of in-flight requests lies this many standard deviations above their mean."""
COARSE_STEPS = 24
"""The steps of the coarse capacity search. More are slower but less likely to miss the optimum."""
FINE_STEPS = 4
"""The subdivisions of one coarse step in the likelihood search."""
SUSTAINED_MINUTES = 10
"""The consecutive minutes within the SLO that prove a load. Fewer would accept a burst that a queue absorbed."""
LOAD_TOLERANCE_RATIO = 0.05
"""Loads within this relative distance count as the same load."""
MAX_VIOLATION_RATIO = 0.05
"""A load counts as sustained if at most this share of the minutes near it violated the SLO."""
STABILIZATION_MINUTES = 5
"""How long a replica is kept after it was last needed, as with an HPA's default."""
SAFE_VIOLATION_PROBABILITY = 0.01
"""The violation probability at which capacity is quoted. Lower gives a more conservative capacity."""
LATENCY_LAG_MINUTES = 3
"""How long latency may lag behind the load that caused it."""
JOIN_LAG_MINUTES = 2
"""How long after a scale-up the latency still reflects the smaller fleet."""
CLEAR_RISE_FACTOR = 1.0 + 2.0 * TYPICAL_SPREAD
"""A minute with this multiple of the previous minute's load is clearly the busier one."""
CAPACITY_ERROR_RATIO = 0.1
"""The usual relative error of a fitted capacity. Larger makes more results uncertain."""
PROVING_MINUTES = 3
"""The minutes within the SLO that a load needs to count as observed. A single one may be a measurement error."""
MAX_LOGIT = 30.0
"""The bound on the logistic function's argument, which prevents overflow."""
SATURATED_LOGIT = 15.0
"""Beyond this many spreads from the limit, a probability is 0 or 1 to six digits."""
IDLE_BACKLOG_SECONDS = -30.0
"""The backlog of a half-idle minute. Quieter minutes that met the SLO are skipped, for speed."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """The fitted capacity of one replica.

    Args:
        rps_at_half_breach: the load at which half of the minutes violate the SLO or, if not `reached`, the
            highest sustained load.
        reached: whether the history shows the limit. Otherwise the capacity is a lower bound.
        backlog_tolerance_seconds: the backlog that still meets the SLO.
        backlog_cap_seconds: the further backlog that can build up.
        spread: the width of the logistic curve, one of `SPREADS`.
        observed_replicas: the number of ready replicas when this load was observed.
        peak_ratio: the relative height of random peaks above this load, which is larger at low concurrency.
        error_ratio: the relative distance within which the true limit probably lies.
    """

    rps_at_half_breach: float
    reached: bool
    backlog_tolerance_seconds: float = 0.0
    backlog_cap_seconds: float = 0.0
    spread: float = SPREADS[0]
    observed_replicas: float = 0.0
    peak_ratio: float = PEAK_HEADROOM_SPREADS * TYPICAL_SPREAD
    error_ratio: float = CAPACITY_ERROR_RATIO

    @property
    def per_second(self) -> float:
        """The requests/s that one replica sustains with only rare SLO violations.

        A spread wider than typical is ignored, since it comes from metrics that lag behind a fast-changing load.
        """
        if not self.reached:
            return self.rps_at_half_breach
        if self.backlog_tolerance_seconds:  # the tolerated backlog absorbs short peaks
            return self.rps_at_half_breach
        return self.rps_at_half_breach * (
            1.0 - min(self.spread, TYPICAL_SPREAD) * log(1.0 / SAFE_VIOLATION_PROBABILITY - 1.0)
        )

    def extra_burstiness(self, replicas: float) -> float:
        """Return how much higher, relatively, random peaks are in a fleet of this size than in the observed one.

        Peaks shrink with the square root of the fleet size (Halfin and Whitt, 1981). Larger fleets give 0.
        """
        return (
            sqrt(self.observed_replicas / max(replicas, 1.0)) - 1.0
            if max(replicas, 1.0) < self.observed_replicas
            else 0.0
        )

    def proven_rps(self, replicas: float) -> float:
        """Return the highest observed requests/s per replica, reduced for the higher peaks of a smaller fleet."""
        return self.rps_at_half_breach / (1.0 + self.peak_ratio * self.extra_burstiness(replicas))


type Observations = Sequence[tuple[float, bool | None]]
"""For each minute, the load per replica and whether the SLO was violated (None if unknown)."""


def fit_capacity(history: Timeline) -> Capacity | None:
    """Estimate a replica's capacity from the history; return None if the SLO was never met under sustained load.

    If load explains the violations, the limit is fitted. Otherwise the highest sustained load is a lower bound.
    """
    observations = [_observation_at(history, minute) for minute in range(len(history))]
    loads = sorted(load for load, violated in observations if violated is not None and load > 0.0)
    if not loads:
        return None
    unambiguous = [
        (load, None if _is_load_ambiguous(history, minute) else violated)
        for minute, (load, violated) in enumerate(observations)
    ]
    outcomes = [violated for _, violated in unambiguous if violated is not None]
    violation_count = sum(outcomes)
    if sum(
        violated is True for _, violated in observations
    ) >= MIN_VIOLATION_MINUTES and MIN_VIOLATION_MINUTES / 2 <= violation_count < len(outcomes):
        log_likelihood, capacity = max(_fit_backlog_models(unambiguous, loads), key=lambda one: one[0])
        share = violation_count / len(outcomes)
        null_log_likelihood = violation_count * log(share) + (len(outcomes) - violation_count) * log(1.0 - share)
        if log_likelihood > (1.0 - MIN_EXPLAINED_DEVIANCE) * null_log_likelihood:
            among = median(ready for ready, (_, violated) in zip(history.ready, observations, strict=True) if violated)
            return _centered_in_load_gap(replace(capacity, observed_replicas=among), observations)
    if (full_rps := history.full_rps()) is not None:  # busy workers show the limit, even if no curve fits
        among = median(ready for ready, workers in zip(history.ready, history.full_workers, strict=True) if workers)
        return Capacity(full_rps, reached=True, spread=TYPICAL_SPREAD, observed_replicas=among)
    served = _highest_sustained_load(observations)
    if not served:
        return None
    near = [minute for minute, (load, _) in enumerate(observations) if load >= (1.0 - LOAD_TOLERANCE_RATIO) * served]
    capacity = Capacity(served, reached=False, observed_replicas=median(history.ready[minute] for minute in near))
    in_flight = [history.inside[minute] for minute in near if history.inside[minute] > 0.0]
    return replace(capacity, peak_ratio=P95_DEVIATIONS / sqrt(max(median(in_flight), 1.0))) if in_flight else capacity


def _centered_in_load_gap(capacity: Capacity, observations: Observations) -> Capacity:
    """Widen a fitted limit to the whole gap below it, if the load only ever jumped from far below it to above it.

    Every limit within such a gap explains the history equally well, and the fit returns the highest.
    """
    highest = capacity.rps_at_half_breach
    good_loads = sorted(load for load, violated in observations if violated is False)
    lowest = max(min(good_loads[-PROVING_MINUTES:]), CAPACITY_ERROR_RATIO * highest)
    error_ratio = (highest - lowest) / (highest + lowest)
    if error_ratio <= capacity.error_ratio:
        return capacity
    return replace(capacity, rps_at_half_breach=(highest + lowest) / 2.0, error_ratio=error_ratio)


class Backlog:
    """A simulated fleet's unfinished work, carried from minute to minute.

    Args:
        left: the backlog in seconds of one replica's work.
    """

    __slots__ = ("_capacity", "left")

    def __init__(self, capacity: Capacity) -> None:
        self._capacity = capacity
        self.left = 0.0

    def after(self, load: float, ready: float) -> float | None:
        """Advance the backlog by one minute of load, and return the probability of an SLO violation; None if
        unknown.
        """
        capacity = self._capacity
        serving = max(ready, 1.0 / MAX_LOGIT)
        if isnan(load) or isnan(ready):
            self.left = 0.0
            return None
        capacity_rps = capacity.rps_at_half_breach if capacity.reached else capacity.proven_rps(serving)
        backlog_seconds = (self.left + load / capacity_rps * MINUTE) / serving - MINUTE
        if not capacity.reached:  # load above the observed maximum may have built up a backlog
            self.left = max(0.0, backlog_seconds) * serving
            return None if backlog_seconds > LOAD_TOLERANCE_RATIO * MINUTE else 0.0  # the observed load was a mean
        self.left = (
            min(max(0.0, backlog_seconds), capacity.backlog_tolerance_seconds + capacity.backlog_cap_seconds) * serving
        )
        return _breach_probability(capacity, backlog_seconds, serving)


class ProvenLoadFloor:
    """A minimum replica count that keeps per-replica load within what was observed, if the limit is unknown."""

    def __init__(self, capacity: Capacity) -> None:
        self._capacity = capacity
        self._loads = deque[float](maxlen=STABILIZATION_MINUTES)

    def after(self, load: float) -> int:
        """Record a minute's load, and return the minimum replicas for the recent peak; 0 if the capacity limit is
        known.
        """
        if self._capacity.reached:
            return 0
        self._loads.append((1.0 + LOAD_TOLERANCE_RATIO) * load)
        peak_load = max(self._loads)
        count = ceil(peak_load / self._capacity.rps_at_half_breach)
        while count * self._capacity.proven_rps(count) < peak_load:
            count += 1
        return count


def breach_probabilities(capacity: Capacity, load: Sequence[float], ready: Sequence[float]) -> list[float | None]:
    """Predict each minute's probability of an SLO violation from its load and ready replicas; None where unknown."""
    backlog = Backlog(capacity)
    return [backlog.after(*minute) for minute in zip(load, ready, strict=True)]


def unexplained_violations(capacity: Capacity, history: Timeline) -> set[int]:
    """Return the indexes of minutes with SLO violations that load does not explain, so more replicas may not help."""
    probabilities = breach_probabilities(capacity, history.load, history.ready)
    unexplained_minutes = set[int]()
    for violated, group in groupby(range(len(history)), lambda minute: history.over[minute] > 1.0):
        minutes = [*group]
        since = max(minutes[0] - LATENCY_LAG_MINUTES, 0)
        if violated and not (
            capacity.reached
            and any(
                (probability or 0.0) > SAFE_VIOLATION_PROBABILITY
                for probability in probabilities[since : minutes[-1] + 1]
            )
        ):
            unexplained_minutes.update(minutes)
    return unexplained_minutes


def _breach_probability(capacity: Capacity, backlog_seconds: float, serving: float) -> float:
    """Return the probability of an SLO violation, as a logistic function of the backlog (negative when idle)."""
    spread = min(capacity.spread, TYPICAL_SPREAD)
    extra_spread = 0.0 if capacity.backlog_tolerance_seconds else spread * capacity.extra_burstiness(serving)
    logit = ((backlog_seconds - capacity.backlog_tolerance_seconds) / MINUTE + PEAK_HEADROOM_SPREADS * extra_spread) / (
        spread + extra_spread
    )
    return 1.0 / (1.0 + exp(-min(max(logit, -MAX_LOGIT), MAX_LOGIT)))


def _observation_at(history: Timeline, minute: int) -> tuple[float, bool | None]:
    """Return a minute's load per ready replica, and whether the SLO was violated (None if unknown)."""
    ready = history.ready[minute]
    over = history.over[minute]
    load = history.load[minute] / ready if ready else nan
    return (load, None) if isnan(load) or isnan(over) else (load, over > 1.0)


def _is_load_ambiguous(history: Timeline, minute: int) -> bool:
    """Return whether a minute's latency may stem from a higher load than its own.

    That happens just after a scale-up, and when one latency sample also covers a busier minute.
    """
    ready = history.ready
    over = history.over
    load = history.load
    if min(ready[max(minute - JOIN_LAG_MINUTES, 0) : minute + 1]) < ready[minute]:
        return True
    after = min(minute + 1, len(history) - 1)
    return over[after] == over[minute] > 1.0 and load[after] > CLEAR_RISE_FACTOR * load[minute]


def _fit_backlog_models(observations: Observations, loads: Sequence[float]) -> Iterator[tuple[float, Capacity]]:
    """Yield the log-likelihood and fitted capacity for each backlog model, by a coarse and then a fine search."""
    low, high = loads[len(loads) // 4], loads[-1]
    step = (high / low) ** (1.0 / COARSE_STEPS)
    for backlog_model in BACKLOG_MODELS:
        fewest_errors = len(observations) + 1
        coarse_rps = low
        for n in reversed(range(COARSE_STEPS + 1)):
            errors = _count_mispredictions(observations, Capacity(low * step**n, True, *backlog_model), fewest_errors)
            if errors < fewest_errors:
                fewest_errors = errors
                coarse_rps = low * step**n
        log_likelihoods = dict[Capacity, float]()
        for n in range(-FINE_STEPS, FINE_STEPS + 1):
            half = coarse_rps * step ** (n / FINE_STEPS)
            margins = _backlog_margins(observations, Capacity(half, True, *backlog_model))
            log_likelihoods |= {
                candidate: _log_likelihood(candidate, margins)
                for candidate in (Capacity(half, True, *backlog_model, spread) for spread in SPREADS)
            }
        best = max(
            log_likelihoods,
            key=lambda candidate: (
                log_likelihoods[candidate] - ATYPICAL_SPREAD_PENALTY * (candidate.spread != TYPICAL_SPREAD)
            ),
        )
        weights = {
            candidate.rps_at_half_breach: exp(value - log_likelihoods[best])
            for candidate, value in log_likelihoods.items()
            if candidate.spread == best.spread
        }
        half = sum(half * share for half, share in weights.items()) / sum(weights.values())
        yield log_likelihoods[best], replace(best, rps_at_half_breach=half)


def _count_mispredictions(observations: Observations, capacity: Capacity, max_count: int) -> int:
    """Count the minutes whose SLO outcome a capacity predicts wrongly, stopping early at `max_count`."""
    backlog_seconds = 0.0
    wrong = 0
    seconds_per_rps = MINUTE / capacity.rps_at_half_breach
    tolerance = capacity.backlog_tolerance_seconds
    limit = capacity.backlog_tolerance_seconds + capacity.backlog_cap_seconds
    for load, violated in observations:
        if isnan(load):
            continue
        backlog_seconds += load * seconds_per_rps - MINUTE
        if (backlog_seconds <= tolerance) is violated:  # a misprediction; never true for None
            wrong += 1
            if wrong >= max_count:
                break
        if backlog_seconds < 0.0:
            backlog_seconds = 0.0
        elif backlog_seconds > limit:
            backlog_seconds = limit
    return wrong


def _backlog_margins(observations: Observations, capacity: Capacity) -> list[float]:
    """Return, sorted, each minute's backlog distance in seconds from the limit; positive if predicted correctly.

    Quiet minutes that met the SLO are omitted.
    """
    backlog_seconds = 0.0
    margins = []
    seconds_per_rps = MINUTE / capacity.rps_at_half_breach
    tolerance = capacity.backlog_tolerance_seconds
    limit = capacity.backlog_tolerance_seconds + capacity.backlog_cap_seconds
    for load, violated in observations:
        if isnan(load):
            continue
        backlog_seconds += load * seconds_per_rps - MINUTE
        if violated or (backlog_seconds > IDLE_BACKLOG_SECONDS and violated is not None):
            margins.append(backlog_seconds - tolerance if violated else tolerance - backlog_seconds)
        if backlog_seconds < 0.0:
            backlog_seconds = 0.0
        elif backlog_seconds > limit:
            backlog_seconds = limit
    return sorted(margins)


def _log_likelihood(capacity: Capacity, margins: Sequence[float]) -> float:
    """Return the log-likelihood of the observed SLO outcomes under a capacity, given their sorted backlog margins."""
    # `_breach_probability`, written out for a million minutes. Those far from the limit are only counted.
    seconds = MINUTE * capacity.spread
    rest = 1.0 - 2.0 * OUTLIER_PROBABILITY
    near = margins[: bisect_left(margins, SATURATED_LOGIT * seconds)]
    terms = [
        log(OUTLIER_PROBABILITY + rest / (1.0 + exp(-margin / seconds)))
        for margin in near[bisect_left(near, -SATURATED_LOGIT * seconds) :]
    ]
    return (
        sum(terms)
        + (len(near) - len(terms)) * log(OUTLIER_PROBABILITY)
        + (len(margins) - len(near)) * log(OUTLIER_PROBABILITY + rest)
    )


def _highest_sustained_load(observations: Observations) -> float:
    """Return the highest ten-minute mean load that met the SLO and rarely violated it at other times; 0 if none."""
    sums = [0.0, *accumulate(load if violated is False else 0.0 for load, violated in observations)]
    held = [0, *accumulate(int(violated is False) for _, violated in observations)]
    stretches = [
        (sums[last] - sums[last - SUSTAINED_MINUTES]) / SUSTAINED_MINUTES
        for last in range(SUSTAINED_MINUTES, len(observations) + 1)
        if held[last] - held[last - SUSTAINED_MINUTES] == SUSTAINED_MINUTES
    ]
    judged = sorted((load, violated) for load, violated in observations if violated is not None)
    loads = [load for load, _ in judged]
    broken = [0, *accumulate(int(violated) for _, violated in judged)]
    for served in sorted(stretches, reverse=True):
        first, last = (
            bisect_left(loads, (1.0 - LOAD_TOLERANCE_RATIO) * served),
            bisect_right(loads, (1.0 + LOAD_TOLERANCE_RATIO) * served),
        )
        if broken[last] - broken[first] <= MAX_VIOLATION_RATIO * (last - first):
            return served
    return 0.0
