"""The pure heart that both balancers share: the endpoints, their in-flight counts, and the choice. No I/O, no Redis.

The choice is the weighted power of d choices: draw d endpoints, and take the one that a request more costs least. A request that goes by the counts
which clients share (`others` says how many do) costs

    (own in-flight + shared in-flight + front) x slowness x failing / weight^power

with `slowness` from all clients' answers (see `speed`), and `front` and `power` by how full the servers are (see `table`); the draw is by
weight^power / slowness. One that goes by what this client knows alone costs

    (own in-flight + others' recent failures + 1) x penalty / weight

where `penalty` is the endpoint's own recent latency relative to the fleet's, times 4 per recent failure (see `health`).
Exceptions, in this order: a request with a key goes where `affinity` says; when nothing is in flight that could be met (alone: at the endpoint drawn
first) and it is well, the first draw is taken at once, so that at low load the shares are exactly the weights; when every draw is unwell, more
endpoints are looked at; weight 0 is used only when nothing else is left.
An endpoint that is implausibly fast (see `outliers`) does not compete: it gets exactly the share of its weight.
Sources: Mitzenmacher 2001 for the power of choices under old information; Dahlin 2000 for believing information by its age; Finagle for
peak-EWMA; Envoy's `least_request`.
"""

from __future__ import annotations

import random as _random
import time
from bisect import bisect
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate
from math import inf
from statistics import median_low
from threading import RLock

from trimtab.balancer import service_time
from trimtab.balancer.affinity import keeper, order, units
from trimtab.balancer.health import FAILURE_FACTOR, SAMPLE_WEIGHT, Endpoint
from trimtab.balancer.outliers import implausibly_fast, is_rejection_outlier
from trimtab.balancer.peer_load import AGE_SECONDS, Others
from trimtab.balancer.retries import RetryBudget
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import Waiting
from trimtab.balancer.weighted_table import Table
from trimtab.contract import FAILURE_REPORT_SECONDS
from trimtab.errors import NoEndpoints

WELL = 2.0
"""The penalty up to which an idle endpoint is taken without looking at others: latencies within 2 x are noise.

Above it, with probability `WELL` / penalty, so that its share fades rather than ends."""
UNWELL = 12.0
"""The penalty above which more endpoints are looked at: two recent failures, or twelve times as slow as is typical."""
WIDE = 32
"""How many more are looked at, so that a fleet in trouble costs microseconds, not milliseconds."""
BASE_EVERY_SECONDS = 0.25
FORGET_SECONDS = 600.0
"""How long an endpoint that left the ranking is remembered, so that flapping does not wash its record clean."""
_IDLE = 0.5
"""Fewer requests in flight in the whole fleet than this are none."""
_NOBODY: frozenset[str] = frozenset()


