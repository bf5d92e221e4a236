"""Another writer that undoes what we write again and again: noticed, named, and left alone for long.

A manifest that is applied once more, as by each deployment, is no reason to stop steering (`controller/trimtab_controller/scaler/parse.py`); nor does
`kubectl replace` leave a mark that would show it as another's. So what we last wrote is remembered, and how often it was undone.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.scaler.parse import INSTALLATION, MANAGER, handed_over, holders, values

SOON_SECONDS = 600.0
"""Undone a second time within so long is a fight; once is a deployment."""
QUIET_SECONDS, LONGEST_QUIET_SECONDS = 600.0, 3600.0
"""The first quiet time; undone soon after it, the next one is twice as long, up to the longest."""


@dataclass(frozen=True, slots=True)
class _Record:
    """What stood when last looked at, when it was last found undone, and for how long nothing is written, until when, and why."""

    stands: Mapping[str, Any]
    undone_at: float = -inf
    quiet_seconds: float = 0.0
    quiet_until: float = -inf
    why: str = ""


class Fights:
    """Of one policy, by HPA. In memory only: after a restart a fight is found out again."""

    def __init__(self, installation: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._installation = installation
        self._clock = clock
        self._records: dict[str, _Record] = {}

    def wrote(self, live: HpaView) -> None:
        """Remember what stands after a write of ours."""
        before = self._records.get(live.name)
        self._records[live.name] = _Record(_stands(live)) if before is None else replace(before, stands=_stands(live))

    def quiet(self, live: HpaView) -> str | None:
        """Why nothing should be written now, in words; None when there is no fight."""
        if handed_over(live):
            self._records.pop(live.name, None)
        record = self._records.get(live.name)
        if record is None:
            return None
        now, stands = self._clock.monotonic(), _stands(live)
        if stands != record.stands:
            who = self._who(live, record.stands)
            if who is None or now < record.quiet_until:
                record = replace(record, stands=stands)
            else:
                record = _undone(record, live, who, now)
            self._records[live.name] = record
        return record.why if now < record.quiet_until else None

    def _who(self, live: HpaView, ours: Mapping[str, Any]) -> str | None:
        """Whose hand it was; None for another replica of our own, which may have led in between."""
        moved = [field for field, value in _stands(live).items() if ours.get(field, value) != value]
        hands = {name for field in moved for name in holders(live, field)}
        by = live.annotations.get(INSTALLATION, "")
        if not moved or (hands == {MANAGER} and by == self._installation):
            return None
        others = sorted(hands - {MANAGER}) or [f"Trimtab in {by or '?'}"]
        return f"{', '.join(others)} changed {', '.join(moved)}"


def _stands(live: HpaView) -> Mapping[str, Any]:
    """Return the values of the fields that the policy moves."""
    return {field: value for field, value in values(live.spec).items() if field in live.moved}


def _undone(record: _Record, live: HpaView, who: str, now: float) -> _Record:
    stands, scaler = _stands(live), live.scaler
    # Time in which nothing was written does not count: nothing could be undone in it.
    if now - max(record.undone_at, record.quiet_until) > SOON_SECONDS:
        return _Record(stands, now)
    quiet = min(max(QUIET_SECONDS, 2.0 * record.quiet_seconds), LONGEST_QUIET_SECONDS)
    why = (
        f"{who} back again; for {quiet / 60:.0f} min nothing is written except needed raises. "
        f"Let it ignore {live.moved_names} (docs/gitops.md), "
        f"take the {scaler.word} out of what it applies, or set mode: observe"
    )
    return _Record(stands, now, quiet, now + quiet, why)
