"""The cheapest of many outcomes that misses as few requests, or fewer."""

from __future__ import annotations

from collections.abc import Mapping

from bench.scaling.service import Outcome


def cheapest_within(outcomes: Mapping[str, Outcome], max_violation_ratio: float) -> str | None:
    """The name of it; None when each one misses more."""
    return min(
        (name for name, outcome in outcomes.items() if outcome.violation_ratio <= max_violation_ratio),
        key=lambda name: outcomes[name].hours,
        default=None,
    )