class Core:
    """Chooses, counts and learns. Safe to use from threads, from signal handlers and from finalizers.

    Args:
        choices: d, how many endpoints are drawn; more than 10 is no better.
        clock: seconds, monotonic.
        random: uniform in [0, 1).
    """

    def __init__(
        self,
        *,
        choices: int = 8,
        clock: Callable[[], float] = time.monotonic,
        random: Callable[[], float] = _random.random,
    ) -> None:
        if choices < 1:
            raise ValueError(f"choices is {choices}; it must be at least 1")
        self.clock = clock
        self._more_draws = range(choices - 1)
        self._random = random
        self._lock = RLock()
        self._known: dict[str, Endpoint] = {}
        self._table = Table(())
        self._base = 1.0
        self._base_due = 0.0
        self._others = Others()
        self._too_fast: tuple[Endpoint, ...] = ()
        self.retry_budget = RetryBudget()
        self.held = 0.0
        """Requests of this process in flight, each as its cost."""
        self.picks = 0
        """Requests that were ever counted."""
        self._dropped: deque[Ticket] = deque()
        self.waiting = Waiting()
        self.generation = 0
        self.on_refresh: Callable[[float], None] | None = None
        """Called a few times a second with the time, while endpoints are being picked."""

    def install(self, weights: Iterable[tuple[str, float]], utilisation: float | None = None) -> None:
        """Replace the table: (endpoint, weight) pairs, best first, and how full they are. What is known of each endpoint is kept."""
        now = self.clock()
        with self._lock:
            for endpoint in self._table.everyone:
                endpoint.seen_at = now
            members = []
            for name, weight in weights:
                endpoint = self._known.get(name) or Endpoint(name)
                endpoint.weight = weight
                endpoint.inverse = 1.0 / weight if weight > 0.0 else 1.0
                endpoint.seen_at = now
                self._known[name] = endpoint
                members.append(endpoint)
            kept = {e.name: e for e in self._known.values() if e.in_flight or now - e.seen_at < FORGET_SECONDS}
            self._known = kept
            self._table = Table(members, utilisation)
            self._base_due = 0.0
            self._too_fast = ()
            self._others.judge(self._table, now)
        if members:
            self.waiting.arrived()

    def names(self) -> tuple[str, ...]:
        """The endpoints of the table, best first."""
        return tuple(e.name for e in self._table.everyone)

    def empty(self) -> bool:
        """Whether there is no endpoint."""
        return not self._table.everyone

    def serving(self) -> tuple[str, ...]:
        """Those that requests go to, best first: with weight, or all when none has any."""
        return tuple(e.name for e in self._table.serving or self._table.idle)

    def serving_count(self) -> int:
        """Return how many endpoints requests go to."""
        return len(self._table.serving or self._table.idle)

    def best(self) -> str:
        """The endpoint that is ranked first among those with weight, else first of all. Raises `NoEndpoints`."""
        table = self._table
        for endpoint in table.serving or table.idle:
            return endpoint.name
        raise NoEndpoints

    def take(self, exclude: Collection[str] = (), key: str | None = None, cost: float = 1) -> Ticket:
        """Choose an endpoint and count one request on it. Raises `NoEndpoints` when there is none that is not excluded."""
        if cost != 1:
            cost = units(cost)
        now = self.clock()
        if now >= self._base_due:
            self._refresh(now)
        if self._dropped:
            self.collect()
        if self._too_fast:
            endpoint = self._choose_limiting_fast(exclude, key, cost, now)
        else:
            endpoint = (self._keeper(key, exclude, cost, now) if key else None) or self.choose(now, exclude)
        ticket = Ticket(self, endpoint, now, cost)
        with self._lock:
            endpoint.in_flight += cost
            self.held += cost
            self.picks += 1
            ticket.open = True
        return ticket

    def _choose_limiting_fast(self, exclude: Collection[str], key: str | None, cost: float, now: float) -> Endpoint:
        """Choose so that each implausibly fast endpoint gets the share of its weight, or its own keys, and no more."""
        excluded = {exclude} if isinstance(exclude, str) else set(exclude)
        too_fast = [endpoint for endpoint in self._too_fast if not endpoint.failures]
        candidates = [endpoint for endpoint in self._table.serving if endpoint.name not in excluded]
        if candidates:
            first = order(key, candidates)[0] if key else self._draw_by_weight(candidates)
            if first in too_fast:
                return first
            excluded.update(endpoint.name for endpoint in too_fast)
        return (self._keeper(key, excluded, cost, now) if key else None) or self.choose(now, excluded)

    def _draw_by_weight(self, endpoints: Sequence[Endpoint]) -> Endpoint:
        bounds = list(accumulate(endpoint.weight for endpoint in endpoints))
        return endpoints[bisect(bounds[:-1], self._random() * bounds[-1])]

    def choose(self, now: float, exclude: Collection[str] = ()) -> Endpoint:
        """The choice alone, nothing counted."""
        table = self._table
        base = self._base
        draw = self._random
        belief = self._others.belief
        together = belief > 0.0 and draw() < belief
        serving, cumulative, total = table.level
        if exclude or not serving:
            excluded = frozenset((exclude,) if isinstance(exclude, str) else exclude)
            return self._choose_besides(excluded, now, together)
        if together:
            return self._choose_together(now)
        best = serving[bisect(cumulative, draw() * total)]
        waiting = best.in_flight + best.failed
        penalty = best.penalty(now, base)
        if waiting < _IDLE and (penalty <= WELL or self._bears(best, now)):
            return best
        cost = (waiting + 1) * penalty * best.inverse
        for _ in self._more_draws:
            other = serving[bisect(cumulative, draw() * total)]
            if other is best:
                continue
            others = other.penalty(now, base)
            others_cost = (other.in_flight + other.failed + 1) * others * other.inverse
            if others_cost < cost:
                best, cost, penalty = other, others_cost, others
        if penalty > UNWELL:
            return self._cheapest([best, *table.remaining(_NOBODY, draw, WIDE)], now, together=False)
        return best

    def _choose_together(self, now: float) -> Endpoint:
        """The choice that believes the shared counts."""
        table = self._table
        draw = self._random
        if self.held + self._others.met < _IDLE:
            serving, cumulative, total = table.level
            best = serving[bisect(cumulative, draw() * total)]
            if not best.failures:
                return best
        serving, cumulative, total = table.drawing
        best = serving[bisect(cumulative, draw() * total)]
        front = table.front
        cost = (best.in_flight + best.shared + front) * best.scale
        if best.failures:
            cost *= FAILURE_FACTOR ** best.recent_failures(now)
        for _ in self._more_draws:
            other = serving[bisect(cumulative, draw() * total)]
            if other is best:
                continue
            others_cost = (other.in_flight + other.shared + front) * other.scale
            if other.failures:
                others_cost *= FAILURE_FACTOR ** other.recent_failures(now)
            if others_cost < cost:
                best, cost = other, others_cost
        if best.failures and FAILURE_FACTOR ** best.recent_failures(now) > UNWELL:
            return self._cheapest([best, *table.remaining(_NOBODY, draw, WIDE)], now, together=True)
        return best

    def _bears(self, idle: Endpoint, now: float) -> bool:
        """Whether an idle endpoint is taken without looking at others, though it was slow: the slower, the less likely."""
        if idle.failures and idle.recent_failures(now) > 0.5:
            return False
        return self._random() * idle.penalty(now, self._base) <= WELL

    def _keeper(self, key: str, exclude: Collection[str], cost: float, now: float) -> Endpoint | None:
        """The endpoint that keeps this key; None when all are excluded, ejected or failing. One that has just failed has to serve something first."""
        excluded = (exclude,) if isinstance(exclude, str) else exclude
        well = [
            e
            for e in self._table.serving
            if e.name not in excluded and FAILURE_FACTOR ** e.recent_failures(now) <= WELL
        ]
        return keeper(key, well, cost)

    def _choose_besides(self, excluded: frozenset[str], now: float, together: bool) -> Endpoint:
        """The same choice among those that are not excluded; the rare case, so clear rather than quick."""
        table = self._table
        serving, cumulative, total = table.drawing if together else table.level
        wanted = len(self._more_draws) + 1
        drawn: list[Endpoint] = []
        for _ in range(4 * wanted if serving else 0):
            endpoint = serving[bisect(cumulative, self._random() * total)]
            if endpoint.name not in excluded:
                drawn.append(endpoint)
                if len(drawn) == wanted:
                    break
        found = drawn or table.remaining(excluded, self._random, WIDE)
        if not found:
            raise NoEndpoints(excluded=excluded if table.everyone else ())
        first = found[0]
        waiting = self.held + self._others.met if together else first.in_flight + first.failed
        if drawn and waiting < _IDLE and self._bears(first, now):
            return first
        return self._cheapest(found, now, together=together)

    def _cheapest(self, endpoints: Sequence[Endpoint], now: float, *, together: bool) -> Endpoint:
        draw = self._random
        # The draw breaks ties: without it, the first of equals would take every request.
        return min(endpoints, key=lambda e: (self._cost(e, now, together), draw()))

    def _cost(self, endpoint: Endpoint, now: float, together: bool) -> float:
        if together:
            failing: float = FAILURE_FACTOR ** endpoint.recent_failures(now)
            return (endpoint.in_flight + endpoint.shared + self._table.front) * endpoint.scale * failing
        return (endpoint.in_flight + endpoint.failed + 1) * endpoint.penalty(now, self._base) * endpoint.inverse

    def release(self, ticket: Ticket, ok: bool | None, seconds: float | None) -> None:
        """Uncount a request and learn from it. The first call for a ticket counts; later ones do nothing."""
        now = self.clock()
        endpoint = ticket.slot
        with self._lock:
            if not ticket.open:
                return
            ticket.open = False
            if ticket.generation != self.generation:
                return  # taken before a fork: the parent counts it
            endpoint.in_flight -= ticket.cost
            self.held -= ticket.cost
            took = now - ticket.started if seconds is None else seconds
            self._observe(endpoint, took, ok, now)
            if ok and 0.0 <= took < inf:
                work = took / (ticket.met + ticket.cost + service_time.LEAD)
                if self._others.unit is not None:
                    work = min(work, service_time.SLOWEST * self._others.unit * endpoint.inverse)
                endpoint.speed.observe(work, now)

    def release_with_status(self, ticket: Ticket, status: int) -> None:
        """Release a ticket, judging the endpoint by the HTTP status of its response.

        429 and 5xx are failures. Another 4xx is the caller's mistake and says nothing about the endpoint, unless this
        endpoint returns far more of them than the others do.
        """
        endpoint = ticket.slot
        with self._lock:
            if not ticket.open:
                return
            if status >= 500 or status == 429:
                self.release(ticket, False, None)
                return
            is_rejection = status >= 400
            endpoint.rejection_ratio += SAMPLE_WEIGHT * (is_rejection - endpoint.rejection_ratio)
            if not is_rejection:
                self.release(ticket, True, None)
            elif is_rejection_outlier(endpoint, self._table.serving):
                endpoint.blamed += 1.0
                self.release(ticket, False, None)
            else:
                self.release(ticket, None, None)

    def record(self, name: str, seconds: float, ok: bool | None) -> None:
        """Learn from a request that no ticket was taken for. An endpoint that is not known is ignored."""
        if not 0.0 <= seconds < float("inf"):
            raise ValueError(f"seconds is {seconds}; it must be a finite number, 0 or more")
        now = self.clock()
        with self._lock:
            endpoint = self._known.get(name)
            if endpoint is not None:
                self._observe(endpoint, seconds, ok, now)

    def _observe(self, endpoint: Endpoint, seconds: float, ok: bool | None, now: float) -> None:
        first = endpoint.latency is None
        endpoint.observe(seconds, ok, now, self._base)
        if first and endpoint.latency is not None:
            self._base_due = 0.0

    def _refresh(self, now: float) -> None:
        """Take the fleet's median latency anew: what an endpoint without recent samples is believed to take."""
        if self.on_refresh is not None:
            self.on_refresh(now)
        with self._lock:
            self._base_due = now + BASE_EVERY_SECONDS
            table = self._table
            latencies = [e.expected_seconds(now, self._base) for e in table.everyone if e.latency is not None]
            self._others.older(table, now)
            self._too_fast = implausibly_fast(table.serving)
            for endpoint in table.serving:
                if endpoint.blamed and not is_rejection_outlier(endpoint, table.serving):
                    endpoint.forgive_rejections(now)
            if latencies:
                # The lower one of an even number: of two endpoints, the quick one is what is typical.
                self._base = max(median_low(latencies), 1e-9)

    def drop(self, ticket: Ticket) -> None:
        """A ticket was garbage-collected unreleased. Takes no lock: a finalizer may run in the middle of anything."""
        self._dropped.append(ticket)

    def collect(self) -> None:
        """Release what `drop` was told of."""
        while self._dropped:
            try:
                ticket = self._dropped.popleft()
            except IndexError:  # another thread was faster
                return
            self.release(ticket, None, None)

    def in_flight(self) -> dict[str, float]:
        """Requests of this process that have not been released, each as its cost, by endpoint; only those that are not zero."""
        self.collect()
        with self._lock:
            return {name: e.in_flight for name, e in self._known.items() if e.in_flight}

    def recent_failures(self) -> dict[str, float]:
        """Recent failures that this process saw, by endpoint; only those that matter."""
        now = self.clock()
        with self._lock:
            found = {name: e.recent_failures(now) for name, e in self._known.items() if e.failures}
        return {name: value for name, value in found.items() if value >= 0.05}

    def failure_report(self) -> dict[str, tuple[float, float]]:
        """Return (failed, finished) recent requests for each endpoint that has failed lately, for the controller."""
        since = self.clock() - FAILURE_REPORT_SECONDS
        with self._lock:
            failing = [e for e in self._known.values() if e.last_failure_at > since and e.failed_requests]
            return {e.name: (e.failed_requests, e.finished_requests) for e in failing}

    def evidence(self) -> dict[str, tuple[float, float]]:
        """What this process saw served lately, by endpoint: (answers, seconds per place in line), fading; see `speed`."""
        now = self.clock()
        with self._lock:
            found = {name: e.speed.evidence(now) for name, e in self._known.items() if e.speed.served}
        return {name: (served, work) for name, (served, work) in found.items() if served >= service_time.LEAST}

    def share(
        self,
        counts: Mapping[str, float],
        served: Mapping[str, tuple[float, float]] | None = None,
        age_seconds: float = AGE_SECONDS,
        failed: Mapping[str, float] | None = None,
    ) -> None:
        """Set what all other clients have in flight, and what they saw served, by endpoint; absent means 0.

        Args:
            counts: requests in flight, each recent failure counted as one.
            served: what their `evidence()` adds up to.
            age_seconds: how old all this is by the time it is used, on average.
            failed: those recent failures alone. They count whatever their age: they are remembered for longer.
        """
        with self._lock:
            for endpoint in self._known.values():
                endpoint.shared = counts.get(endpoint.name, 0.0)
                endpoint.failed = min(endpoint.shared, (failed or {}).get(endpoint.name, 0.0))
            self._others.told(self._table, served or {}, age_seconds, self.clock())

    def alone(self) -> None:
        """Nothing is known of the other clients any more."""
        with self._lock:
            for endpoint in self._known.values():
                endpoint.shared = endpoint.failed = 0.0
            self._others.forget()

    def after_fork(self) -> None:
        """In the child of a fork: nothing is in flight here, and the lock may have been held by a thread that is gone."""
        self._lock = RLock()
        self.generation += 1
        self._dropped.clear()
        self.waiting = Waiting()
        self.held = 0
        for endpoint in self._known.values():
            endpoint.in_flight = 0
        self.alone()
