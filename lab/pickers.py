"""Baseline load-balancing algorithms with the same interface as `trimtab.AsyncBalancer`."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from trimtab import NoEndpoints


class Claim(AbstractContextManager[str], Protocol):
    """An in-flight request on an endpoint. Leaving the `with` block releases it; later releases are ignored."""

    @property
    def endpoint(self) -> str:
        """The endpoint that was picked."""

    def release(self, ok: bool | None = True, seconds: float | None = None) -> None:
        """Mark the request as finished; `ok` says whether it succeeded."""


class Picker(Protocol):
    """A load-balancing algorithm."""

    def pick(self, *, exclude: Collection[str] = ()) -> Claim:
        """Pick an endpoint that is not excluded, or raise NoEndpoints."""


class RoundRobin:
    """Picks the endpoints in rotation."""

    def __init__(self, endpoints: Sequence[str] = ()) -> None:
        self._turn = 0
        self.replace(endpoints)

    def replace(self, endpoints: Sequence[str]) -> None:
        """Replace the list of endpoints."""
        self.endpoints = tuple(endpoints)

    def pick(self, *, exclude: Collection[str] = ()) -> Claim:
        """Pick the next endpoint that is not excluded."""
        for _ in self.endpoints:
            endpoint = self.endpoints[self._turn % len(self.endpoints)]
            self._turn += 1
            if endpoint not in exclude:
                return _CountedClaim(endpoint, Counter())
        raise NoEndpoints(excluded=exclude)


class LeastInFlight:
    """Picks the endpoint with the fewest in-flight requests from this client, like `least_conn`."""

    def __init__(self, endpoints: Sequence[str] = (), seed: int = 0) -> None:
        self._rng = random.Random(seed)  # noqa: S311 - load balancing, not secrets
        self.in_flight: Counter[str] = Counter()
        self.replace(endpoints)

    def replace(self, endpoints: Sequence[str]) -> None:
        """Replace the list of endpoints, keeping the in-flight counts."""
        self.endpoints = tuple(endpoints)

    def pick(self, *, exclude: Collection[str] = ()) -> Claim:
        """Pick the endpoint with the fewest requests in flight, breaking ties at random."""
        candidates = [endpoint for endpoint in self.endpoints if endpoint not in exclude]
        if not candidates:
            raise NoEndpoints(excluded=exclude)
        return _CountedClaim(
            min(candidates, key=lambda name: (self.in_flight[name], self._rng.random())), self.in_flight
        )


class _CountedClaim:
    """A claim that is counted while it is open."""

    def __init__(self, endpoint: str, counts: Counter[str]) -> None:
        self.endpoint = endpoint
        self._counts = counts
        self._open = True
        counts[endpoint] += 1

    def release(self, ok: bool | None = True, seconds: float | None = None) -> None:  # noqa: ARG002 - learns nothing
        if self._open:
            self._open = False
            self._counts[self.endpoint] -= 1

    def __enter__(self) -> str:
        return self.endpoint

    def __exit__(self, *_: object) -> None:
        self.release()
