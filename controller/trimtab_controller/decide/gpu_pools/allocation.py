"""Divide a number of GPUs among claims, starting from the current grants so that few GPUs move."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from math import ceil, inf, sqrt
from typing import NamedTuple

MOVE_GAIN = 1.05
"""A GPU moves only if the taker is this much fuller than the giver would become. Lower restarts replicas for noise."""
MAX_PEAK_FACTOR = 1.1
"""A giver is judged by its recent peak, up to this multiple of its load. Higher is slower to follow a real fall."""
HEADROOM_GAIN = 2.0
"""Like `MOVE_GAIN`, for headroom, which starts no pod. Lower rewrites the bounds more often."""


class Tier(IntEnum):
    """What a replica is for. A higher tier is served first."""

    HEADROOM = 0
    MARGIN = 1
    NEED = 2
    GUARANTEED = 3


class Rank(NamedTuple):
    """The importance of one replica.

    Args:
        fullness: the load, with room for its bursts, on each of the member's replicas without this one.
        utilisation: the same without that room.
    """

    tier: Tier
    priority: int
    fullness: float
    utilisation: float = 0.0


@dataclass(frozen=True, slots=True)
class Claim:
    """What one member asks of its pool. The counts are replicas.

    Args:
        guaranteed: what is never taken away.
        load: how many replicas the forecast load, a schedule or a backlog fills.
        wanted: what it would run alone, with its margins and reserves.
        ceiling: the most that it may be granted.
        granted: its current grant.
        running: how much of that grant has pods.
        held_gpus: the GPUs of all its pods, including terminating ones.
        peak_load: the highest load of the last minutes.
        scheduled: what a schedule requires. Unlike a load, it has no noise.
        smallest: the fewest replicas with which it can wake.
        needs_surge: whether a rollout needs room for one more replica.
        is_preferred: whether another member has a lower priority. Its need then includes room for bursts, since a
            model whose replicas are exactly full misses its SLO.
    """

    gpus_per_replica: int
    guaranteed: int
    load: float
    wanted: int
    ceiling: int
    granted: int
    running: int
    held_gpus: int
    priority: int = 0
    peak_load: float = 0.0
    scheduled: int = 0
    smallest: int = 1
    needs_surge: bool = False
    is_preferred: bool = False

    @property
    def needed(self) -> int:
        """Return the replicas for the load, without margins."""
        return max(self.guaranteed, min(ceil(self.load), self.wanted))

    @property
    def replicas_before_surge(self) -> int:
        """Return the replicas that it keeps even if its rollout then has no room."""
        return min(max(self.guaranteed, self.smallest), self.ceiling)

    def with_surge_replica(self) -> Claim:
        """Return the claim with its rollout's room counted as one more replica, which then competes like any other."""
        if not self.needs_surge:
            return self
        return replace(
            self,
            wanted=self.wanted + 1,
            ceiling=self.ceiling + 1,
            granted=self.granted + (self.granted >= self.replicas_before_surge),
            scheduled=max(self.scheduled, self.replicas_before_surge) + 1,
        )

    def has_surge_room(self, replicas: int) -> bool:
        """Return whether a number from `with_surge_replica` includes the room for a rollout."""
        return self.needs_surge and replicas > self.replicas_before_surge

    def rank_to_get(self, replica: int) -> Rank:
        """Return how important it is that the member gets its n-th replica, counted from 1."""
        return self._rank(replica, self.load)

    def rank_to_keep(self, replica: int) -> Rank:
        """Return how important it is that it keeps that replica. A dip in a noisy load must not cost it one."""
        return self._rank(replica, max(self.load, min(self.peak_load, MAX_PEAK_FACTOR * self.load)))

    def _rank(self, replica: int, load: float) -> Rank:
        """Return the importance of the n-th replica under this load."""
        others = replica - 1
        if replica > max(self.wanted, self.guaranteed):
            return Rank(Tier.HEADROOM, 0, self.wanted / others if others else inf)
        # Square-root staffing: bursts even out less in a small fleet, so it misses its SLO at a lower utilisation.
        with_bursts = load + sqrt(load)
        need = with_bursts if self.is_preferred else load
        if self.needs_surge:
            need = max(need, self.replicas_before_surge) + 1
        tier = Tier.NEED if others < need else Tier.MARGIN
        if replica <= self.guaranteed:
            tier = Tier.GUARANTEED
        if others <= 0:
            return Rank(tier, self.priority, inf, inf)
        return Rank(tier, self.priority, with_bursts / others, load / others)


