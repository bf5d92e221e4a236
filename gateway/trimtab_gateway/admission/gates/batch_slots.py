"""Keeps yielding requests from filling an engine's batch or its KV cache. This module does no I/O.

No server reports its largest batch, so the limit is learned. It grows while requests succeed. A first token that is
later than the prefills explain has waited for a slot, and sets the limit below the requests that were in flight.
That attempt fills the batch until a response ends, so one engine stays below the others.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from weakref import WeakKeyDictionary

from trimtab_gateway.pool.pool import Engine

INITIAL_REQUESTS = 16.0
"""The limit of an engine that has shown nothing yet. A lower one starts a batch job more slowly."""
GROWTH = 1.1
"""A timely first token allows this multiple of the requests that were in flight. More overshoots the batch size."""
BACKOFF = 0.75
"""The share of those requests that a late first token allows. The rest of the batch stays free for the others."""
HOLD_SECONDS = 300.0
"""How long that ceiling stays. Each later attempt to raise it may delay a few requests."""


@dataclass(slots=True)
class _Limit:
    """The requests in flight up to which an engine takes yielding ones."""

    requests: float = INITIAL_REQUESTS
    ceiling: float = inf
    lowered_at: float = -inf

    def ceiling_at(self, now: float) -> float:
        """Return the bound that a recent late first token has set; infinity if there was none."""
        return self.ceiling if now - self.lowered_at <= HOLD_SECONDS else inf

    def raise_to(self, requests: float, now: float) -> None:
        """Raise the limit, at most to its ceiling."""
        self.requests = max(self.requests, min(requests, self.ceiling_at(now)))

    def safe_requests(self, now: float) -> float:
        """Return a number of requests that leaves room in the batch, even if the limit has just outgrown it."""
        return self.requests if self.ceiling_at(now) < inf else BACKOFF * self.requests


class BatchSlots:
    """The limits of a service's engines. Times are monotonic."""

    def __init__(self) -> None:
        self._limits: WeakKeyDictionary[Engine, _Limit] = WeakKeyDictionary()

    def keep(
        self, engines: Sequence[Engine], claimed: Mapping[str, int], now: float, *, is_shared: bool
    ) -> Sequence[Engine]:
        """Drop the engines that are at their limit, with the requests that are about to be sent to them."""
        limits = {engine: self._limit_of(engine).requests for engine in engines}
        if is_shared and len(engines) > 1:
            reserve = max(engines, key=lambda engine: engine.name)  # all gateways choose the same one
            safe = max(self._limit_of(engine).safe_requests(now) for engine in engines if engine is not reserve)
            limits[reserve] = min(limits[reserve], max(safe, INITIAL_REQUESTS))
        return [each for each in engines if each.stats.fleet_requests() + claimed.get(each.name, 0) < limits[each]]

    def total(self, engines: Sequence[Engine]) -> float:
        """Return the sum of the engines' limits."""
        return sum(self._limit_of(engine).requests for engine in engines)

    def record_first_token(self, engine: Engine, in_flight: float, now: float, *, is_late: bool) -> None:
        """Learn from the first token of a request that met this many others."""
        limit = self._limit_of(engine)
        if is_late:
            limit.ceiling = max(min(limit.ceiling_at(now), BACKOFF * in_flight), 1.0)
            limit.requests = min(limit.requests, limit.ceiling)
            limit.lowered_at = now
        else:
            limit.raise_to(GROWTH * in_flight + 1, now)

    def record_response(self, engine: Engine, now: float) -> None:
        """Raise a limit that is in use after a response that was not streamed, since no first token may ever come."""
        limit = self._limit_of(engine)
        if engine.stats.fleet_requests() + 2 >= limit.requests:
            limit.raise_to(limit.requests + 1, now)

    def _limit_of(self, engine: Engine) -> _Limit:
        """Return an engine's limit."""
        limit = self._limits.get(engine)
        if limit is None:
            limit = self._limits[engine] = _Limit()
        return limit
