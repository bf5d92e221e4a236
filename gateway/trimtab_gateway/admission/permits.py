"""The slots of the concurrency limit that one gateway holds for a service. This module is pure."""

from __future__ import annotations

from dataclasses import dataclass

SLOTS = ""
"""The name of the concurrency limit in the gateways' rows in Redis."""
CLAIMS_PER_ROUND = 32
"""Bounds the work of one call of the script in Redis."""


@dataclass(slots=True)
class PermitLedger:
    """This gateway's slots, and what it last heard about the other gateways.

    Attributes:
        own_slots: the slots that this gateway may use while it cannot reach Redis; None if that is not known.
        protects_elsewhere: whether another gateway has recently had a request that is not of low priority.
    """

    held: int = 0
    own_slots: int | None = None
    protects_elsewhere: bool = False

    def grant_locally(self, claims: int, limit: int | None) -> list[bool]:
        """Decide on a number of claims without Redis, from this gateway's last share of the limit."""
        slots = limit if self.own_slots is None else self.own_slots
        return [not slots or self.held + position < slots for position in range(claims)]
