"""Lanes: named parts of a backlog, between which the gateway chooses. See lua/lanes.lua."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from itertools import batched
from math import inf
from typing import Any

from trimtab.queue.protocol import Script, script

MAX_LISTED_LANES = 256
"""Bounds the time for which a listing blocks Redis. Further lanes are listed once these have had a start."""


@dataclass(slots=True)
class LaneState:
    """A lane that has queued requests, with the figures of its first.

    Attributes:
        position_seconds: from now to its due time if it is deferred, or else to its arrival less its head start.
    """

    name: str
    queued: int
    position_seconds: float = 0.0
    priority: int = 0
    is_deferred: bool = False


@dataclass(frozen=True, slots=True)
class Backlog:
    """A queue's lanes, and the number of all its requests that are queued, delayed or running.

    Attributes:
        deadline_seconds: from now to the earliest deadline of a waiting request.
    """

    lanes: tuple[LaneState, ...] = ()
    unfinished: int = 0
    deadline_seconds: float = inf


class LaneIndex:
    """Reads and repairs the lanes of one queue."""

    def __init__(self, run_script: Callable[[Script, list[bytes]], Awaitable[Any]]) -> None:
        self._run_script = run_script

    async def read(self) -> Backlog:
        """Return the lanes, starting with the one that has waited longest for a start."""
        reply = await self._run_script(script("lanes"), [b"list", b"%d" % MAX_LISTED_LANES])
        now_us, unfinished, deadline_ms, *rows = reply
        lanes = (
            LaneState(name.decode(), queued, (float(position_us) - int(now_us)) / 1e6, int(priority), bool(is_deferred))
            for name, queued, position_us, priority, is_deferred in rows
        )
        return Backlog(tuple(lanes), unfinished, float(deadline_ms) / 1e3 - int(now_us) / 1e6)

    async def find_unassigned(self, rank: int, count: int) -> list[str]:
        """Return the ids without a lane, among `count` queued requests at this rank and at each end of the backlog."""
        ids = await self._run_script(script("lanes"), [b"unassigned", b"%d" % rank, b"%d" % count])
        return [each.decode() for each in ids]

    async def read_heads(self, lane: str, count: int) -> dict[str, bytes]:
        """Return the first line of the payload of up to `count` of a lane's first requests, by their ids."""
        reply = await self._run_script(script("lanes"), [b"heads", b"%d" % count, lane.encode()])
        return {request_id.decode(): head for request_id, head in batched(reply, 2, strict=True)}

    async def assign(self, lane_by_id: Mapping[str, str]) -> None:
        """Put queued requests into lanes, at their positions in the backlog."""
        arguments = [text.encode() for pair in lane_by_id.items() for text in pair]
        await self._run_script(script("lanes"), [b"assign", *arguments])
