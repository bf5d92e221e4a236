"""A job's runs, and what the queue stores about those that failed. This module is pure."""

import json
from dataclasses import asdict, dataclass, fields
from typing import NamedTuple, Self

from trimtab_gateway.jobs.formats import to_json
from trimtab_gateway.jobs.lanes import Lane


class Attempt(NamedTuple):
    """One run of a job.

    Attributes:
        number: starts at 1, and leaves out the earlier attempts that reached no server.
        server: the address that got it; empty if none did.
        started_at: on Redis's clock, which all gateways share. The other times are monotonic.
    """

    job_id: str
    lane: Lane
    number: int
    server: str
    started_at: float
    sent_at: float
    ended_at: float


@dataclass(frozen=True, slots=True)
class History:
    """A job's failed runs. It is stored with the job, so that neither a restart nor another gateway starts afresh.

    Attributes:
        since: the start of the first, on Redis's clock.
        server: the address that got the last.
        strikes: how many count against the job.
        timeouts: how many of those were timeouts.
    """

    since: float
    server: str = ""
    strikes: int = 0
    timeouts: int = 0

    def pack(self) -> bytes:
        """Return the stored form, which is one line."""
        return to_json(asdict(self))

    @classmethod
    def unpack(cls, note: bytes) -> Self:
        """Parse the stored form, ignoring what a later release has added."""
        stored = json.loads(note)
        return cls(**{each.name: stored[each.name] for each in fields(cls)})
