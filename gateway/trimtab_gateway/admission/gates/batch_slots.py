"""Keeps yielding requests from filling an engine's batch or its KV cache. This module does no I/O.

No server reports its largest batch, so the limit is learned. It grows while requests succeed. A first token that is
later than the prefills explain has waited for a slot, and sets the limit below the requests that were in flight.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from weakref import WeakKeyDictionary

from trimtab_gateway.pool.pool import Server

INITIAL_REQUESTS = 16.0
"""The limit of an engine that has shown nothing yet. A lower one starts a batch job more slowly."""
GROWTH = 1.1
"""A timely first token allows this multiple of the requests that were in flight. More overshoots the batch size."""
BACKOFF = 0.75
"""The share of those requests that a late first token allows. The rest of the batch stays free for the others."""
HOLD_SECONDS = 300.0
"""How long the limit then stays. Each later attempt to raise it may delay a few requests."""


@dataclass(slots=True)
class _Limit:
    """The requests in flight up to which an engine takes yielding ones."""

    requests: float = INITIAL_REQUESTS
    lowered_at: float = -inf


class BatchSlots:
    """The limits of a service's engines. Times are monotonic."""

    def __init__(self) -> None:
        self._limits: WeakKeyDictionary[Server, _Limit] = WeakKeyDictionary()

    def keep(self, engines: Sequence[Server], claimed: Mapping[str, int]) -> Sequence[Server]:
        """Drop the engines that are at their limit, with the requests that are about to be sent to them."""
        return [e for e in engines if e.stats.fleet_requests() + claimed.get(e.name, 0) < self._limit_of(e).requests]

    def total(self, engines: Sequence[Server]) -> float:
        """Return the sum of the engines' limits."""
        return sum(self._limit_of(engine).requests for engine in engines)

    def record_first_token(self, engine: Server, in_flight: float, now: float, *, is_late: bool) -> None:
        """Learn from the first token of a request that met this many others."""
        limit = self._limit_of(engine)
        if is_late:
            limit.requests = max(min(limit.requests, BACKOFF * in_flight), 1.0)
            limit.lowered_at = now
        elif now - limit.lowered_at > HOLD_SECONDS:
            limit.requests = max(limit.requests, GROWTH * in_flight + 1)

    def record_response(self, engine: Server, now: float) -> None:
        """Raise a limit that is in use after a response that was not streamed, since no first token may ever come."""
        limit = self._limit_of(engine)
        if now - limit.lowered_at > HOLD_SECONDS and engine.stats.fleet_requests() + 2 >= limit.requests:
            limit.requests += 1

    def _limit_of(self, engine: Server) -> _Limit:
        """Return an engine's limit."""
        limit = self._limits.get(engine)
        if limit is None:
            limit = self._limits[engine] = _Limit()
        return limit
