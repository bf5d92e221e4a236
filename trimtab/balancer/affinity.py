"""Which endpoint keeps a key, such as a chat whose prefix is in its cache. Pure.

Rendezvous hashing: each key has an order of its own of all endpoints, which stays as it is when others come or go. The first one that is not over its
bound takes the request: more in flight than `LOAD_BOUND_FACTOR` times its share by weight, as in consistent hashing with bounded loads (Mirrokni et al. 2016).
Weights are no part of the order: they move with the load, and keys would move with them.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from math import inf

from trimtab.balancer.health import Endpoint

LOAD_BOUND_FACTOR = 1.25
"""How many times its fair share an endpoint may have in flight before keys leave it. At least one always has less."""

MIN_LOAD_BOUND = 3.0
"""So much in flight crowds no endpoint: servers work on a few requests side by side."""


def quantize_cost(cost: float) -> float:
    """A request's cost as it is counted: in 64ths, which add up to exactly zero again. Raises ValueError when it is no cost."""
    if not 0.0 < cost < inf:
        raise ValueError(f"cost is {cost}; it must be a finite number above 0, where 1 is a usual request")
    return max(1, round(64.0 * cost)) / 64.0


def rendezvous_order(key: str, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
    """The endpoints in the order in which they are to keep this key: the same in every process."""

    def score(endpoint: Endpoint) -> bytes:
        return blake2b(f"{endpoint.name} {key}".encode(errors="backslashreplace"), digest_size=8).digest()

    return sorted(endpoints, key=score)


def endpoint_for_key(key: str, endpoints: Sequence[Endpoint], cost: float) -> Endpoint | None:
    """The first in the key's order that has room for a request of this cost; None only when there are no endpoints.

    Args:
        key: whatever the requests share that belong together.
        endpoints: with weight, and well.
        cost: in usual requests.
    """
    total_weight = sum(e.weight for e in endpoints)
    total_bound = LOAD_BOUND_FACTOR * (cost + sum(e.in_flight + e.shared for e in endpoints))
    for endpoint in rendezvous_order(key, endpoints):
        if endpoint.in_flight + endpoint.shared < max(MIN_LOAD_BOUND, total_bound * endpoint.weight / total_weight):
            return endpoint
    return None
