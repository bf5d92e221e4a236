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
from trimtab.balancer.affinity import endpoint_for_key, quantize_cost, rendezvous_order
from trimtab.balancer.health import FAILURE_FACTOR, SAMPLE_WEIGHT, Endpoint
from trimtab.balancer.outliers import implausibly_fast, is_rejection_outlier
from trimtab.balancer.peer_load import DEFAULT_AGE_SECONDS, PeerLoad
from trimtab.balancer.retries import RetryBudget
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import ServerWaiters
from trimtab.balancer.weighted_table import WeightedTable
from trimtab.contract import FAILURE_REPORT_SECONDS
from trimtab.errors import NoEndpoints

HEALTHY_PENALTY = 2.0
"""The penalty up to which an idle endpoint is taken without looking at others: latencies within 2 x are noise.

Above it, with probability `HEALTHY_PENALTY` / penalty, so that its share fades rather than ends."""
UNHEALTHY_PENALTY = 12.0
"""The penalty above which more endpoints are looked at: two recent failures, or twelve times as slow as is typical."""
WIDE_SEARCH_SIZE = 32
"""How many more are looked at, so that a fleet in trouble costs microseconds, not milliseconds."""
REFRESH_SECONDS = 0.25
FORGET_SECONDS = 600.0
"""How long an endpoint that left the ranking is remembered, so that flapping does not wash its record clean."""
_IDLE_IN_FLIGHT = 0.5
"""Fewer requests in flight in the whole fleet than this are none."""
_NO_EXCLUSIONS: frozenset[str] = frozenset()


