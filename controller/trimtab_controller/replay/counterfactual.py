"""The SLO outcome of a minute with other replicas than those that ran, given the outcome that was measured.

The capacity model only supplies the difference between the two fleets. Its own error therefore cancels out, and the
replicas that really ran get exactly the measured outcome.
"""

from collections import deque
from dataclasses import replace
from math import isnan

from trimtab_controller.replay.capacity_fit import (
    LATENCY_LAG_MINUTES,
    OUTLIER_PROBABILITY,
    Backlog,
    Capacity,
    unexplained_violations,
)
from trimtab_controller.replay.timeline import Timeline


class Counterfactual:
    """Follows a simulated fleet and the actual one through a history, minute by minute.

    A fleet under less pressure never violates the SLO in a minute in which one under more pressure met it. With the
    model's violation probabilities `s` (simulated) and `a` (actual), a measured violation thus remains with
    probability `s / a`, and a good minute becomes a violation with probability `(s - a) / (1 - a)`.

    Args:
        capacity_factor: scales the fitted capacity, to test how sensitive the outcome is to it.
    """

    def __init__(self, history: Timeline, capacity: Capacity, capacity_factor: float = 1.0) -> None:
        self._history = history
        self._unexplained_minutes = unexplained_violations(capacity, history)
        scaled = replace(capacity, rps_at_half_breach=capacity_factor * capacity.rps_at_half_breach)
        self.backlog = Backlog(scaled)
        self._actual_backlog = Backlog(scaled)
        self._recent_simulated = deque[float](maxlen=LATENCY_LAG_MINUTES + 1)
        self._recent_actual = deque[float](maxlen=LATENCY_LAG_MINUTES + 1)

    def violation_probability(self, minute: int, serving: float) -> float | None:
        """Advance to the next minute, and return the probability that `serving` replicas violate the SLO in it.

        Returns None if the minute has no data, or if it loads a replica more than the history ever did.
        """
        history = self._history
        simulated = self.backlog.after(history.load[minute], serving)
        actual = self._actual_backlog.after(history.load[minute], history.ready[minute]) or 0.0
        self._recent_simulated.append(simulated or 0.0)
        self._recent_actual.append(actual)
        if isnan(history.over[minute]):
            return None
        if history.over[minute] > 1.0:
            return self._probability_that_violation_remains(minute)
        if serving >= history.ready[minute] and self.backlog.left <= self._actual_backlog.left:
            return 0.0
        if simulated is None:
            return None
        actual = min(actual, 1.0 - OUTLIER_PROBABILITY)  # the SLO was met, however sure the model is of a violation
        return max(0.0, simulated - actual) / (1.0 - actual)

    def _probability_that_violation_remains(self, minute: int) -> float:
        """Compare the two fleets' recent peaks, because latency lags behind the load that caused it."""
        actual = max(self._recent_actual)
        if minute in self._unexplained_minutes or not actual:
            return 1.0
        return min(1.0, max(self._recent_simulated) / actual)