class Grant(NamedTuple):
    """One claim's result.

    Args:
        replicas: what it may run now.
        target: what it may run once other members' pods have stopped.
        has_surge_room: whether GPUs are left free for its rollout.
    """

    replicas: int
    target: int
    has_surge_room: bool


def allocate(gpus: int, claims: Sequence[Claim], blocked_gpus: int = 0) -> list[Grant]:
    """Return each claim's grant. The grants exceed `gpus` only if the guaranteed replicas do.

    Args:
        blocked_gpus: GPUs that seem to be in use for the moment. No grant rises into them, and none falls for them.
    """
    lowest_priority = min((claim.priority for claim in claims), default=0)
    ranked = [replace(claim, is_preferred=claim.priority > lowest_priority) for claim in claims]
    division = _Division(gpus, [claim.with_surge_replica() for claim in ranked])
    division.shrink_to_fit()
    division.serve_claims()
    # The next tick starts from the lowered grants. Dividing from there now keeps a replica that it would start again.
    division.withdraw_rises()
    division.serve_claims()
    division.withdraw_occupied_headroom(gpus - blocked_gpus)
    safe_replicas = division.grants_within(gpus - blocked_gpus)
    grants = []
    for claim, replicas, target in zip(claims, safe_replicas, division.targets, strict=True):
        has_room = claim.has_surge_room(target)
        grants.append(Grant(replicas - claim.has_surge_room(replicas), target - has_room, has_room))
    return grants


def is_worth_moving(taker: Rank, giver: Rank, *, is_scheduled: bool = False) -> bool:
    """Return whether the taker's next replica justifies giving up the giver's last one."""
    if taker <= giver or giver.tier is Tier.GUARANTEED:
        return False
    if giver.tier is Tier.HEADROOM:
        return taker.tier > Tier.HEADROOM or taker.fullness >= HEADROOM_GAIN * giver.fullness
    if taker.tier is Tier.NEED and taker.priority > giver.priority:
        return True
    if taker.priority < giver.priority:  # the giver would take it back as soon as it is full
        return MOVE_GAIN * giver.fullness <= 1.0
    if taker.tier > giver.tier and (is_scheduled or taker.utilisation > MOVE_GAIN * giver.utilisation):
        return True
    return taker.fullness > MOVE_GAIN * giver.fullness


