"""Parse the gateways' admission counters. Clients may write them, so every value is checked."""

from collections.abc import Sequence
from itertools import zip_longest

from trimtab.contract import ADMISSION_GAUGE_SECONDS
from trimtab_controller.model.snapshot import AdmissionCounters

COUNTERS = ("arrived", "admitted", "refused", "late")
GAUGES = ("waiting", "in_flight")
LOW_PRIORITY_COUNTERS = ("low_priority_admitted", "prefill_bytes", "low_priority_prefill_bytes")
LOW_PRIORITY_GAUGES = ("low_priority_waiting", "low_priority_in_flight")
FIELDS = ("since", *COUNTERS, *GAUGES, "at", *LOW_PRIORITY_COUNTERS, *LOW_PRIORITY_GAUGES)
MAX_VALUE = float(1 << 53)
MAX_GAUGE_REQUESTS = 1e7
"""The highest concurrency limit that a policy may have. No gateway holds more requests."""
MAX_CLOCK_LEAD_SECONDS = 60.0
"""Gauges from further in the future count as stale, or one wrong timestamp would keep them in force."""
KEY_TTL_SECONDS = 86400.0
"""The TTL that `permits.lua` gives the hash whenever it sets `at`."""


def redis_time(values: Sequence[str | None], ttl_ms: int) -> float | None:
    """Return the time on Redis' clock, which dates the gauges, from what is left of the hash's TTL; None without one.

    Raises:
        ValueError: `at` is not a plausible number.
    """
    if ttl_ms < 0:
        return None
    return (parse_number("at", values[FIELDS.index("at")]) - ttl_ms) / 1000.0 + KEY_TTL_SECONDS


def parse_admission_counters(values: Sequence[str | None], now: float) -> AdmissionCounters | None:
    """Convert the hash's `FIELDS` into counters, with stale gauges as 0. Return None if the hash is absent.

    Raises:
        ValueError: a field is not a plausible number.
    """
    if not any(values):
        return None
    numbers = {name: parse_number(name, text) for name, text in zip_longest(FIELDS, values)}
    age_seconds = now - numbers["at"] / 1000.0
    is_fresh = -MAX_CLOCK_LEAD_SECONDS <= age_seconds < ADMISSION_GAUGE_SECONDS
    counters = {name: int(numbers[name]) for name in (*COUNTERS, *LOW_PRIORITY_COUNTERS)}
    gauges = {name: round(numbers[name]) if is_fresh else 0 for name in (*GAUGES, *LOW_PRIORITY_GAUGES)}
    return AdmissionCounters(numbers["since"] / 1000.0, **counters, **gauges)


def parse_number(name: str, text: str | None) -> float:
    """Parse one field, which is 0 while it is missing. Raise `ValueError` if it is out of range or no number."""
    highest = MAX_GAUGE_REQUESTS if name in GAUGES or name in LOW_PRIORITY_GAUGES else MAX_VALUE
    try:
        number = float(text or 0.0)
    except ValueError:
        number = -1.0
    if not 0.0 <= number <= highest:
        raise ValueError(f"{name} is not a number from 0 to {highest:.0e}: {str(text)[:40]!r}")
    return number