class Selector:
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
        self._table = WeightedTable(())
        self._median_latency = 1.0
        self._refresh_at = 0.0
        self._peer_load = PeerLoad()
        self._too_fast: tuple[Endpoint, ...] = ()
        self.retry_budget = RetryBudget()
        self.held = 0.0
        """Requests of this process in flight, each as its cost."""
        self.picks = 0
        """Requests that were ever counted."""
        self._dropped: deque[Ticket] = deque()
        self.waiting = ServerWaiters()
        self.generation = 0
        self.on_refresh: Callable[[float], None] | None = None
        """Called a few times a second with the time, while endpoints are being picked."""

    def install(self, weights: Iterable[tuple[str, float]], utilisation: float | None = None) -> None:
        """Replace the table: (endpoint, weight) pairs, best first, and how full they are. What is known of each endpoint is kept."""
        now = self.clock()
        with self._lock:
            for endpoint in self._table.endpoints:
                endpoint.seen_at = now
            members = []
            for name, weight in weights:
                endpoint = self._known.get(name) or Endpoint(name)
                endpoint.weight = weight
                endpoint.inverse_weight = 1.0 / weight if weight > 0.0 else 1.0
                endpoint.seen_at = now
                self._known[name] = endpoint
                members.append(endpoint)
            kept = {e.name: e for e in self._known.values() if e.in_flight or now - e.seen_at < FORGET_SECONDS}
            self._known = kept
            self._table = WeightedTable(members, utilisation)
            self._refresh_at = 0.0
            self._too_fast = ()
            self._peer_load.recompute(self._table, now)
        if members:
            self.waiting.arrived()

    def names(self) -> tuple[str, ...]:
        """The endpoints of the table, best first."""
        return tuple(e.name for e in self._table.endpoints)

    def is_empty(self) -> bool:
        """Whether there is no endpoint."""
        return not self._table.endpoints

    def serving(self) -> tuple[str, ...]:
        """Those that requests go to, best first: with weight, or all when none has any."""
        return tuple(e.name for e in self._table.serving or self._table.unweighted)

    def serving_count(self) -> int:
        """Return how many endpoints requests go to."""
        return len(self._table.serving or self._table.unweighted)

    def best(self) -> str:
        """The endpoint that is ranked first among those with weight, else first of all. Raises `NoEndpoints`."""
        table = self._table
        for endpoint in table.serving or table.unweighted:
            return endpoint.name
        raise NoEndpoints

    def take(self, exclude: Collection[str] = (), key: str | None = None, cost: float = 1) -> Ticket:
        """Choose an endpoint and count one request on it. Raises `NoEndpoints` when there is none that is not excluded."""
        if cost != 1:
            cost = quantize_cost(cost)
        now = self.clock()
        if now >= self._refresh_at:
            self._refresh(now)
        if self._dropped:
            self.release_dropped()
        if self._too_fast:
            endpoint = self._choose_limiting_fast(exclude, key, cost, now)
        else:
            endpoint = (self._choose_by_affinity(key, exclude, cost, now) if key else None) or self.choose(now, exclude)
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
            first = rendezvous_order(key, candidates)[0] if key else self._draw_by_weight(candidates)
            if first in too_fast:
                return first
            excluded.update(endpoint.name for endpoint in too_fast)
        return (self._choose_by_affinity(key, excluded, cost, now) if key else None) or self.choose(now, excluded)

    def _draw_by_weight(self, endpoints: Sequence[Endpoint]) -> Endpoint:
        bounds = list(accumulate(endpoint.weight for endpoint in endpoints))
        return endpoints[bisect(bounds[:-1], self._random() * bounds[-1])]

    def choose(self, now: float, exclude: Collection[str] = ()) -> Endpoint:
        """The choice alone, nothing counted."""
        table = self._table
        base = self._median_latency
        draw = self._random
        confidence = self._peer_load.confidence
        use_peer_load = confidence > 0.0 and draw() < confidence
        serving, cumulative, total = table.by_weight
        if exclude or not serving:
            excluded = frozenset((exclude,) if isinstance(exclude, str) else exclude)
            return self._choose_excluding(excluded, now, use_peer_load)
        if use_peer_load:
            return self._choose_with_peer_load(now)
        best = serving[bisect(cumulative, draw() * total)]
        load = best.in_flight + best.failed
        penalty = best.penalty(now, base)
        if load < _IDLE_IN_FLIGHT and (penalty <= HEALTHY_PENALTY or self._accepts_idle(best, now)):
            return best
        cost = (load + 1) * penalty * best.inverse_weight
        for _ in self._more_draws:
            other = serving[bisect(cumulative, draw() * total)]
            if other is best:
                continue
            other_penalty = other.penalty(now, base)
            other_cost = (other.in_flight + other.failed + 1) * other_penalty * other.inverse_weight
            if other_cost < cost:
                best, cost, penalty = other, other_cost, other_penalty
        if penalty > UNHEALTHY_PENALTY:
            return self._cheapest(
                [best, *table.sample_excluding(_NO_EXCLUSIONS, draw, WIDE_SEARCH_SIZE)], now, use_peer_load=False
            )
        return best

    def _choose_with_peer_load(self, now: float) -> Endpoint:
        """The choice that believes the shared counts."""
        table = self._table
        draw = self._random
        if self.held + self._peer_load.in_flight < _IDLE_IN_FLIGHT:
            serving, cumulative, total = table.by_weight
            best = serving[bisect(cumulative, draw() * total)]
            if not best.failures:
                return best
        serving, cumulative, total = table.by_cost
        best = serving[bisect(cumulative, draw() * total)]
        queue_offset = table.queue_offset
        cost = (best.in_flight + best.shared + queue_offset) * best.scale
        if best.failures:
            cost *= FAILURE_FACTOR ** best.recent_failures(now)
        for _ in self._more_draws:
            other = serving[bisect(cumulative, draw() * total)]
            if other is best:
                continue
            other_cost = (other.in_flight + other.shared + queue_offset) * other.scale
            if other.failures:
                other_cost *= FAILURE_FACTOR ** other.recent_failures(now)
            if other_cost < cost:
                best, cost = other, other_cost
        if best.failures and FAILURE_FACTOR ** best.recent_failures(now) > UNHEALTHY_PENALTY:
            return self._cheapest(
                [best, *table.sample_excluding(_NO_EXCLUSIONS, draw, WIDE_SEARCH_SIZE)], now, use_peer_load=True
            )
        return best

    def _accepts_idle(self, idle: Endpoint, now: float) -> bool:
        """Whether an idle endpoint is taken without looking at others, though it was slow: the slower, the less likely."""
        if idle.failures and idle.recent_failures(now) > 0.5:
            return False
        return self._random() * idle.penalty(now, self._median_latency) <= HEALTHY_PENALTY

    def _choose_by_affinity(self, key: str, exclude: Collection[str], cost: float, now: float) -> Endpoint | None:
        """The endpoint that keeps this key; None when all are excluded, ejected or failing. One that has just failed has to serve something first."""
        excluded = (exclude,) if isinstance(exclude, str) else exclude
        healthy = [
            e
            for e in self._table.serving
            if e.name not in excluded and FAILURE_FACTOR ** e.recent_failures(now) <= HEALTHY_PENALTY
        ]
        return endpoint_for_key(key, healthy, cost)

    def _choose_excluding(self, excluded: frozenset[str], now: float, use_peer_load: bool) -> Endpoint:
        """The same choice among those that are not excluded; the rare case, so clear rather than quick."""
        table = self._table
        serving, cumulative, total = table.by_cost if use_peer_load else table.by_weight
        wanted = len(self._more_draws) + 1
        drawn: list[Endpoint] = []
        for _ in range(4 * wanted if serving else 0):
            endpoint = serving[bisect(cumulative, self._random() * total)]
            if endpoint.name not in excluded:
                drawn.append(endpoint)
                if len(drawn) == wanted:
                    break
        found = drawn or table.sample_excluding(excluded, self._random, WIDE_SEARCH_SIZE)
        if not found:
            raise NoEndpoints(excluded=excluded if table.endpoints else ())
        first = found[0]
        load = self.held + self._peer_load.in_flight if use_peer_load else first.in_flight + first.failed
        if drawn and load < _IDLE_IN_FLIGHT and self._accepts_idle(first, now):
            return first
        return self._cheapest(found, now, use_peer_load=use_peer_load)

    def _cheapest(self, endpoints: Sequence[Endpoint], now: float, *, use_peer_load: bool) -> Endpoint:
        draw = self._random
        # The draw breaks ties: without it, the first of equals would take every request.
        return min(endpoints, key=lambda e: (self._cost(e, now, use_peer_load), draw()))

    def _cost(self, endpoint: Endpoint, now: float, use_peer_load: bool) -> float:
        if use_peer_load:
            failing: float = FAILURE_FACTOR ** endpoint.recent_failures(now)
            return (endpoint.in_flight + endpoint.shared + self._table.queue_offset) * endpoint.scale * failing
        return (
            (endpoint.in_flight + endpoint.failed + 1)
            * endpoint.penalty(now, self._median_latency)
            * endpoint.inverse_weight
        )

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
            elapsed = now - ticket.started if seconds is None else seconds
            self._observe(endpoint, elapsed, ok, now)
            if ok and 0.0 <= elapsed < inf:
                work = elapsed / (ticket.met + ticket.cost + service_time.QUEUE_OFFSET)
                if self._peer_load.fleet_service_time is not None:
                    work = min(
                        work, service_time.MAX_SLOWDOWN * self._peer_load.fleet_service_time * endpoint.inverse_weight
                    )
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
                endpoint.rejections_counted += 1.0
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
        endpoint.observe(seconds, ok, now, self._median_latency)
        if first and endpoint.latency is not None:
            self._refresh_at = 0.0

    def _refresh(self, now: float) -> None:
        """Take the fleet's median latency anew: what an endpoint without recent samples is believed to take."""
        if self.on_refresh is not None:
            self.on_refresh(now)
        with self._lock:
            self._refresh_at = now + REFRESH_SECONDS
            table = self._table
            latencies = [
                e.expected_seconds(now, self._median_latency) for e in table.endpoints if e.latency is not None
            ]
            self._peer_load.decay(table, now)
            self._too_fast = implausibly_fast(table.serving)
            for endpoint in table.serving:
                if endpoint.rejections_counted and not is_rejection_outlier(endpoint, table.serving):
                    endpoint.forgive_rejections(now)
            if latencies:
                # The lower one of an even number: of two endpoints, the quick one is what is typical.
                self._median_latency = max(median_low(latencies), 1e-9)

    def drop(self, ticket: Ticket) -> None:
        """A ticket was garbage-collected unreleased. Takes no lock: a finalizer may run in the middle of anything."""
        self._dropped.append(ticket)

    def release_dropped(self) -> None:
        """Release what `drop` was told of."""
        while self._dropped:
            try:
                ticket = self._dropped.popleft()
            except IndexError:  # another thread was faster
                return
            self.release(ticket, None, None)

    def in_flight(self) -> dict[str, float]:
        """Requests of this process that have not been released, each as its cost, by endpoint; only those that are not zero."""
        self.release_dropped()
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
        return {
            name: (served, work) for name, (served, work) in found.items() if served >= service_time.MIN_SAMPLE_COUNT
        }

    def set_peer_load(
        self,
        counts: Mapping[str, float],
        served: Mapping[str, tuple[float, float]] | None = None,
        age_seconds: float = DEFAULT_AGE_SECONDS,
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
            self._peer_load.update(self._table, served or {}, age_seconds, self.clock())

    def clear_peer_load(self) -> None:
        """Nothing is known of the other clients any more."""
        with self._lock:
            for endpoint in self._known.values():
                endpoint.shared = endpoint.failed = 0.0
            self._peer_load.reset()

    def after_fork(self) -> None:
        """In the child of a fork: nothing is in flight here, and the lock may have been held by a thread that is gone."""
        self._lock = RLock()
        self.generation += 1
        self._dropped.clear()
        self.waiting = ServerWaiters()
        self.held = 0
        for endpoint in self._known.values():
            endpoint.in_flight = 0
        self.clear_peer_load()
