"""The report that each gateway keeps in `Keys.traffic`. A new field needs a default, and a new meaning a version."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal

from pydantic import Field, TypeAdapter

GATEWAY_PREFIX = "gateway:"
KEY_TTL_SECONDS = 3600
"""The totals outlast the last gateway by this long."""
SILENT_SECONDS = 300
"""How long an overdue gateway is missing data. After that it counts as gone, so that a crash blocks nothing forever."""
SLOT_SOURCES = ("stated", "reported", "learned")
"""From the most to the least certain."""

Count = Annotated[int, Field(ge=0, le=10**7)]
Amount = Annotated[float, Field(ge=0, le=1e9)]


@dataclass(slots=True)
class Activity:
    """One server's requests: as counts, or per second.

    Attributes:
        timed: the successful ones with a waiting caller, which took `timed_seconds` on the server.
        finished_seconds: the whole duration of the finished ones, which may have begun before `busy_seconds` did.
    """

    finished: Amount = 0.0
    failed: Amount = 0.0
    timed: Amount = 0.0
    timed_seconds: Amount = 0.0
    busy_seconds: Amount = 0.0
    finished_seconds: Amount = 0.0

    def add(self, other: Activity, factor: float = 1.0) -> None:
        """Add a multiple of another activity."""
        self.finished += factor * other.finished
        self.failed += factor * other.failed
        self.timed += factor * other.timed
        self.timed_seconds += factor * other.timed_seconds
        self.busy_seconds += factor * other.busy_seconds
        self.finished_seconds += factor * other.finished_seconds


@dataclass(slots=True)
class ServerReport:
    """One server, as one gateway sees it.

    Attributes:
        tasks: its work without an open request. Other gateways see the same tasks.
        recent: per second, over the last minute.
    """

    requests: Count = 0
    tasks: Count = 0
    has_state: bool = False
    is_stalled: bool = False
    recent: Activity = field(default_factory=Activity)


@dataclass(slots=True)
class GatewayReport:
    """One service at one gateway.

    Attributes:
        servers: by endpoint, without the unused ones.
        gap: why the gateway has not counted all recent requests; empty if it has.
    """

    v: Literal[1]
    waiting: Count = 0
    open_jobs: Count = 0
    open_leased: Count = 0
    slots: Amount = 0.0
    slots_source: str = ""
    longest_seconds: Amount = 0.0
    servers: dict[str, ServerReport] = field(default_factory=dict)
    gap: Annotated[str, Field(pattern=r"^[ -~]{0,200}$")] = ""


REPORT_JSON = TypeAdapter(GatewayReport)
