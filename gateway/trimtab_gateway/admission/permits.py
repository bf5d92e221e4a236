"""The permits that one gateway holds for a service. This module is pure.

A permit is a share of a resource. Each LLM server's prefill is a resource with a capacity of 1, and the slots of the
concurrency limit are another.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, inf

SLOTS = ""
"""The name of the concurrency limit as a resource. Servers are named by their endpoints."""
PREFILL_BATCH_BYTES = 8192
"""Uncached text that takes a whole prefill permit. It is about the 2,048 tokens that vLLM prefills in one step."""
PREFILL_SLO_SHARE = 0.5
"""So does a prompt whose first token is expected to take this part of the SLO."""
MAX_PREFILLS = 8
"""Short prompts that may await their first token on one server. With 1, they could not share an engine step."""
PREFILL_PERMIT_SECONDS = 60.0
"""A prefill permit ends after this long, so that one request that hangs cannot close a server for good."""


def prefill_weight(uncached_bytes: int, expected_slo_share: float) -> float:
    """Return the share of a server's prefill permit that a prompt takes, in steps that add up exactly.

    Args:
        expected_slo_share: its expected time to first token, relative to the SLO. On a server whose batch is full,
            even short prompts wait for each other.
    """
    share = max(uncached_bytes / PREFILL_BATCH_BYTES, expected_slo_share / PREFILL_SLO_SHARE)
    return max(ceil(min(share, 1.0) * MAX_PREFILLS), 1) / MAX_PREFILLS


@dataclass(frozen=True, slots=True)
class Claim:
    """A waiting request's bid for a permit.

    Attributes:
        rank: a monotonic time. Of two claims on a resource, the lower one is granted first.
    """

    resource: str
    weight: float
    rank: float


@dataclass(slots=True, eq=False)
class Permit:
    """A granted claim.

    Attributes:
        overdue_at: the monotonic time from which a missing first token suggests that the server is stalled.
    """

    resource: str
    weight: float
    granted_at: float
    overdue_at: float = inf


class PermitLedger:
    """This gateway's permits, and what it last heard about the other gateways.

    Attributes:
        own_slots: the slots that this gateway may use while it cannot reach Redis; None if that is not known.
        busy_elsewhere: the servers whose prefill permit other gateways hold.
        stalled_elsewhere: the servers on which other gateways have an overdue request.
    """

    def __init__(self) -> None:
        self._prefills: set[Permit] = set()
        self._slots: set[Permit] = set()
        self.own_slots: int | None = None
        self.busy_elsewhere: frozenset[str] = frozenset()
        self.stalled_elsewhere: frozenset[str] = frozenset()

    def __len__(self) -> int:
        return len(self._prefills) + len(self._slots)

    def add(self, permit: Permit) -> None:
        """Hold a permit."""
        (self._slots if permit.resource == SLOTS else self._prefills).add(permit)

    def remove(self, permit: Permit) -> None:
        """Give up a permit, if it is still held."""
        self._slots.discard(permit)
        self._prefills.discard(permit)

    def held(self, now: float) -> dict[str, float]:
        """Return the total weight of the permits by resource, after dropping those that have expired."""
        self._prefills = {permit for permit in self._prefills if now - permit.granted_at < PREFILL_PERMIT_SECONDS}
        totals: dict[str, float] = defaultdict(float)
        for permit in self._prefills:
            totals[permit.resource] += permit.weight
        if self._slots:
            totals[SLOTS] = len(self._slots)
        return totals

    def busy(self, now: float) -> set[str]:
        """Return the servers that are known to take no further request until a first token arrives."""
        own = {resource for resource, weight in self.held(now).items() if resource != SLOTS and weight >= 1}
        return own | self.busy_elsewhere

    def stalled(self, now: float) -> set[str]:
        """Return the servers on which this gateway has an overdue request."""
        return {permit.resource for permit in self._prefills if now >= permit.overdue_at}

    def grant_locally(self, claims: Sequence[Claim], limit: int | None, now: float) -> list[bool]:
        """Decide on claims without Redis, from this gateway's own permits and its last share of the limit."""
        held = self.held(now)
        slots = limit if self.own_slots is None else self.own_slots
        granted = []
        for claim in claims:
            capacity = 1 if claim.resource != SLOTS else slots or inf
            has_room = held[claim.resource] < capacity
            held[claim.resource] += claim.weight * has_room
            granted.append(has_room)
        return granted
