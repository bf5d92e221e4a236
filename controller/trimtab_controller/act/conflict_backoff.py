"""Back off from another writer that keeps reverting Trimtab's changes.

One revert is an ordinary deployment. `kubectl replace` also leaves no trace in the managed fields. So the last written
values are remembered, and repeated reverts are counted.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.hpa_documents.advice import describe_remedy
from trimtab_controller.hpa_documents.parse import INSTALLATION, MANAGER, field_managers, field_values, is_handed_over
from trimtab_controller.model.snapshot import HpaView

REVERT_WINDOW_SECONDS = 600.0
"""A second revert within this time starts a backoff."""
BACKOFF_SECONDS = 600.0
"""The first backoff."""
MAX_BACKOFF_SECONDS = 3600.0
"""A revert soon after a backoff doubles the next one, up to this."""


@dataclass(frozen=True, slots=True)
class _Record:
    """One HPA's last seen values, its last revert, and its current backoff with the reason."""

    values: Mapping[str, Any]
    reverted_at: float = -inf
    backoff_seconds: float = 0.0
    backoff_until: float = -inf
    why: str = ""


class ConflictBackoff:
    """The reverts of one policy's HPAs. It is kept in memory only, so a restart detects a conflict again."""

    def __init__(self, installation: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._installation = installation
        self._clock = clock
        self._records: dict[str, _Record] = {}

    def record_write(self, live: HpaView) -> None:
        """Remember an HPA's values after Trimtab has written it."""
        before = self._records.get(live.name)
        self._records[live.name] = (
            _Record(_moved_values(live)) if before is None else replace(before, values=_moved_values(live))
        )

    def backoff_reason(self, live: HpaView) -> str | None:
        """Check an HPA for a revert, and return why writes are suspended, or None if they are not."""
        if is_handed_over(live):
            self._records.pop(live.name, None)
        record = self._records.get(live.name)
        if record is None:
            return None
        now, stands = self._clock.monotonic(), _moved_values(live)
        if stands != record.values:
            who = self._describe_revert(live, record.values)
            if who is None or now < record.backoff_until:
                record = replace(record, values=stands)
            else:
                record = _record_revert(record, live, who, now)
            self._records[live.name] = record
        return record.why if now < record.backoff_until else None

    def _describe_revert(self, live: HpaView, ours: Mapping[str, Any]) -> str | None:
        """Describe who changed which of Trimtab's values; None if it was a replica of this installation."""
        moved = [field for field, value in _moved_values(live).items() if ours.get(field, value) != value]
        managers = {name for field in moved for name in field_managers(live, field)}
        by = live.annotations.get(INSTALLATION, "")
        if not moved or (managers == {MANAGER} and by == self._installation):
            return None
        others = sorted(managers - {MANAGER}) or [f"Trimtab in {by or '?'}"]
        return f"{', '.join(others)} changed {', '.join(moved)}"


def _moved_values(live: HpaView) -> Mapping[str, Any]:
    """Return the values of the fields that the policy moves."""
    return {field: value for field, value in field_values(live.spec).items() if field in live.moved}


def _record_revert(record: _Record, live: HpaView, who: str, now: float) -> _Record:
    """Return the record after a revert, starting or doubling the backoff if the previous revert was recent."""
    stands = _moved_values(live)
    # A backoff does not count towards the window, since nothing could be reverted during it.
    if now - max(record.reverted_at, record.backoff_until) > REVERT_WINDOW_SECONDS:
        return _Record(stands, now)
    quiet = min(max(BACKOFF_SECONDS, 2.0 * record.backoff_seconds), MAX_BACKOFF_SECONDS)
    reverted = (field for field, value in stands.items() if record.values.get(field, value) != value)
    managers = (name for field in reverted for name in field_managers(live, field) if name != MANAGER)
    remedy = describe_remedy(next(managers, ""), live.moved_names)
    why = (
        f"{who} back again; for {quiet / 60:.0f} min nothing is written except needed raises. "
        f"{remedy}, or set mode: observe"
    )
    return _Record(stands, now, quiet, now + quiet, why)
