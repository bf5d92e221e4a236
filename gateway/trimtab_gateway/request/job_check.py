"""What the picker adds to a job's response, so that the jobs process can check the work. This module is pure."""

import json
from typing import NamedTuple, Self

from trimtab_gateway.profiles.outcome import OutcomeRules

CHECK_HEADER = "x-trimtab-check"
POLL_STEP = "poll"
"""In the job header, `poll KEY ENGINE` sends a GET to a task's engine, and keeps the task's slot."""
END_STEP = "end"
"""`end KEY ENGINE` frees that slot. The picker answers it."""
PAGE_STEP = "page"
"""`page - ENGINE` sends a GET that belongs to no task to an engine."""


class JobCheck(NamedTuple):
    """The rules of a job's route, if it has any, and the service and engine that got the job.

    Attributes:
        timeout_seconds: the service's timeout for a response; 0 if it has none.
    """

    rules: OutcomeRules | None
    policy: str
    engine: str
    timeout_seconds: float = 0.0

    def pack(self) -> str:
        """Return the header's value."""
        return json.dumps(self)

    @classmethod
    def unpack(cls, header: str) -> Self | None:
        """Parse the header's value; None if the picker has set none."""
        try:
            rules, *others = json.loads(header)
            return cls(rules and OutcomeRules(*rules), *others)
        except ValueError, TypeError:
            return None
