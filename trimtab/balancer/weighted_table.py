"""The endpoints of one ranking, laid out so that drawing one by weight is a single bisection. One per publish."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate

from trimtab.balancer.health import Endpoint
from trimtab.balancer.service_time import QUEUE_OFFSET

_EXTRA_DRAWS = 4
_CROWDED_UTILISATION = 0.7
"""Up to this utilisation a request goes where it is served soonest. Beyond it, slow servers get more than their weight: a place of theirs that
stays empty is missed by those who wait for the fast ones."""
_MAX_POWER_REDUCTION = 0.2
"""How much of the weights' power is gone when all are full."""


class WeightedTable:
    """Draws endpoints in proportion to their weight.

    Args:
        endpoints: all endpoints of the ranking, best first, with their weights set.
        utilisation: how full they are on average, 0 to 1; None when not known.
    """

    __slots__ = ("by_cost", "by_weight", "endpoints", "queue_offset", "serving", "unweighted", "weight_exponent")

    def __init__(self, endpoints: Sequence[Endpoint], utilisation: float | None = None) -> None:
        self.endpoints = tuple(endpoints)
        self.serving = tuple(e for e in endpoints if e.weight > 0.0)
        """Weight above 0: what requests go to."""
        self.unweighted = tuple(e for e in endpoints if e.weight <= 0.0)
        """Weight 0 (ejected, warming): used only when nothing else is left."""
        self.by_weight = self.by_cost = self._distribution([e.weight for e in self.serving])
        """(endpoints, cumulative bounds, total): what a choice's inner loop needs; `level` by weight alone, `drawing` by what `tilt` was told
        since. Replaced whole, so that they may be read without a lock."""
        crowded = min(max((utilisation or 0.0) - _CROWDED_UTILISATION, 0.0) / (1.0 - _CROWDED_UTILISATION), 1.0)
        self.queue_offset = 1.0 + QUEUE_OFFSET * (1.0 - crowded)
        """What counts as ahead of a request besides those in flight, while counts are shared: itself, and `speed.QUEUE_OFFSET` while there is room."""
        self.weight_exponent = 1.0 - _MAX_POWER_REDUCTION * crowded
        """What weights are raised to then."""

    def update_cost_distribution(self) -> None:
        """From now on draw by what a request costs."""
        self.by_cost = self._distribution([1.0 / e.scale for e in self.serving])

    def _distribution(self, weights: Sequence[float]) -> tuple[tuple[Endpoint, ...], list[float], float]:
        cumulative = list(accumulate(weights))
        total = cumulative[-1] if cumulative else 0.0
        # Without the last bound, rounding can never lead past the last endpoint.
        return self.serving, cumulative[:-1], total

    def sample_excluding(
        self, exclude: frozenset[str], random: Callable[[], float], sample_size: int
    ) -> list[Endpoint]:
        """About `sample_size` endpoints, at random, that are not excluded: with weight if there are any, else those without.

        All of the group when it has at most `sample_size`; empty only when every endpoint is excluded.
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
