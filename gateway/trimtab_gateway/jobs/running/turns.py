"""Chooses the lane of the next job. Tenants take turns, and each tenant's own jobs keep their order. This is pure.

A turn is one job, or a run of jobs for one model where the servers swap models.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import attrgetter

from trimtab.queue.lanes import LaneState
from trimtab_gateway.jobs.lanes import parse_lane
from trimtab_gateway.jobs.running.model_runs import ModelRun, ModelRuns

MINOR_SHARE = 4
"""Work that normally waits gets one in this many of its tenant's turns, if it would otherwise starve or expire."""
URGENCY_MARGIN = 2.0
"""A batch gets that share once its window is less than this multiple of the time that it needs at that share."""
MAX_TENANTS = 10_000
"""Bounds the memory for tenants that have no jobs."""

type _LanesByTenant = Mapping[str, Sequence[LaneState]]
_POSITION = attrgetter("position_seconds")


@dataclass(slots=True)
class _Tenant:
    """A tenant's turns, and the numbers of its last turn and its last start among the starts of all tenants."""

    last_turn: int
    last_start: int
    turns: int = 0


class Turns:
    """The order of one queue's lanes at this gateway."""

    def __init__(self) -> None:
        self._tenants: dict[str, _Tenant] = {}
        self._starts = 0

    def assign(
        self,
        lanes: Sequence[LaneState],
        allowed: Mapping[str, float],
        count: int,
        seconds_per_start: float,
        runs: ModelRuns | None = None,
    ) -> Counter[str]:
        """Divide up to `count` starts among the lanes, and return each lane's by its name.

        Args:
            allowed: the most starts for each lane.
            seconds_per_start: the interval at which the whole queue's jobs start.
            runs: those of the servers, if jobs are to be grouped by model.
        """
        by_tenant: dict[str, list[LaneState]] = {}
        for lane in sorted(lanes, key=_POSITION):
            if lane.queued > 0 and allowed[lane.name]:
                by_tenant.setdefault(parse_lane(lane.name).tenant, []).append(lane)
        if len(self._tenants) > MAX_TENANTS:
            self._tenants.clear()
        for name in by_tenant.keys() - self._tenants.keys():
            self._tenants[name] = _Tenant(last_turn=self._starts - 1 if runs is None else 0, last_start=0)

        interleaved = find_interleaved([lane for own in by_tenant.values() for lane in own])
        starts: Counter[str] = Counter()
        while by_tenant and count > 0:
            count -= 1
            self._starts += 1
            interval_seconds = seconds_per_start * len(by_tenant)
            if runs is None:
                name = min(by_tenant, key=lambda each: self._tenants[each].last_turn)
                lane = _candidates(by_tenant[name], interval_seconds, is_minor=self._take_turn(name))[0]
            else:
                lane = self._choose_by_model(by_tenant, interval_seconds, runs)
                name = parse_lane(lane.name).tenant
            self._tenants[name].last_start = self._starts
            starts[lane.name] += 1
            if lane.name in interleaved:
                break
            if starts[lane.name] >= min(lane.queued, allowed[lane.name]):
                by_tenant[name].remove(lane)
                if not by_tenant[name]:
                    del by_tenant[name]
        return starts

    def _take_turn(self, name: str) -> bool:
        """Count a tenant's turn, and return whether it goes to work that normally waits."""
        tenant = self._tenants[name]
        tenant.last_turn = self._starts
        tenant.turns += 1
        return tenant.turns % MINOR_SHARE == 0

    def _choose_by_model(self, by_tenant: _LanesByTenant, seconds_per_start: float, runs: ModelRuns) -> LaneState:
        """Continue a run that has a free slot, or else give its server to the tenant that has the fewest."""
        vacant = runs.find_vacant()
        oldest_by_model = {run.model: run for run in reversed(vacant)}
        for run in oldest_by_model.values():
            if not runs.is_over(run) and (lane := self._find_next(run, by_tenant, seconds_per_start)):
                runs.record_start(run)
                return lane
        ended = vacant[0]
        servers = Counter(run.tenant for run in runs.runs if run is not ended)
        name = min(by_tenant, key=lambda each: (servers[each], self._tenants[each].last_turn))
        is_minor = self._take_turn(name)
        lane = runs.choose_lane(_candidates(by_tenant[name], seconds_per_start, is_minor=is_minor), ended)
        model = parse_lane(lane.name).model
        runs.record_start(runs.replace(oldest_by_model.get(model, ended), model, name, is_minor=is_minor))
        return lane

    def _find_next(self, run: ModelRun, by_tenant: _LanesByTenant, seconds_per_start: float) -> LaneState | None:
        """Return the lane that continues a run, if any may. The tenants that use its model alternate."""
        for name in sorted(by_tenant, key=lambda each: self._tenants[each].last_start):
            for lane in _candidates(by_tenant[name], seconds_per_start, is_minor=run.is_minor and run.tenant == name):
                if parse_lane(lane.name).model == run.model:
                    return lane
        return None


def find_interleaved(lanes: Sequence[LaneState]) -> set[str]:
    """Return the lanes that keep one order with another, so that only a new reading shows whose job is next."""
    families = {lane.name: parse_lane(lane.name).family for lane in lanes}
    sizes = Counter(families.values())
    return {name for name, family in families.items() if sizes[family] > 1}


def _candidates(lanes: Sequence[LaneState], seconds_per_start: float, *, is_minor: bool) -> list[LaneState]:
    """Return the next of one tenant's sorted lanes, and then those that may overtake it to save a load.

    Single jobs go first, then batches, and then single jobs of low priority.
    """
    singles = [lane for lane in lanes if not lane.is_deferred]
    batches = [lane for lane in lanes if lane.is_deferred]
    is_urgent = _is_urgent(batches, seconds_per_start)
    are_singles_low = all(lane.priority < 0 for lane in singles)
    prefers_batches = not is_minor if are_singles_low else is_minor and is_urgent
    if batches and (prefers_batches or not singles):
        first_batch = parse_lane(batches[0].name).batch
        return [lane for lane in batches if not is_urgent or parse_lane(lane.name).batch == first_batch]
    highest_priorities = accumulate((lane.priority for lane in singles), max)
    return [lane for lane, highest in zip(singles, highest_priorities, strict=True) if lane.priority == highest]


def _is_urgent(batches: Sequence[LaneState], seconds_per_start: float) -> bool:
    """Return whether any of these batches, which are in order, could expire unless they get a share now."""
    lines = 0
    for batch in batches:
        lines += batch.queued
        if batch.position_seconds < URGENCY_MARGIN * MINOR_SHARE * lines * seconds_per_start:
            return True
    return False
