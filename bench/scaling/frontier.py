"""Select the baseline for a cost comparison at equal or better SLO attainment."""

from __future__ import annotations

from collections.abc import Mapping

from bench.scaling.service import Outcome


def cheapest_within(outcomes: Mapping[str, Outcome], max_violation_ratio: float) -> str | None:
    """Return the name of the outcome with the fewest replica-hours within this violation ratio, or None."""
    return min(
        (name for name, outcome in outcomes.items() if outcome.violation_ratio <= max_violation_ratio),
        key=lambda name: outcomes[name].hours,
        default=None,
    )
