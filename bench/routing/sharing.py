"""Heartbeats in virtual time: what each client knows of the others, as the session and the script in Redis make it.

A beat that changes nothing is not played, and what a client reads is worked out when it picks: the sum of all rows as it stood at its last beat.
That is what beating all the time would give, at a hundredth of the events.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from copy import copy
from math import exp, floor
from operator import itemgetter
from random import Random

from bench.routing.world import World
from trimtab.balancer.health import FAILURE_TAU_SECONDS
from trimtab.balancer.heartbeat import RECOMPUTE_ROWS_PER_SECOND, ROW_TTL_SECONDS
from trimtab.balancer.selector import Selector
from trimtab.balancer.service_time import MIN_SAMPLE_COUNT, TAU_SECONDS

_FORGOTTEN = 0.05


class _Sum:
    """Of one endpoint: requests in flight, and answers and work, which fade."""

    __slots__ = ("at", "count", "waiting", "work")

    def __init__(self) -> None:
        self.waiting = 0
        self.at = self.count = self.work = 0.0

    def add(self, now: float, waiting: int, count: float, work: float) -> None:
        keep = exp((self.at - now) / TAU_SECONDS)
        self.at = now
        self.waiting += waiting
        self.count = self.count * keep + count
        self.work = self.work * keep + work

    def served(self, now: float) -> tuple[float, float]:
        keep = exp((self.at - now) / TAU_SECONDS)
        return self.count * keep, self.work * keep


class Sharing:
    """Clients that beat every `period` seconds, each at a phase of its own."""

    def __init__(
        self, world: World, cores: Sequence[Selector], names: Sequence[str], period: float, rng: Random
    ) -> None:
        self._world = world
        self._cores = cores
        self._names = names
        self.period = period
        self.up = True
        self._phases = [rng.uniform(0.0, period) for _ in cores]
        self._total = {name: _Sum() for name in names}
        self._own = [{name: _Sum() for name in names} for _ in cores]
        self._log: deque[tuple[float, dict[str, int]]] = deque([(0.0, dict.fromkeys(names, 0))])
        """By time, what all had in flight from then on."""
        self._pending: list[list[tuple[float, str, int, float, float]]] = [[] for _ in cores]
        self._failures: dict[int, tuple[float, dict[str, float]]] = {}
        self._read_at = [-1.0] * len(cores)
        self._heard_at = [0.0] * len(cores)
        self._anew, self._summed = min(ROW_TTL_SECONDS, max(period, len(cores) / RECOMPUTE_ROWS_PER_SECOND)), 0
        self._then: dict[int | None, dict[str, _Sum]] = {}
        """Rows, and for None the total, as they were when all was last summed anew: those that were written since."""

    def note(self, client: int, name: str, waiting: int, count: float = 0.0, work: float = 0.0) -> None:
        """Something changed in a client's row; others may know from its next beat on."""
        pending = self._pending[client]
        if not pending:
            self._world.at(self._last_beat(client) + self.period, self._write, client)
        pending.append((self._world.now, name, waiting, count, work))

    def read(self, client: int) -> None:
        """The client is about to pick: let it know what it read at its last beat."""
        now, core = self._world.now, self._cores[client]
        at = self._last_beat(client)
        if not self.up:
            if now - self._heard_at[client] > ROW_TTL_SECONDS:
                core.clear_peer_load()
            return
        if at <= self._read_at[client]:
            return
        self._read_at[client] = self._heard_at[client] = at
        counts, failed = self._counts(client, at), self._failed(client)
        for name, value in failed.items():
            counts[name] += value
        core.set_peer_load(counts, self._served(client), self.period, failed)

    def _counts(self, client: int, at: float) -> dict[str, float]:
        """What the others had in flight at that time."""
        own = self._own[client]  # as it was at that time: a client writes at its beats only
        then = self._log[bisect_right(self._log, at + 1e-6, key=itemgetter(0)) - 1][1]
        return {name: float(waiting - own[name].waiting) for name, waiting in then.items()}

    def _failed(self, client: int) -> dict[str, float]:
        """The others' recent failures."""
        failed: dict[str, float] = {}
        for writer, (when, failures) in self._failures.items():
            keep = exp((when - self._world.now) / FAILURE_TAU_SECONDS)
            for name, value in failures.items():
                if writer != client and value * keep >= _FORGOTTEN:
                    failed[name] = failed.get(name, 0.0) + value * keep
        return failed

    def _served(self, client: int) -> dict[str, tuple[float, float]]:
        """What the others saw served, when all was last summed anew."""
        now, found, then = self._world.now, {}, self._as_summed()
        own = then.get(client, self._own[client])
        for name, total in then.get(None, self._total).items():
            (count, work), (own_count, own_work) = total.served(now), own[name].served(now)
            if count - own_count >= MIN_SAMPLE_COUNT:
                found[name] = (count - own_count, max(0.0, work - own_work))
        return found

    def _as_summed(self) -> dict[int | None, dict[str, _Sum]]:
        if (turn := floor(self._world.now / self._anew)) != self._summed:
            self._summed, self._then = turn, {}
        return self._then

    def _last_beat(self, client: int) -> float:
        phase = self._phases[client]
        return phase + floor((self._world.now - phase) / self.period + 1e-9) * self.period

    def _write(self, client: int) -> None:
        now = self._world.now
        if not self.up:
            self._world.at(now + self.period, self._write, client)
            return
        then = self._as_summed()
        for whose, row in ((None, self._total), (client, self._own[client])):
            if whose not in then:
                then[whose] = {name: copy(one) for name, one in row.items()}
        for when, name, waiting, count, work in self._pending[client]:
            keep = exp((when - now) / TAU_SECONDS)
            for row in (self._total[name], self._own[client][name]):
                row.add(now, waiting, count * keep, work * keep)
        self._pending[client].clear()
        self._log.append((now, {name: total.waiting for name, total in self._total.items()}))
        failures = self._cores[client].recent_failures()
        if failures:
            self._failures[client] = (now, failures)
        else:
            self._failures.pop(client, None)
        while len(self._log) > 1 and self._log[1][0] < now - 2.0 * self.period:
            self._log.popleft()
