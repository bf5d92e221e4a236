"""The slots of the concurrency limit that one gateway holds for a service. This module is pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import ceil, inf

from trimtab.contract import Admission
from trimtab_gateway.pool.pool import Pool

SLOTS = ""
"""The name of the concurrency limit in the gateways' rows in Redis."""
CLAIMS_PER_ROUND = 32
"""Bounds the work of one call of the script in Redis."""


def slots_per_server(pool: Pool, rules: Admission) -> float:
    """Return the most predictions that one engine may have: its share of the limit, and no more than its slots."""
    share = ceil(pool.limit / max(len(pool.serving_engines()), 1)) if rules.queue and pool.limit else inf
    return min(share, rules.slots or inf)


@dataclass(slots=True)
class PermitLedger:
    """This gateway's slots, and what it last heard about the other gateways.

    Attributes:
        own_slots: the slots that this gateway may use while it cannot reach Redis; None if that is not known.
        protects_elsewhere: whether another gateway has recently had a request that is not of low priority.
        granted_elsewhere: the stated slots that the other gateways hold, by the engine's name.
    """

    held: int = 0
    own_slots: int | None = None
    protects_elsewhere: bool = False
    granted_elsewhere: Mapping[str, int] = field(default_factory=dict)

    def grant_locally(self, claims: int, limit: int | None) -> list[bool]:
        """Decide on a number of claims without Redis, from this gateway's last share of the limit."""
        slots = limit if self.own_slots is None else self.own_slots
        return [not slots or self.held + position < slots for position in range(claims)]
