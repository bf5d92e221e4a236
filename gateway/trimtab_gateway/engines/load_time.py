"""Learns from response times how long a service's servers take to load a model. This module is pure.

A request's reuse distance is the number of other models that its server has run since it last ran this one. A server
that keeps its last k models has to load from a distance of k on. So the response times are fitted, for each k, as a
time for each model plus one load time, and the best fit gives both k and that time.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf, sqrt
from typing import NamedTuple

from trimtab_gateway.capacity.estimate import PRIOR_VARIANCE

MAX_DISTANCE = 12
"""The distance of a model that a server has not run, and so the most models that it can be found to hold."""
MAX_MODELS = 64
"""Bounds the memory and the time of a fit, because clients choose the names."""
SAMPLES = 100
"""The responses that count for each model and distance. More find a shorter load, and follow a change later."""
STANDARD_ERRORS = 3.0
"""How certain a load time must be. With less, requests wait by chance for servers that hold all models."""
NEGLIGIBLE_SHARE = 0.1
"""A load that takes less than this part of a request is ignored, and a fit that is this exact is conclusive."""
FIT_SHARE = 0.05
"""The fit is repeated when the responses have grown by this part. Less costs more CPU time."""
DEFAULT_SECONDS = 1.0
"""The time of a request before the first response. Only its ratio to the assumed load time matters."""
ASSUMED_LOAD_REQUESTS = 2.0
"""A load is assumed to take as long as this many requests until it has been measured."""


@dataclass(slots=True)
class _Sums:
    """The count, sum and sum of squares of some response times."""

    count: float = 0.0
    seconds: float = 0.0
    squares: float = 0.0

    @property
    def mean(self) -> float:
        return self.seconds / self.count

    def add(self, seconds: float) -> None:
        kept = 1.0 - 1.0 / SAMPLES
        self.count = kept * self.count + 1.0
        self.seconds = kept * self.seconds + seconds
        self.squares = kept * self.squares + seconds**2


def _total(parts: Iterable[_Sums]) -> _Sums:
    total = _Sums()
    for part in parts:
        total.count += part.count
        total.seconds += part.seconds
        total.squares += part.squares
    return total


class _Fit(NamedTuple):
    """The load time if each server holds a number of models, and its weight in least squares."""

    held_models: int
    seconds: float
    weight: float


class LoadTime:
    """One service's estimate.

    Attributes:
        seconds: the measured time of a load; None unless it is certain that loads take time.
        is_undecided: whether requests name several models, and the responses cannot tell yet.
        models_per_server: how many a server holds, if it does not report that.
        recent_models: those of the last requests, which show their popularity.
    """

    def __init__(self) -> None:
        self._sums: dict[str, dict[int, _Sums]] = {}  # by model and distance
        self._request_seconds: dict[str, float] = {}
        self._typical_seconds = DEFAULT_SECONDS
        self._upper_seconds = inf
        self._responses_until_fit = 0.0
        self.seconds: float | None = None
        self.is_undecided = False
        self.models_per_server = 1
        self.recent_models: deque[str] = deque(maxlen=SAMPLES)

    @property
    def expected_seconds(self) -> float:
        """The time of a load, measured or else assumed."""
        return self.seconds or min(ASSUMED_LOAD_REQUESTS * self._typical_seconds, self._upper_seconds)

    def request_seconds(self, model: str) -> float:
        """Return the mean time of a request that finds its model loaded."""
        return self._request_seconds.get(model, self._typical_seconds)

    def record_request(self, model: str) -> None:
        """Note a request. A saturated server may give no usable response time until its requests are grouped."""
        if len(self._sums) <= 1 and self.recent_models and model != self.recent_models[-1]:
            self.is_undecided = True
        self.recent_models.append(model)

    def record(self, model: str, distance: int, seconds: float) -> None:
        """Learn from the time for which a server worked on a request."""
        by_distance = self._sums[model] = self._sums.pop(model, {})
        if len(self._sums) > MAX_MODELS:
            del self._sums[next(iter(self._sums))]
        if distance not in by_distance:
            by_distance[distance] = _Sums()
        by_distance[distance].add(seconds)
        self._responses_until_fit -= 1
        if self._responses_until_fit <= 0:
            self._update()

    def _update(self) -> None:
        """Repeat the fit. Errors are relative to each model's mean, since slower models vary by more."""
        totals = {model: _total(by_distance.values()) for model, by_distance in self._sums.items()}
        overall = _total(totals.values())
        self._responses_until_fit = FIT_SHARE * overall.count
        sizes = {distance + 1 for each in self._sums.values() for distance in each if distance < MAX_DISTANCE}
        fits = (self._fit(size, totals) for size in sorted({1, *sizes}))
        best = max(fits, key=lambda fit: fit.seconds * sqrt(fit.weight))
        residual = sum(each.squares / each.mean**2 - each.count for each in totals.values())
        residual = max(residual - best.weight * best.seconds**2, 0.0)
        variance = (residual + PRIOR_VARIANCE) / max(overall.count - len(totals), 1.0)
        error_seconds = sqrt(variance / best.weight) if best.weight else inf

        negligible_seconds = NEGLIGIBLE_SHARE * overall.mean
        is_certain = len(totals) > 1 and best.seconds > max(STANDARD_ERRORS * error_seconds, negligible_seconds)
        self.seconds = best.seconds if is_certain else None
        self.models_per_server = best.held_models if is_certain else 1
        is_exact = variance < self._fit(1, totals).weight * negligible_seconds**2
        self.is_undecided = len(totals) > 1 and not (is_certain or is_exact)
        self._upper_seconds = max(best.seconds, 0.0) + error_seconds
        hits = {model: self._hits(model, self.models_per_server) for model in totals}
        self._request_seconds = {model: each.mean for model, each in hits.items() if each.count}
        self._typical_seconds = _total(hits.values()).mean if self._request_seconds else overall.mean

    def _hits(self, model: str, held_models: int) -> _Sums:
        return _total(sums for distance, sums in self._sums[model].items() if distance < held_models)

    def _fit(self, held_models: int, totals: dict[str, _Sums]) -> _Fit:
        """Return the weighted mean, over the models, of the difference between a miss and a hit."""
        weights = differences = 0.0
        for model, total in totals.items():
            hits = self._hits(model, held_models)
            misses = _total(sums for distance, sums in self._sums[model].items() if distance >= held_models)
            if hits.count and misses.count:
                weight = hits.count * misses.count / total.count / total.mean**2
                weights += weight
                differences += weight * (misses.mean - hits.mean)
        return _Fit(held_models, differences / weights if weights else 0.0, weights)
