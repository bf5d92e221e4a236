"""What came of one plan's effects."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Result(StrEnum):
    """How one effect ended."""

    DONE = "done"
    UNCHANGED = "unchanged"
    REFUSED = "refused"
    """We changed our mind, or it is not ours to write: no fault, and not an error line."""
    FAILED = "failed"
    REPLACED = "replaced"
    """Besides DONE: what stood there was written by something that has no business there."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """One effect of one policy: `actuator` is publish, output, hpa or event."""

    policy: str
    actuator: str
    result: Result
    detail: str = ""
    system: str = ""
    """The system that failed, so that one outage is logged once, not once per policy."""
