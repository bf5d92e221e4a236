"""A model of the heartbeats through which clients share their load in Redis, in virtual time.

Heartbeats that change nothing are skipped. What a client reads is computed only when it picks a server, from the sum of
all clients' rows at its last heartbeat. This is equivalent to simulating every heartbeat, with about a hundredth of the
events.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from copy import copy
from math import exp, floor
from operator import itemgetter
from random import Random

from bench.routing.event_loop import EventLoop
from trimtab.balancer.health import FAILURE_TAU_SECONDS
from trimtab.balancer.heartbeat import RECOMPUTE_ROWS_PER_SECOND, ROW_TTL_SECONDS
from trimtab.balancer.selector import Selector
from trimtab.balancer.service_time import MIN_SAMPLE_COUNT, TAU_SECONDS

_MIN_FAILURE_WEIGHT = 0.05


class _EndpointLoad:
    """One endpoint's in-flight count, and its exponentially decaying sums of completions and work."""

    __slots__ = ("at", "count", "in_flight", "work")

    def __init__(self) -> None:
        self.in_flight = 0
        self.at = self.count = self.work = 0.0

    def add(self, now: float, in_flight: int, count: float, work: float) -> None:
        """Decay the sums to this time, and add the changes."""
        decay = exp((self.at - now) / TAU_SECONDS)
        self.at = now
        self.in_flight += in_flight
        self.count = self.count * decay + count
        self.work = self.work * decay + work

    def served(self, now: float) -> tuple[float, float]:
        """Return the completions and the work, decayed to this time."""
        decay = exp((self.at - now) / TAU_SECONDS)
        return self.count * decay, self.work * decay


class HeartbeatModel:
    """The shared state of clients that send a heartbeat every `period` seconds, each with its own phase."""

    def __init__(
        self, loop: EventLoop, selectors: Sequence[Selector], names: Sequence[str], period: float, rng: Random
    ) -> None:
        self._loop = loop
        self._selectors = selectors
        self._names = names
        self.period = period
        self.up = True
        self._phases = [rng.uniform(0.0, period) for _ in selectors]
        self._total = {name: _EndpointLoad() for name in names}
        self._own = [{name: _EndpointLoad() for name in names} for _ in selectors]
        self._log: deque[tuple[float, dict[str, int]]] = deque([(0.0, dict.fromkeys(names, 0))])
        """The total in-flight counts after each recent write, with its time."""
        self._pending: list[list[tuple[float, str, int, float, float]]] = [[] for _ in selectors]
        self._failures: dict[int, tuple[float, dict[str, float]]] = {}
        self._read_at = [-1.0] * len(selectors)
        self._heard_at = [0.0] * len(selectors)
        self._recompute_seconds, self._recompute_epoch = (
            min(ROW_TTL_SECONDS, max(period, len(selectors) / RECOMPUTE_ROWS_PER_SECOND)),
            0,
        )
        self._rows_at_recompute: dict[int | None, dict[str, _EndpointLoad]] = {}
        """The rows written since the last recomputation, as they were before it. The key None holds the total."""

    def record_change(self, client: int, name: str, in_flight: int, count: float = 0.0, work: float = 0.0) -> None:
        """Queue a change to a client's row, which its next heartbeat publishes."""
        pending = self._pending[client]
        if not pending:
            self._loop.call_at(self._last_heartbeat_at(client) + self.period, self._write, client)
        pending.append((self._loop.now, name, in_flight, count, work))

    def refresh_peer_load(self, client: int) -> None:
        """Give a client's selector the peer load that it would have read at its last heartbeat."""
        now, selector = self._loop.now, self._selectors[client]
        at = self._last_heartbeat_at(client)
        if not self.up:
            if now - self._heard_at[client] > ROW_TTL_SECONDS:
                selector.clear_peer_load()
            return
        if at <= self._read_at[client]:
            return
        self._read_at[client] = self._heard_at[client] = at
        counts, failed = self._peer_in_flight(client, at), self._peer_failures(client)
        for name, value in failed.items():
            counts[name] += value
        selector.set_peer_load(counts, self._peer_completions(client), self.period, failed)

    def _peer_in_flight(self, client: int, at: float) -> dict[str, float]:
        """Return the other clients' in-flight counts at this time, by endpoint."""
        own = self._own[client]  # still current, because a client writes only at its heartbeats
        snapshot = self._log[bisect_right(self._log, at + 1e-6, key=itemgetter(0)) - 1][1]
        return {name: float(in_flight - own[name].in_flight) for name, in_flight in snapshot.items()}

    def _peer_failures(self, client: int) -> dict[str, float]:
        """Return the other clients' recent failures, decayed, by endpoint."""
        failed: dict[str, float] = {}
        for writer, (when, failures) in self._failures.items():
            decay = exp((when - self._loop.now) / FAILURE_TAU_SECONDS)
            for name, value in failures.items():
                if writer != client and value * decay >= _MIN_FAILURE_WEIGHT:
                    failed[name] = failed.get(name, 0.0) + value * decay
        return failed

    def _peer_completions(self, client: int) -> dict[str, tuple[float, float]]:
        """Return the other clients' completions and work as of the last recomputation, by endpoint."""
        now, completions, snapshot = self._loop.now, {}, self._recompute_snapshot()
        own = snapshot.get(client, self._own[client])
        for name, total in snapshot.get(None, self._total).items():
            (count, work), (own_count, own_work) = total.served(now), own[name].served(now)
            if count - own_count >= MIN_SAMPLE_COUNT:
                completions[name] = (count - own_count, max(0.0, work - own_work))
        return completions

    def _recompute_snapshot(self) -> dict[int | None, dict[str, _EndpointLoad]]:
        """Return the rows saved since the last recomputation, discarding them once a new one is due."""
        if (epoch := floor(self._loop.now / self._recompute_seconds)) != self._recompute_epoch:
            self._recompute_epoch, self._rows_at_recompute = epoch, {}
        return self._rows_at_recompute

    def _last_heartbeat_at(self, client: int) -> float:
        phase = self._phases[client]
        return phase + floor((self._loop.now - phase) / self.period + 1e-9) * self.period

    def _write(self, client: int) -> None:
        """Publish a client's queued changes, or retry after one period if Redis is down."""
        now = self._loop.now
        if not self.up:
            self._loop.call_at(now + self.period, self._write, client)
            return
        snapshot = self._recompute_snapshot()
        for owner, row in ((None, self._total), (client, self._own[client])):
            if owner not in snapshot:
                snapshot[owner] = {name: copy(one) for name, one in row.items()}
        for when, name, in_flight, count, work in self._pending[client]:
            decay = exp((when - now) / TAU_SECONDS)
            for load in (self._total[name], self._own[client][name]):
                load.add(now, in_flight, count * decay, work * decay)
        self._pending[client].clear()
        self._log.append((now, {name: total.in_flight for name, total in self._total.items()}))
        failures = self._selectors[client].recent_failures()
        if failures:
            self._failures[client] = (now, failures)
        else:
            self._failures.pop(client, None)
        while len(self._log) > 1 and self._log[1][0] < now - 2.0 * self.period:
            self._log.popleft()
