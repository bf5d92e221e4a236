"""Chooses the lane of the next job. Tenants take turns, and each tenant's own jobs keep their order. This is pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter

from trimtab.queue.lanes import LaneState
from trimtab_gateway.jobs.lanes import parse_lane

MINOR_SHARE = 4
"""Work that normally waits gets one in this many of its tenant's starts, if it would otherwise starve or expire."""
URGENCY_MARGIN = 2.0
"""A batch gets that share once its window is less than this multiple of the time that it needs at that share."""
MAX_TENANTS = 10_000
"""Bounds the memory for tenants that have no jobs."""

_POSITION = attrgetter("position_seconds")


@dataclass(slots=True)
class _Tenant:
    """A tenant's starts, and the number of the last one among those of all tenants."""

    last_turn: int
    starts: int = 0


class Turns:
    """The order of one queue's lanes at this gateway."""

    def __init__(self) -> None:
        self._tenants: dict[str, _Tenant] = {}
        self._turn = 0

    def assign(
        self, lanes: Sequence[LaneState], allowed: Mapping[str, float], count: int, seconds_per_start: float
    ) -> Counter[str]:
        """Divide up to `count` starts among the lanes, and return each lane's by its name.

        Args:
            allowed: the most starts for each lane.
            seconds_per_start: the interval at which the whole queue's jobs start.
        """
        by_tenant: dict[str, list[LaneState]] = {}
        for lane in lanes:
            if lane.queued > 0 and allowed[lane.name]:
                by_tenant.setdefault(parse_lane(lane.name).tenant, []).append(lane)
        if len(self._tenants) > MAX_TENANTS:
            self._tenants.clear()
        for name in by_tenant.keys() - self._tenants.keys():
            self._tenants[name] = _Tenant(self._turn - 1)

        starts: Counter[str] = Counter()
        while by_tenant and count > 0:
            name = min(by_tenant, key=lambda each: self._tenants[each].last_turn)
            tenant = self._tenants[name]
            count -= 1
            self._turn += 1
            tenant.last_turn = self._turn
            tenant.starts += 1
            lane = _choose(by_tenant[name], tenant.starts, seconds_per_start * len(by_tenant))
            starts[lane.name] += 1
            if starts[lane.name] >= min(lane.queued, allowed[lane.name]):
                by_tenant[name].remove(lane)
                if not by_tenant[name]:
                    del by_tenant[name]
        return starts


def _choose(lanes: Sequence[LaneState], start_number: int, seconds_per_start: float) -> LaneState:
    """Return the next of one tenant's lanes: single jobs, then batches, and then single jobs of low priority."""
    singles = sorted((lane for lane in lanes if not lane.is_deferred), key=_POSITION)
    batches = sorted((lane for lane in lanes if lane.is_deferred), key=_POSITION)
    if not (singles and batches):
        return (singles or batches)[0]
    is_minor_turn = start_number % MINOR_SHARE == 0
    if all(lane.priority < 0 for lane in singles):
        return singles[0] if is_minor_turn else batches[0]
    return batches[0] if is_minor_turn and _is_urgent(batches, seconds_per_start) else singles[0]


def _is_urgent(batches: Sequence[LaneState], seconds_per_start: float) -> bool:
    """Return whether any of these batches, which are in order, could expire unless they get a share now."""
    lines = 0
    for batch in batches:
        lines += batch.queued
        if batch.position_seconds < URGENCY_MARGIN * MINOR_SHARE * lines * seconds_per_start:
            return True
    return False
