"""Gives a route a lane of its own while it is paused, so that its jobs hold up no others.

All other routes of a family share one lane, because each further lane costs Redis several commands for every job.
"""

from collections.abc import Collection
from math import inf

from trimtab._clock import Clock
from trimtab.queue.lanes import LaneIndex
from trimtab_gateway.jobs.lanes import Lane, route_lane_of

JOBS_PER_MOVE = 500
"""More move a long backlog sooner, and block Redis for longer."""
MOVES_PER_START = 10
"""Bounds the time for which a long backlog of paused jobs keeps the other lanes from their starts."""
MERGE_DELAY_SECONDS = 5.0
"""A lane stays separate for this long after it has got jobs. Less moves those of a flapping route back and forth."""


class RouteLanes:
    """Moves one queue's jobs between a shared lane and their routes' lanes. They keep their positions."""

    def __init__(self, index: LaneIndex, clock: Clock) -> None:
        self._index = index
        self._clock = clock
        self._separated_at = -inf

    async def separate(self, shared: Lane, paused: Collection[Lane], count: int) -> bool:
        """Move the jobs of paused routes off the head of a shared lane. Return whether its first `count` may start."""
        if not any(lane.route and lane.shared == shared for lane in paused):
            return True
        for number in range(MOVES_PER_START):
            heads = await self._index.read_heads(shared.name, JOBS_PER_MOVE if number else count)
            lanes = {job_id: route_lane_of(shared, head) for job_id, head in heads.items()}
            moves = {job_id: lane.name for job_id, lane in lanes.items() if lane.route and lane in paused}
            if not moves:
                return True
            await self._index.assign(moves)
            self._separated_at = self._clock.monotonic()
        return False

    async def merge(self, lane: Lane) -> None:
        """Return the first jobs of a route that works to the shared lane. A batch has only one route."""
        if not lane.route or lane.batch or self._clock.monotonic() - self._separated_at < MERGE_DELAY_SECONDS:
            return
        if heads := await self._index.read_heads(lane.name, JOBS_PER_MOVE):
            await self._index.assign(dict.fromkeys(heads, lane.shared.name))
