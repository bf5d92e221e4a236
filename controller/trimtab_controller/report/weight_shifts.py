"""Detection of large changes of the routing weights, including those that accumulate over many ticks."""

from collections.abc import Mapping, Sequence
from math import fsum

from trimtab_controller.model.plan import Change, RankedEndpoint

LARGE_SHIFT = 1 / 3
"""The change of a weight that is large, relative to the weight or to an equal share. Less would report noise."""
MAX_SHIFTS = 3
"""The servers that one report names. More would push other changes off the dashboard."""


class WeightShifts:
    """Compares each ranking with the weights at the last report, or at the last change of the fleet."""

    def __init__(self) -> None:
        self._reference: Mapping[str, float] = {}

    def update(self, rows: Sequence[RankedEndpoint]) -> list[Change]:
        """Record a ranking, and return its large changes, the largest first."""
        sizes = self._measure_shifts(rows)
        shifted = [row for row in rows if sizes.get(row.instance, 0.0) >= LARGE_SHIFT]
        shifted.sort(key=lambda row: -sizes[row.instance])
        changes = [
            Change(f"weight {row.instance}", self._reference[row.instance], row.weight, row.why)
            for row in shifted[:MAX_SHIFTS]
        ]
        weights = {row.instance: row.weight for row in rows}
        if changes or weights.keys() != self._reference.keys():
            self._reference = weights
        return changes

    def _measure_shifts(self, rows: Sequence[RankedEndpoint]) -> dict[str, float]:
        """Return each server's relative change, apart from the share that added or removed servers account for."""
        remaining = {row.instance: row.weight for row in rows if row.instance in self._reference}
        total_before = fsum(self._reference[name] for name in remaining)
        if not total_before:
            return {}
        scale = fsum(remaining.values()) / total_before
        sizes = {}
        for name, weight in remaining.items():
            expected = scale * self._reference[name]
            sizes[name] = abs(weight - expected) / max(weight, expected, 1.0 / len(rows))
        return sizes
