"""The endpoints of one ranking, arranged so that a weighted random draw is a single bisection."""

from collections.abc import Callable, Sequence
from itertools import accumulate

from trimtab.balancer.health import Endpoint
from trimtab.balancer.service_time import QUEUE_OFFSET

_EXTRA_DRAWS = 4
"""A group is sampled instead of scanned if it is this many times larger than the requested sample."""
_CROWDED_UTILISATION = 0.7
"""Utilisation above which slow servers get more than their weight, trading latency for use of all capacity."""
_MAX_POWER_REDUCTION = 0.2
"""Reduction of the weight exponent at full utilisation. A larger one spreads load more evenly."""


class WeightedTable:
    """The endpoints of one ranking, with cumulative distributions for drawing them.

    Args:
        endpoints: all endpoints of the ranking, best first, with their weights set.
        utilisation: how full they are on average, 0 to 1; None when not known.
    """

    __slots__ = ("by_cost", "by_weight", "endpoints", "queue_offset", "serving", "unweighted", "weight_exponent")

    def __init__(self, endpoints: Sequence[Endpoint], utilisation: float | None = None) -> None:
        self.endpoints = tuple(endpoints)
        self.serving = tuple(e for e in endpoints if e.weight > 0.0)
        """The endpoints with positive weight, which receive requests."""
        self.unweighted = tuple(e for e in endpoints if e.weight <= 0.0)
        """Weight 0 (ejected, warming): used only when nothing else is left."""
        self.by_weight = self.by_cost = self._distribution([e.weight for e in self.serving])
        """Distributions as (endpoints, cumulative bounds, total), replaced as a whole so that reads need no lock."""
        crowded = min(max((utilisation or 0.0) - _CROWDED_UTILISATION, 0.0) / (1.0 - _CROWDED_UTILISATION), 1.0)
        self.queue_offset = 1.0 + QUEUE_OFFSET * (1.0 - crowded)
        """Added to the shared in-flight count: the request itself, and `QUEUE_OFFSET` while servers have room."""
        self.weight_exponent = 1.0 - _MAX_POWER_REDUCTION * crowded
        """The exponent applied to weights when shared counts are used."""

    def update_cost_distribution(self) -> None:
        """Rebuild `by_cost`, so that endpoints are drawn in inverse proportion to their current cost."""
        self.by_cost = self._distribution([1.0 / e.scale for e in self.serving])

    def _distribution(self, weights: Sequence[float]) -> tuple[tuple[Endpoint, ...], list[float], float]:
        """Return (serving endpoints, cumulative bounds, total) for drawing by these weights with `bisect`."""
        cumulative = list(accumulate(weights))
        total = cumulative[-1] if cumulative else 0.0
        # Without the last bound, rounding can never lead past the last endpoint.
        return self.serving, cumulative[:-1], total

    def sample_excluding(
        self, exclude: frozenset[str], random: Callable[[], float], sample_size: int
    ) -> list[Endpoint]:
        """Return endpoints that are not excluded, using those without weight only if no others remain.

        A large group is sampled down to about `sample_size`. The result is empty only if every endpoint is excluded.
        """
        for group in (self.serving, self.unweighted):
            if len(group) > _EXTRA_DRAWS * sample_size:
                count = len(group)
                drawn = [group[int(random() * count)] for _ in range(sample_size)]
                allowed = [e for e in drawn if e.name not in exclude]
                if allowed:
                    return allowed
            allowed = [e for e in group if e.name not in exclude]
            if allowed:
                return allowed
        return []
