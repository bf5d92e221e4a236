"""The permits that one gateway holds for a service. This module is pure.

A permit is a share of a resource. Each LLM server's window is a resource with a capacity of 1, and the slots of the
concurrency limit are another.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf

from trimtab_gateway.admission.tenants import REQUEST_BYTES

SLOTS = ""
"""The name of the concurrency limit as a resource. Servers are named by their endpoints."""
HIDDEN_SUFFIX = " hidden"
"""Names a server's second resource, for requests that are not streamed. It is as large as the server's window.

In one resource they could keep out all streams, whose first tokens are the only measure of the server's queue.
"""
PREFILL_PERMIT_SECONDS = 60.0
"""A prefill permit ends after this long, so that one request that hangs cannot close a server for good."""
BOOKING_SLACK_SECONDS = 0.05
"""An engine is free for a yielding request this long before its booking ends, because rounds come that far apart."""
MAX_BOOKING_SECONDS = 5.0
"""Earlier prompts book an engine for at most this long, so that yielding requests resume soon after a busy period."""


@dataclass(frozen=True, slots=True)
class Claim:
    """A waiting request's bid for a permit.

    Attributes:
        rank: a monotonic time. Of two claims on a resource, the lower one is granted first.
        booking_seconds: how long the request books its engine; see `gates.prefill_time`.
        yields: whether it is granted only if that engine is not booked.
    """

    resource: str
    weight: float
    rank: float
    booking_seconds: float = 0.0
    yields: bool = False


@dataclass(slots=True, eq=False)
class Permit:
    """A granted claim.

    Attributes:
        overdue_at: the monotonic time from which a missing first token suggests that the server is stalled.
        expires_at: the time at which it is freed without a first token.
        is_hidden: whether the end of its prefill may not be seen, so that a later request's first token also frees it.
        tenant: the name of its tenant; None for a request of low priority.
        was_alone: whether no other permit for the server was held when it was granted.
        follows_hidden: whether a request that is not streamed held one then.
        met_requests: the requests that were in flight on the engine then.
        queued_bytes: the uncached text of the other streams then, without the oldest permit, whose prefill had begun.
        backlog_seconds: the expected prefill time of all that was ahead of it.
        prefill_seconds: its own expected prefill time.
    """

    resource: str
    weight: float
    granted_at: float
    overdue_at: float = inf
    expires_at: float = inf
    is_hidden: bool = False
    tenant: str | None = None
    was_alone: bool = False
    follows_hidden: bool = False
    uncached_bytes: int = 0
    met_requests: float = 0.0
    queued_bytes: int = 0
    backlog_seconds: float = 0.0
    prefill_seconds: float = 0.0

    @property
    def endpoint(self) -> str:
        """The name of the engine of whose window it is a share."""
        return self.resource.removesuffix(HIDDEN_SUFFIX)


class PermitLedger:
    """This gateway's permits, and what it last heard about the other gateways.

    Attributes:
        own_slots: the slots that this gateway may use while it cannot reach Redis; None if that is not known.
        held_elsewhere: the part of each server's window that other gateways hold.
        stalled_elsewhere: the servers on which other gateways have an overdue request.
        booked_until: the monotonic time until which all gateways have booked each engine.
        protects_elsewhere: whether another gateway has recently had a request that does not yield.
    """

    def __init__(self) -> None:
        self._prefills: dict[Permit, None] = {}
        """In the order in which they were granted, which their times do not show within one round."""
        self._slots: set[Permit] = set()
        self.own_slots: int | None = None
        self.held_elsewhere: Mapping[str, float] = {}
        self.stalled_elsewhere: frozenset[str] = frozenset()
        self.booked_until: dict[str, float] = {}
        self.protects_elsewhere = False

    def __len__(self) -> int:
        return len(self._prefills) + len(self._slots)

    def add(self, permit: Permit) -> None:
        """Hold a permit."""
        if permit.resource == SLOTS:
            self._slots.add(permit)
        else:
            self._prefills[permit] = None

    def remove(self, permit: Permit) -> None:
        """Give up a permit, if it is still held."""
        self._slots.discard(permit)
        self._prefills.pop(permit, None)

    def remove_hidden_before(self, later: Permit) -> list[Permit]:
        """Free and return the hidden permits that a server got before one whose prefill has ended."""
        earlier = [
            permit
            for permit in self._prefills
            if permit.is_hidden and permit.endpoint == later.endpoint and permit.granted_at <= later.granted_at
        ]
        self._drop(earlier)
        return earlier

    def permits_at(self, engine_name: str) -> list[Permit]:
        """Return the permits for an engine's window, oldest first."""
        resources = (engine_name, engine_name + HIDDEN_SUFFIX)
        return [permit for permit in self._prefills if permit.resource in resources]

    def pending_bytes(self, tenant: str) -> int:
        """Return the uncached text of a tenant's requests without a first token, at least `REQUEST_BYTES` each."""
        return sum(max(permit.uncached_bytes, REQUEST_BYTES) for permit in self._prefills if permit.tenant == tenant)

    def longest_wait_of_others(self, tenant: str, now: float) -> float:
        """Return the longest time for which a stream of another tenant has been without a first token."""
        others = (each for each in self._prefills if each.tenant not in (None, tenant) and not each.is_hidden)
        return max((now - permit.granted_at for permit in others), default=0.0)

    def held(self, now: float) -> dict[str, float]:
        """Return the total weight of the permits by resource, after dropping those that have expired."""
        if expired := [permit for permit in self._prefills if now >= permit.expires_at]:
            self._drop_expired(expired)
        totals: dict[str, float] = defaultdict(float)
        for permit in self._prefills:
            totals[permit.resource] += permit.weight
        if self._slots:
            totals[SLOTS] = len(self._slots)
        return totals

    def _drop_expired(self, expired: Sequence[Permit]) -> None:
        """Drop permits, except hidden ones that are known to be queued behind a stream without a first token."""
        self._drop(permit for permit in expired if not permit.is_hidden)
        oldest_stream: dict[str, float] = {}
        for permit in self._prefills:
            if not permit.is_hidden:
                oldest_stream[permit.resource] = min(oldest_stream.get(permit.resource, inf), permit.granted_at)
        self._drop(permit for permit in expired if permit.granted_at <= oldest_stream.get(permit.endpoint, inf))

    def _drop(self, permits: Iterable[Permit]) -> None:
        """Give up several permits."""
        for permit in permits:
            self.remove(permit)

    def taken(self, now: float) -> dict[str, float]:
        """Return the part of each server's window that all gateways are known to hold."""
        totals = self.held(now)
        totals.pop(SLOTS, None)
        for endpoint, share in self.held_elsewhere.items():
            totals[endpoint] += share
        return totals

    def stalled(self, now: float) -> set[str]:
        """Return the servers on which this gateway has an overdue request."""
        return {permit.resource for permit in self._prefills if now >= permit.overdue_at}

    def forget_others(self) -> None:
        """Forget the other gateways' permits, because Redis cannot report when they end."""
        self.stalled_elsewhere = frozenset()
        self.held_elsewhere = {}

    def grant_locally(self, claims: Sequence[Claim], limit: int | None, now: float, *, gateways: int) -> list[bool]:
        """Decide on claims without Redis, from this gateway's own permits and its last share of the limit.

        Args:
            gateways: how many were last known. Each is assumed to book the engines as much as this one does, or else
                each would give all the spare prefill time to yielding requests.
        """
        held = self.held(now)
        slots = limit if self.own_slots is None else self.own_slots
        self.booked_until = {name: until for name, until in self.booked_until.items() if until > now}
        granted = []
        for claim in claims:
            capacity = 1 if claim.resource != SLOTS else slots or inf
            for_all = replace(claim, booking_seconds=gateways * claim.booking_seconds)
            has_room = held[claim.resource] < capacity and book(self.booked_until, for_all, now)
            held[claim.resource] += claim.weight * has_room
            granted.append(has_room)
        return granted


def book(booked_until: dict[str, float], claim: Claim, now: float) -> bool:
    """Book a claim's engine, as `permits.lua` does. Return False instead if the claim yields to an earlier booking."""
    name = claim.resource.removesuffix(HIDDEN_SUFFIX)
    free_at = max(booked_until.get(name, now), now)
    if claim.yields and free_at > now + BOOKING_SLACK_SECONDS:
        return False
    if claim.booking_seconds:
        booked_until[name] = max(free_at, min(free_at, now + MAX_BOOKING_SECONDS) + claim.booking_seconds)
    return True
