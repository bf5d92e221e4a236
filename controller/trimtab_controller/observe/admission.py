"""Parse the gateways' admission counters. Clients may write them, so every value is checked."""

from __future__ import annotations

from collections.abc import Sequence

from trimtab.contract import ADMISSION_GAUGE_SECONDS
from trimtab_controller.model.snapshot import AdmissionCounters

FIELDS = ("since", "arrived", "admitted", "refused", "late", "waiting", "in_flight", "at")
MAX_VALUE = float(1 << 53)
MAX_GAUGE_REQUESTS = 1e7
"""The highest concurrency limit that a policy may have. No gateway holds more requests."""
MAX_CLOCK_LEAD_SECONDS = 60.0
"""Gauges from further in the future count as stale, or one wrong timestamp would keep them in force."""


def parse_admission_counters(values: Sequence[str | None], now: float) -> AdmissionCounters | None:
    """Convert the hash's `FIELDS` into counters, with stale gauges as 0. Return None if the hash is absent.

    Raises:
        ValueError: a field is not a plausible number.
    """
    if not any(values):
        return None
    numbers = {name: _parse_number(name, text) for name, text in zip(FIELDS, values, strict=True)}
    age_seconds = now - numbers["at"] / 1000.0
    is_fresh = -MAX_CLOCK_LEAD_SECONDS <= age_seconds < ADMISSION_GAUGE_SECONDS
    return AdmissionCounters(
        since=numbers["since"] / 1000.0,
        arrived=int(numbers["arrived"]),
        admitted=int(numbers["admitted"]),
        refused=int(numbers["refused"]),
        late=int(numbers["late"]),
        waiting=round(numbers["waiting"]) if is_fresh else 0,
        in_flight=round(numbers["in_flight"]) if is_fresh else 0,
    )


def _parse_number(name: str, text: str | None) -> float:
    """Parse one field, which is 0 while it is missing. Raise `ValueError` if it is out of range or no number."""
    highest = MAX_GAUGE_REQUESTS if name in {"waiting", "in_flight"} else MAX_VALUE
    try:
        number = float(text or 0.0)
    except ValueError:
        number = -1.0
    if not 0.0 <= number <= highest:
        raise ValueError(f"{name} is not a number from 0 to {highest:.0e}: {str(text)[:40]!r}")
    return number
