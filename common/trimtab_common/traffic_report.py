"""The report that each gateway keeps in `Keys.traffic`. A new field needs a default, and a new meaning a version."""

import json
from dataclasses import dataclass, field, fields
from typing import Literal

GATEWAY_PREFIX = "gateway:"
KEY_TTL_SECONDS = 3600
"""The totals outlast the last gateway by this long."""
SILENT_SECONDS = 300
"""How long an overdue gateway is missing data. After that it counts as gone, so that a crash blocks nothing forever."""
SLOT_SOURCES = ("stated", "reported", "learned")
"""From the most to the least certain."""

# The controller checks these bounds with pydantic, which the gateway does not import so that it starts sooner.
_COUNT = {"ge": 0, "le": 10**7}
_AMOUNT = {"ge": 0, "le": 1e9}


@dataclass(slots=True)
class Activity:
    """One server's requests: as counts, or per second.

    Attributes:
        timed: the successful ones with a waiting caller, which took `timed_seconds` on the server.
        finished_seconds: the whole duration of the finished ones, which may have begun before `busy_seconds` did.
        rejected: those that the server answered with a 4xx, unless that only says that it is busy.
        unnoticed_seconds: how long ended tasks still counted as open, because only missing polls showed their ends.
        riders: the finished ones that shared another request's call, so that the server has not counted them.
    """

    finished: float = field(default=0.0, metadata=_AMOUNT)
    failed: float = field(default=0.0, metadata=_AMOUNT)
    timed: float = field(default=0.0, metadata=_AMOUNT)
    timed_seconds: float = field(default=0.0, metadata=_AMOUNT)
    busy_seconds: float = field(default=0.0, metadata=_AMOUNT)
    finished_seconds: float = field(default=0.0, metadata=_AMOUNT)
    rejected: float = field(default=0.0, metadata=_AMOUNT)
    unnoticed_seconds: float = field(default=0.0, metadata=_AMOUNT)
    riders: float = field(default=0.0, metadata=_AMOUNT)

    def add(self, other: Activity, factor: float = 1.0) -> None:
        """Add a multiple of another activity."""
        self.finished += factor * other.finished
        self.failed += factor * other.failed
        self.timed += factor * other.timed
        self.timed_seconds += factor * other.timed_seconds
        self.busy_seconds += factor * other.busy_seconds
        self.finished_seconds += factor * other.finished_seconds
        self.rejected += factor * other.rejected
        self.unnoticed_seconds += factor * other.unnoticed_seconds
        self.riders += factor * other.riders


@dataclass(slots=True)
class ServerReport:
    """One server, as one gateway sees it.

    Attributes:
        tasks: its work without an open request. Other gateways may see the same tasks.
        own_tasks: those of them that no other gateway counts as its own.
        sockets: the WebSockets among `requests` that hold no stated slot. The totals leave them out.
        recent: per second, over the last minute.
    """

    requests: int = field(default=0, metadata=_COUNT)
    tasks: int = field(default=0, metadata=_COUNT)
    own_tasks: int = field(default=0, metadata=_COUNT)
    sockets: int = field(default=0, metadata=_COUNT)
    has_state: bool = False
    is_stalled: bool = False
    recent: Activity = field(default_factory=Activity)


@dataclass(slots=True)
class GatewayReport:
    """One service at one gateway.

    Attributes:
        transfers: the requests that are only being uploaded or downloaded. They are use, but no demand.
        riders: the requests that share a running request's call now.
        servers: by endpoint, without the unused ones.
        gap: why the gateway has not counted all recent requests; empty if it has.
    """

    v: Literal[1]
    waiting: int = field(default=0, metadata=_COUNT)
    open_jobs: int = field(default=0, metadata=_COUNT)
    open_leased: int = field(default=0, metadata=_COUNT)
    slots: float = field(default=0.0, metadata=_AMOUNT)
    slots_source: str = ""
    longest_seconds: float = field(default=0.0, metadata=_AMOUNT)
    servers: dict[str, ServerReport] = field(default_factory=dict)
    gap: str = field(default="", metadata={"pattern": r"^[ -~]{0,200}$"})
    transfers: int = field(default=0, metadata=_COUNT)
    riders: int = field(default=0, metadata=_COUNT)

    def to_json(self) -> str:
        """Serialize the report, without the fields that are zero or empty."""
        return json.dumps(self, default=_nonzero_fields, separators=(",", ":"))


def _nonzero_fields(record: Activity | ServerReport | GatewayReport) -> dict[str, object]:
    return {each.name: value for each in fields(record) if (value := getattr(record, each.name))}
