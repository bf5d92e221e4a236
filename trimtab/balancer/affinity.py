"""Session affinity: map a key, such as a chat id, to the endpoint that has its prefix cached.

Rendezvous hashing gives each key its own order of the endpoints, which is stable when endpoints come and go. The first
endpoint below its load bound takes the request, as in consistent hashing with bounded loads (Mirrokni et al. 2016).
Weights do not affect the order, because they change with load and would move keys.
"""

from collections.abc import Sequence
from hashlib import blake2b
from math import inf

from trimtab.balancer.health import Endpoint

LOAD_BOUND_FACTOR = 1.25
"""Multiple of its fair share at which an endpoint's keys overflow. Higher means more cache hits, less balance."""

MIN_LOAD_BOUND = 3.0
"""In-flight requests that never count as overload, because servers batch a few requests at little cost."""


def quantize_cost(cost: float) -> float:
    """Round a request's cost to a multiple of 1/64, so that sums are exact. Raise ValueError unless it is positive."""
    if not 0.0 < cost < inf:
        raise ValueError(f"cost is {cost}; it must be a finite number above 0, where 1 is a typical request")
    return max(1, round(64.0 * cost)) / 64.0


def rendezvous_order(key: str, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
    """Sort endpoints by their rendezvous hash for `key`. Every process computes the same order."""

    def score(endpoint: Endpoint) -> bytes:
        """Hash an endpoint's name together with the key."""
        return blake2b(f"{endpoint.name} {key}".encode(errors="backslashreplace"), digest_size=8).digest()

    return sorted(endpoints, key=score)


def endpoint_for_key(key: str, endpoints: Sequence[Endpoint], cost: float) -> Endpoint | None:
    """Return the first endpoint in the key's rendezvous order that is below its load bound.

    Args:
        key: the session affinity key.
        endpoints: healthy endpoints with positive weight. The result is None only if there are none.
        cost: the new request's cost, where 1 is a typical request.
    """
    total_weight = sum(e.weight for e in endpoints)
    total_bound = LOAD_BOUND_FACTOR * (cost + sum(e.in_flight + e.shared for e in endpoints))
    for endpoint in rendezvous_order(key, endpoints):
        if endpoint.in_flight + endpoint.shared < max(MIN_LOAD_BOUND, total_bound * endpoint.weight / total_weight):
            return endpoint
    return None
