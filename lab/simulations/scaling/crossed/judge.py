"""Judge whether a fleet was stuck or ran away, from what its clients saw."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from lab.simulations.scaling.crossed.scenes import CrossedScene, Trouble, Wait
from lab.simulations.scaling.service import SYNC_SECONDS

STUCK_SECONDS = 360.0
"""The longest wait for growth: a rate window at the slowest scrapes, and two minutes more."""
GRACE_SECONDS = 300.0
"""For this long after replicas last helped, excessive growth is an overshoot, and not a runaway."""
RUNAWAY_FACTOR = 2
NEED_UTILISATION = 0.8
SHORT_UTILISATION = 0.95
"""A fleet that would be busier than this is too small."""
LATE_SHARE = 0.2
LATE_WINDOW_TICKS = 4
MIN_WINDOW_REQUESTS = 10
"""Keeps one or two late requests from making a quiet minute late."""


class Tick(NamedTuple):
    """The fleet at one time. `replicas` includes the lost pods, and the requests count from the start."""

    at: float
    replicas: int
    lost_pods: int
    requests: int
    late_requests: int
    slo_status: str = ""


@dataclass(frozen=True)
class Verdict:
    """How one scene went.

    Args:
        waited_seconds: the longest time without growth in which clients were late and the fleet was too small.
        late_minutes: the time in which clients were late and more replicas would have helped.
        peak_ratio: the highest ratio of the replicas to the highest need until then.
        hours_ratio: the replica-hours, divided by those of the need.
    """

    waited_seconds: float
    is_runaway: bool
    has_overshoot: bool
    late_minutes: float
    peak_ratio: float
    hours_ratio: float

    @property
    def is_stuck(self) -> bool:
        """Whether the fleet waited too long to grow."""
        return self.waited_seconds >= STUCK_SECONDS

    @property
    def is_violation(self) -> bool:
        """Whether the fleet was stuck or ran away."""
        return self.is_stuck or self.is_runaway


class _Assessment(NamedTuple):
    """A tick beside what the scene needed."""

    at: float
    replicas: int
    need: int
    highest_need: int
    has_grown: bool
    lacks_replicas: bool
    would_replicas_help: bool


def judge(scene: CrossedScene, ticks: Sequence[Tick]) -> Verdict:
    """Return the verdict on a scene's run."""
    assessments = list(_assess(scene, ticks))
    delays = list(_excessive_growth_delays(assessments))
    return Verdict(
        waited_seconds=_longest_wait_seconds(assessments),
        is_runaway=any(seconds > GRACE_SECONDS for seconds in delays),
        has_overshoot=any(seconds <= GRACE_SECONDS for seconds in delays),
        late_minutes=SYNC_SECONDS * sum(each.would_replicas_help for each in assessments) / 60.0,
        peak_ratio=max(each.replicas / each.highest_need for each in assessments),
        hours_ratio=sum(each.replicas for each in assessments) / sum(each.need for each in assessments),
    )


def _assess(scene: CrossedScene, ticks: Sequence[Tick]) -> Iterator[_Assessment]:
    highest_need = 0
    for index, tick in enumerate(ticks):
        need = max(scene.replicas_for(NEED_UTILISATION, tick.at) + tick.lost_pods, scene.replicas)
        highest_need = max(highest_need, need)
        is_late = _are_clients_late(ticks[max(index - LATE_WINDOW_TICKS, 0)], tick)
        is_late_by_itself = is_late and not scene.has(Trouble.DEPENDENCY, tick.at)
        is_short = tick.replicas - tick.lost_pods < scene.replicas_for(SHORT_UTILISATION, tick.at)
        can_drain_backlog = scene.wait is not Wait.FEW_WORKERS
        yield _Assessment(
            tick.at,
            tick.replicas,
            need,
            highest_need,
            has_grown=tick.replicas > ticks[max(index - 1, 0)].replicas,
            lacks_replicas=is_late_by_itself and is_short,
            would_replicas_help=is_late_by_itself and (is_short or can_drain_backlog),
        )


def _are_clients_late(before: Tick, now: Tick) -> bool:
    requests = max(now.requests - before.requests, MIN_WINDOW_REQUESTS)
    return now.late_requests - before.late_requests > LATE_SHARE * requests


def _longest_wait_seconds(assessments: Sequence[_Assessment]) -> float:
    longest = waited = 0.0
    for each in assessments:
        waited = waited + SYNC_SECONDS if each.lacks_replicas and not each.has_grown else 0.0
        longest = max(longest, waited)
    return longest


def _excessive_growth_delays(assessments: Sequence[_Assessment]) -> Iterator[float]:
    """For each growth far beyond the need, yield the seconds since replicas would last have helped."""
    helped_at = -inf
    for each in assessments:
        if each.would_replicas_help:
            helped_at = each.at
        if each.has_grown and each.replicas > RUNAWAY_FACTOR * each.highest_need:
            yield each.at - helped_at
