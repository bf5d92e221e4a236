"""Detection of large changes of the routing weights, including those that accumulate over many ticks."""

from collections.abc import Mapping, Sequence
from math import fsum

from trimtab_controller.model.plan import Change, Plan, RankedEndpoint

LARGE_SHIFT = 1 / 3
"""The change of a weight that is large, relative to the weight or to an equal share. Less would report noise."""
MAX_SHIFTS = 3
"""The servers that one report names. More would push other changes off the dashboard."""
LOOKBACK_SECONDS = 90.0
"""How old a shift's earlier value may be. Longer shows more of a slow drift, but may name an outdated weight."""

type Weights = Mapping[str, float]


def is_weight(change: Change) -> bool:
    """Return whether a change is that of a server's weight."""
    return change.field.startswith("weight ")


class WeightShifts:
    """Compares each ranking with the weights at the last shift, or at the last change of the fleet."""

    def __init__(self) -> None:
        self._reference: Weights = {}
        self._recent: list[tuple[float, Weights]] = []
        """The rankings since the last reported change of weights, with their times, as far as they may be needed."""

    def update(self, plan: Plan) -> tuple[Change, ...]:
        """Record a plan's ranking, and return its large changes, the largest first, unless the plan reports its own."""
        rows = None if plan.publish is None else plan.publish.endpoints
        if rows is None:
            return ()
        recent = [(at, weights) for at, weights in self._recent if plan.at - at <= LOOKBACK_SECONDS] or self._recent[
            -1:
        ]
        shifts = self._find_shifts(rows, earlier=recent[0][1]) if recent else ()
        weights = {row.instance: row.weight for row in rows}
        is_decided = any(map(is_weight, plan.changes))
        if shifts or weights.keys() != self._reference.keys():
            self._reference = weights
        if is_decided or self._reference is weights:
            recent = []
        self._recent = [*recent, (plan.at, weights)]
        return () if is_decided else shifts

    def _find_shifts(self, rows: Sequence[RankedEndpoint], earlier: Weights) -> tuple[Change, ...]:
        """Return the largest shifts, each as a change from its weight in `earlier`, if that reads differently."""
        sizes = self._measure_shifts(rows)
        shifted = [row for row in rows if sizes.get(row.instance, 0.0) >= LARGE_SHIFT]
        shifted.sort(key=lambda row: -sizes[row.instance])
        changes = [Change(f"weight {row.instance}", earlier[row.instance], row.weight, row.why) for row in shifted]
        return tuple(change for change in changes if f"{change.before:.2g}" != f"{change.after:.2g}")[:MAX_SHIFTS]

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