class _Division:
    """The members' targets while they are worked out. Members are identified by their index in `claims`."""

    def __init__(self, gpus: int, claims: Sequence[Claim]) -> None:
        self._gpus = gpus
        self._claims = claims
        self._members = range(len(claims))
        self.targets = [max(c.guaranteed, min(c.granted, c.ceiling, gpus // c.gpus_per_replica)) for c in claims]

    def shrink_to_fit(self) -> None:
        """Lower the targets until they fit: first those without a pod, and then the least important replicas."""
        while self._free_gpus() < 0:
            givers = [i for i in self._members if self.targets[i] > self._claims[i].guaranteed]
            if not givers:
                return
            giver = min(givers, key=lambda i: (self.targets[i] <= self._claims[i].running, self._last_rank(i)))
            self.targets[giver] -= 1

    def serve_claims(self) -> None:
        """Add the most important replica for which room can be made, until there is none.

        A replica only ever replaces less important ones, so this ends.
        """
        while True:
            takers = [i for i in self._members if self.targets[i] < self._claims[i].ceiling]
            takers.sort(key=self._next_rank, reverse=True)
            if not any(self._add_replica(taker) for taker in takers):
                return

    def withdraw_rises(self) -> None:
        """Lower each target to at most the member's current grant."""
        for member, claim in enumerate(self._claims):
            self.targets[member] = min(self.targets[member], max(claim.granted, claim.guaranteed))

    def withdraw_occupied_headroom(self, gpus: int) -> None:
        """Take back headroom while stopping or surging pods fill the pool, so that it delays no other replica."""
        while sum(self._occupied_gpus(i, self.targets[i]) for i in self._members) > gpus:
            givers = [
                i
                for i in self._members
                if self._last_rank(i).tier is Tier.HEADROOM
                and self._occupied_gpus(i, self.targets[i] - 1) < self._occupied_gpus(i, self.targets[i])
            ]
            if not givers:
                return
            self.targets[min(givers, key=self._last_rank)] -= 1

    def grants_within(self, gpus: int) -> list[int]:
        """Return the grants that are safe now: they fall at once, and rise only into GPUs that no pod can be using.

        They rise in the order of importance, so that a small replica cannot take what is being freed for a large one.
        """
        claims = self._claims
        in_force = [max(claim.granted, claim.guaranteed) for claim in claims]
        grants = [min(pair) for pair in zip(in_force, self.targets, strict=True)]
        free_gpus = gpus - sum(self._occupied_gpus(i, in_force[i]) for i in self._members)
        while rising := [i for i in self._members if grants[i] < self.targets[i]]:
            member = max(rising, key=lambda i: claims[i].rank_to_get(grants[i] + 1))
            raised = min(max(grants[member] + 1, claims[member].smallest), self.targets[member])
            free_gpus -= self._occupied_gpus(member, raised) - self._occupied_gpus(member, grants[member])
            if free_gpus < 0:
                break
            grants[member] = raised
        return grants

    def _add_replica(self, taker: int) -> bool:
        """Raise a member's target if room can be made, and return whether it was raised."""
        claim = self._claims[taker]
        added = max(claim.smallest - self.targets[taker], 1)
        if not self._make_room(added * claim.gpus_per_replica, taker):
            return False
        self.targets[taker] += added
        return True

    def _make_room(self, gpus: int, taker: int) -> bool:
        """Free this many GPUs from the least important replicas, or change nothing and return False."""
        missing_gpus = gpus - self._free_gpus()
        taken: list[int] = []
        while missing_gpus > 0:
            givers = [i for i in self._members if self._may_give(i, taker)]
            if not givers:
                break
            giver = min(givers, key=self._last_rank)
            self.targets[giver] -= 1
            missing_gpus -= self._claims[giver].gpus_per_replica
            taken.append(giver)
        has_room = missing_gpus <= 0
        for giver in reversed(taken):  # a large replica can make the small ones before it unnecessary
            size = self._claims[giver].gpus_per_replica
            if not has_room or missing_gpus + size <= 0:
                self.targets[giver] += 1
                missing_gpus += size
        return has_room

    def _may_give(self, giver: int, taker: int) -> bool:
        """Return whether a member's last replica may be given up for another member's next one."""
        if giver == taker:
            return False
        is_scheduled = self.targets[taker] < self._claims[taker].scheduled
        return is_worth_moving(self._next_rank(taker), self._last_rank(giver), is_scheduled=is_scheduled)

    def _last_rank(self, member: int) -> Rank:
        """Return the importance of a member's last replica. A member without one has nothing to give."""
        return self._claims[member].rank_to_keep(self.targets[member])

    def _next_rank(self, member: int) -> Rank:
        """Return the importance of a member's next replica."""
        return self._claims[member].rank_to_get(self.targets[member] + 1)

    def _free_gpus(self) -> int:
        """Return the GPUs that no target takes."""
        return self._gpus - sum(self.targets[i] * self._claims[i].gpus_per_replica for i in self._members)

    def _occupied_gpus(self, member: int, replicas: int) -> int:
        """Return the GPUs that a member with this grant may be using, with the pods that it still has."""
        claim = self._claims[member]
        return max(replicas * claim.gpus_per_replica, claim.held_gpus)
