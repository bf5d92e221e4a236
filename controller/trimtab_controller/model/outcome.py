"""The outcome of applying one part of a plan."""

from dataclasses import dataclass
from enum import StrEnum


class Result(StrEnum):
    """How one write ended."""

    DONE = "done"
    UNCHANGED = "unchanged"
    REFUSED = "refused"
    """It was deliberately not made, which is not an error."""
    FAILED = "failed"
    REPLACED = "replaced"
    """Accompanies DONE if the write replaced a value that something else had written."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one write for one policy. `actuator` is publish, output, hpa, restore or event."""

    policy: str
    actuator: str
    result: Result
    detail: str = ""
    system: str = ""
    """The system that failed, so that one outage is logged once, not once per policy."""
