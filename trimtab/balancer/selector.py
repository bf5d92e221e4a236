"""Endpoint selection and in-flight counting for both balancers. This module does no I/O.

The algorithm is weighted power-of-d-choices: draw d endpoints and take the cheapest. With fresh counts from other
clients (see `peer_load`), draws follow weight^exponent / slowness, and the cost is

    (own in flight + peers' in flight + queue offset) x slowness x failure penalty / weight^exponent

`service_time` estimates the slowness, and `weighted_table` derives offset and exponent from the utilisation. With local
data only, the cost is

    (own in flight + peers' recent failures + 1) x penalty / weight

where the penalty reflects recent latency and failures (see `health`). In both cases, an idle endpoint's cost is
scaled by `IDLE_COST_FACTOR`. A fleet of at most d endpoints is compared in full while no other client's requests
count. The exceptions are, in order:

1. An implausibly fast endpoint (see `outliers`) gets exactly the share of its weight.
2. A request with a key goes where `affinity` says.
3. If the first draw is idle and healthy, it is taken, so that shares at low load equal the weights.
4. If every draw is unhealthy, more endpoints are considered.
5. Endpoints with weight 0 are a last resort.

For LLM servers, latency is left out, and a request with a prompt is routed by `prefix_router` instead.

Sources: Mitzenmacher 2001 (power of choices with stale information), Dahlin 2000 (weighting information by age),
Finagle's peak EWMA, and Envoy's `least_request`.
"""

import random as _random
import time
from bisect import bisect
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate, chain
from math import inf
from statistics import median_low
from threading import RLock

from trimtab import contract
from trimtab.balancer import ranks, service_time
from trimtab.balancer.affinity import endpoint_for_key, quantize_cost, rendezvous_order
from trimtab.balancer.health import SAMPLE_WEIGHT, Endpoint
from trimtab.balancer.outliers import failing_by_input, implausibly_fast, is_rejection_outlier
from trimtab.balancer.peer_load import DEFAULT_AGE_SECONDS, PeerLoad
from trimtab.balancer.prefix_router import PrefixRouter, Record
from trimtab.balancer.prompt import Prompt, PromptSource, hash_response_id, read_prompt
from trimtab.balancer.retries import RetryBudget
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import ServerWaiters
from trimtab.balancer.weighted_table import WeightedTable
from trimtab.contract import FAILURE_REPORT_SECONDS, Ranking
from trimtab.errors import NoEndpoints

DEFAULT_CHOICES = 8
"""Endpoints that are drawn for a pick. More find a better one, and make clients with stale counts herd."""
HEALTHY_PENALTY = 2.0
"""The penalty up to which an idle endpoint is taken without comparison; latencies within 2x are noise.

Above it, the endpoint is taken with probability `HEALTHY_PENALTY` / penalty, so its share fades gradually.
"""
IDLE_COST_FACTOR = 0.5
"""Scales an idle endpoint's cost. That it is free is a fact, whereas a high latency may only stem from one long job.

A lower factor queues fewer requests on busy servers, but sends more to slow ones.
"""
UNHEALTHY_PENALTY = 12.0
"""The penalty above which the search is widened: two recent failures, or twelve times the median latency."""
WIDE_SEARCH_SIZE = 32
"""Endpoints in a widened search. More find a healthy one more often, but slow down picks during an outage."""
REFRESH_SECONDS = 0.25
"""Interval for recomputing fleet-wide statistics. A shorter one reacts sooner and costs CPU in large fleets."""
FORGET_SECONDS = 600.0
"""How long a removed endpoint's statistics are kept, so that flapping does not reset them."""
STALL_SECONDS = 5.0
"""A client that gives up sooner says nothing about the server; code completion, for one, cancels most requests."""
_CLIENT_CLOSED_STATUS = 499
_IDLE_IN_FLIGHT = 0.5
"""An in-flight count below this is treated as zero."""
_NO_EXCLUSIONS: frozenset[str] = frozenset()


class Selector:
    """The endpoint chooser and in-flight counter. Safe to use from threads, signal handlers and finalizers.

    Args:
        choices: d, how many endpoints are drawn; more than 10 is no better.
        clock: seconds, monotonic.
        random: uniform in [0, 1).
        prefix_key: a secret that is mixed into the hashes of prompts.
    """

    def __init__(
        self,
        *,
        choices: int = DEFAULT_CHOICES,
        clock: Callable[[], float] = time.monotonic,
        random: Callable[[], float] = _random.random,
        prefix_key: bytes = b"",
    ) -> None:
        if choices < 1:
            raise ValueError(f"choices is {choices}; it must be at least 1")
        self.clock = clock
        self.unix_time: Callable[[], float] = time.time
        self._choices = choices
        self._random = random
        self._lock = RLock()
        self._known: dict[str, Endpoint] = {}
        self.ranks: Mapping[str, Sequence[ranks.Rank]] = {}
        """The data-parallel ranks of each endpoint that has several, if this client routes by rank."""
        self.table = WeightedTable(())
        self._median_latency = 1.0
        self._refresh_at = 0.0
        self._peer_load = PeerLoad()
        self.too_fast: tuple[Endpoint, ...] = ()
        self.neighbours: tuple[Endpoint, ...] = ()
        """The endpoints of other policies that serve the same model, and so also count when outliers are detected."""
        self.prefixes = PrefixRouter(random, prefix_key)
        self.retry_budget = RetryBudget()
        self.held = 0.0
        """Total cost of this process's requests in flight."""
        self.picks = 0
        """Number of picks so far."""
        self._dropped: deque[Ticket] = deque()
        self.waiting = ServerWaiters()
        self.generation = 0
        self.on_refresh: Callable[[float], None] | None = None
        """Called a few times a second with the time, while endpoints are being picked."""
        self.on_prompt: Callable[[], None] | None = None
        """Called after each pick by prompt."""
        self.on_response: Callable[[], None] | None = None
        """Called after a stored response has been recorded."""

    def install(self, weights: Iterable[tuple[str, float]], utilisation: float | None = None) -> None:
        """Replace the endpoint table with (endpoint, weight) pairs, best first, keeping each endpoint's statistics."""
        now = self.clock()
        with self._lock:
            for endpoint in self.table.endpoints:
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
            self.table = WeightedTable(members, utilisation)
            self._refresh_at = 0.0
            self.too_fast = ()
            self._peer_load.recompute(self.table, now)
        if members:
            self.waiting.arrived()

    def configure_for(self, ranking: Ranking) -> None:
        """Apply what a ranking says about LLM servers."""
        self.configure(ranking.endpoints, ranking.gateway_settings)

    def configure(
        self, rows: Sequence[contract.Endpoint], settings: contract.GatewaySettings, *, by_rank: bool = False
    ) -> None:
        """Ignore the latency of LLM servers, and size the prefix index of each server or data-parallel rank."""
        with self._lock:
            self._peer_load.uses_latency = not settings.llm
            self.prefixes.install(rows, settings, by_rank=by_rank)
            if settings.llm:
                for endpoint in self._known.values():
                    endpoint.forget_latency()

    @property
    def is_llm(self) -> bool:
        """Whether the endpoints are LLM servers."""
        return not self._peer_load.uses_latency

    @property
    def peer_load_confidence(self) -> float:
        """The probability that a pick uses the other clients' load."""
        return self._peer_load.confidence

    def names(self) -> tuple[str, ...]:
        """Return the addresses of all endpoints, best first."""
        return tuple(e.name for e in self.table.endpoints)

    def is_empty(self) -> bool:
        """Return whether there are no endpoints."""
        return not self.table.endpoints

    def serving(self) -> tuple[str, ...]:
        """Return the endpoints that receive requests, best first: those with weight, or all if none has any."""
        return tuple(e.name for e in self.table.serving or self.table.unweighted)

    def best(self) -> str:
        """Return the top-ranked endpoint, preferring those with weight. Raise `NoEndpoints` if there is none."""
        table = self.table
        for endpoint in table.serving or table.unweighted:
            return endpoint.name
        raise NoEndpoints

    def take(
        self,
        exclude: Collection[str] = (),
        key: str | None = None,
        cost: float = 1,
        prompt: PromptSource | None = None,
    ) -> Ticket:
        """Choose an endpoint, count a request as in flight on it, and return its ticket. May raise `NoEndpoints`."""
        if cost != 1:
            cost = quantize_cost(cost)
        now = self.clock()
        self.refresh_if_due(now)
        if prompt is not None and (hashed := self.read_prompt(prompt)):
            return self._take_for_prompt(hashed, {exclude} if isinstance(exclude, str) else exclude, key, cost, now)
        if self.too_fast:
            endpoint = self._choose_limiting_fast(exclude, key, cost, now)
        else:
            endpoint = (self._choose_by_affinity(key, exclude, cost, now) if key else None) or self.choose(now, exclude)
        return self.open_ticket(endpoint, cost, now)

    def open_ticket(self, endpoint: Endpoint, cost: float, now: float) -> Ticket:
        """Count a request as in flight on an endpoint, and return its ticket."""
        ticket = Ticket(self, endpoint, now, cost)
        with self._lock:
            endpoint.in_flight += cost
            if ticket.slot is not endpoint:
                ticket.slot.in_flight += cost
            self.held += cost
            self.picks += 1
            ticket.open = True
        return ticket

    def read_prompt(self, source: PromptSource) -> Prompt | None:
        """Hash a request's prompt. Return None if it is unreadable, or if cache-aware routing is off."""
        return read_prompt(source, self.prefixes.key) if self.prefixes.enabled else None

    def _take_for_prompt(
        self, prompt: Prompt, exclude: Collection[str], key: str | None, cost: float, now: float
    ) -> Ticket:
        """Choose an endpoint by its prefix cache and work in flight, and charge it the request's work."""
        with self._lock:
            endpoint, is_pinned = self._choose_for_prompt(prompt, exclude, key, now)
            return self.open_ticket_for_prompt(endpoint, prompt, cost, now, is_pinned=is_pinned)

    def open_ticket_for_prompt(
        self, endpoint: Endpoint, prompt: Prompt, cost: float, now: float, *, is_pinned: bool
    ) -> Ticket:
        """Count a request as in flight on an endpoint, charge that the prompt's work, and return the ticket."""
        with self._lock:
            placement = self.prefixes.place(endpoint, prompt, now, is_pinned=is_pinned)
            ticket = self.open_ticket(endpoint, cost, now)
            ticket.placement = placement
            endpoint.work += placement.work
            if ticket.slot is not endpoint:
                ticket.slot.work += placement.work
        if self.on_prompt is not None:
            self.on_prompt()
        return ticket

    def _choose_for_prompt(
        self, prompt: Prompt, exclude: Collection[str], key: str | None, now: float
    ) -> tuple[Endpoint, bool]:
        """Return the best endpoint for a prompt, and whether it is the only one that can answer."""
        pinned = self.prefixes.pinned_server(self.table, prompt, exclude)
        candidates = pinned or self.prefixes.candidates(self.table, prompt, exclude, self.too_fast)
        return self.prefixes.choose(candidates, prompt, key, now), bool(pinned)

    def record_response(self, endpoint: str, response_id: str) -> None:
        """Remember which endpoint has stored a response, and tell the other clients."""
        with self._lock:
            if self.prefixes.enabled:
                self.prefixes.record(Record(endpoint, response=hash_response_id(response_id, self.prefixes.key)))
        if self.prefixes.enabled and self.on_response is not None:
            self.on_response()

    def apply_peer_record(self, record: Record, recorded_at: float) -> None:
        """Add another client's record, which it made at that Unix time, to the prefix index."""
        with self._lock:
            age_seconds = max(self.unix_time() - recorded_at, 0.0)
            self.prefixes.apply(record, self.clock() - age_seconds, recorded_at)

    def adopt_prefix_salt(self, salt: str) -> None:
        """Switch to the salt that the other clients use, which empties the prefix index."""
        with self._lock:
            self.prefixes.adopt_salt(salt)

    def _choose_limiting_fast(self, exclude: Collection[str], key: str | None, cost: float, now: float) -> Endpoint:
        """Choose an endpoint while limiting each implausibly fast one to its weight's share, or to its own keys."""
        excluded = {exclude} if isinstance(exclude, str) else set(exclude)
        too_fast = [endpoint for endpoint in self.too_fast if not endpoint.failures]
        candidates = [endpoint for endpoint in self.table.serving if endpoint.name not in excluded]
        if candidates:
            first = rendezvous_order(key, candidates)[0] if key else self._draw_by_weight(candidates)
            if first in too_fast:
                return first
            excluded.update(endpoint.name for endpoint in too_fast)
        return (self._choose_by_affinity(key, excluded, cost, now) if key else None) or self.choose(now, excluded)

    def _draw_by_weight(self, endpoints: Sequence[Endpoint]) -> Endpoint:
        """Draw one of these endpoints at random, in proportion to its weight."""
        bounds = list(accumulate(endpoint.weight for endpoint in endpoints))
        return endpoints[bisect(bounds[:-1], self._random() * bounds[-1])]

    def choose(self, now: float, exclude: Collection[str] = ()) -> Endpoint:
        """Choose an endpoint by weighted power-of-d-choices, without counting a request on it."""
        table = self.table
        draw = self._random
        confidence = self._peer_load.confidence
        use_peer_load = confidence > 0.0 and draw() < confidence
        serving, cumulative, total = table.by_weight
        if exclude or not serving:
            excluded = frozenset((exclude,) if isinstance(exclude, str) else exclude)
            return self._choose_excluding(excluded, now, use_peer_load)
        if not use_peer_load or self.is_idle():
            best = serving[bisect(cumulative, draw() * total)]
            if self.needs_no_comparison(best, now, use_peer_load):
                return best
        if use_peer_load:
            serving, cumulative, total = table.by_cost
            best = serving[bisect(cumulative, draw() * total)]
        # Draws can repeat and miss the only free endpoint, but that also keeps clients that share counts from herding.
        can_herd = use_peer_load and self._peer_load.in_flight > 0.0
        if len(serving) <= self._choices and not can_herd:
            best = self._cheapest(serving, now, use_peer_load=use_peer_load)
        else:
            cost_of = self._discounted_cost
            cost = cost_of(best, now, use_peer_load)
            for _ in range(self._choices - 1):
                other = serving[bisect(cumulative, draw() * total)]
                if other is not best and (other_cost := cost_of(other, now, use_peer_load)) < cost:
                    best = other
                    cost = other_cost
        if self.is_heavily_penalized(best, now, use_peer_load):
            wider = table.sample_excluding(_NO_EXCLUSIONS, draw, WIDE_SEARCH_SIZE)
            return self._cheapest([best, *wider], now, use_peer_load=use_peer_load)
        return best

    def is_idle(self) -> bool:
        """Return whether no client has a request in flight on any endpoint."""
        return self.held + self._peer_load.in_flight < _IDLE_IN_FLIGHT

    def needs_no_comparison(self, first: Endpoint, now: float, use_peer_load: bool) -> bool:
        """Return whether to take the first draw because it is idle and healthy."""
        if use_peer_load:
            return self.is_idle() and not first.failures
        if first.in_flight + first.failed >= _IDLE_IN_FLIGHT:
            return False
        return first.penalty(now, self._median_latency) <= HEALTHY_PENALTY or self._accepts_idle(first, now)

    def is_heavily_penalized(self, endpoint: Endpoint, now: float, use_peer_load: bool) -> bool:
        """Return whether an endpoint is so slow or failing that more endpoints should be considered."""
        penalty = endpoint.failure_penalty(now) if use_peer_load else endpoint.penalty(now, self._median_latency)
        return penalty > UNHEALTHY_PENALTY

    def _accepts_idle(self, idle: Endpoint, now: float) -> bool:
        """Decide at random whether to take an idle endpoint without comparison. Slower ones are less likely to pass."""
        if idle.failures and idle.recent_failures(now) > 0.5:
            return False
        return self._random() * idle.penalty(now, self._median_latency) <= HEALTHY_PENALTY

    def _choose_by_affinity(self, key: str, exclude: Collection[str], cost: float, now: float) -> Endpoint | None:
        """Return the endpoint for a session affinity key, or None if all are excluded, ejected or recently failed."""
        excluded = (exclude,) if isinstance(exclude, str) else exclude
        allowed = [endpoint for endpoint in self.table.serving if endpoint.name not in excluded]
        healthy = [endpoint for endpoint in allowed if endpoint.failure_penalty(now) <= HEALTHY_PENALTY]
        return endpoint_for_key(key, healthy, cost)

    def _choose_excluding(self, excluded: frozenset[str], now: float, use_peer_load: bool) -> Endpoint:
        """Choose an endpoint outside `excluded`, with weight 0 as a last resort. Raise `NoEndpoints` if none is
        left.
        """
        table = self.table
        serving, cumulative, total = table.by_cost if use_peer_load else table.by_weight
        drawn: list[Endpoint] = []
        for _ in range(4 * self._choices if serving else 0):
            endpoint = serving[bisect(cumulative, self._random() * total)]
            if endpoint.name not in excluded:
                drawn.append(endpoint)
                if len(drawn) == self._choices:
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
        """Return the endpoint with the lowest cost for one more request, breaking ties at random."""
        draw = self._random
        # The draw breaks ties: without it, the first of equals would take every request.
        return min(endpoints, key=lambda e: (self._discounted_cost(e, now, use_peer_load), draw()))

    def _discounted_cost(self, endpoint: Endpoint, now: float, use_peer_load: bool) -> float:
        """Return the cost by which endpoints are compared, which favours those that are idle and have not failed."""
        cost = self.cost(endpoint, now, use_peer_load)
        load = endpoint.in_flight + (endpoint.shared if use_peer_load else endpoint.failed)
        return cost * IDLE_COST_FACTOR if load < _IDLE_IN_FLIGHT and not endpoint.failures else cost

    def cost(self, endpoint: Endpoint, now: float, use_peer_load: bool) -> float:
        """Return the relative cost of sending one more request to an endpoint, from its load, speed and failures."""
        if use_peer_load:
            cost = (endpoint.in_flight + endpoint.shared + self.table.queue_offset) * endpoint.scale
            return cost * endpoint.failure_penalty(now) if endpoint.failures else cost
        load = endpoint.in_flight + endpoint.failed + 1
        return load * endpoint.penalty(now, self._median_latency) * endpoint.inverse_weight

    def release(self, ticket: Ticket, ok: bool | None, seconds: float | None) -> None:
        """Stop counting a ticket as in flight, and record its latency and outcome. Repeated calls do nothing."""
        now = self.clock()
        endpoint = ticket.slot
        with self._lock:
            if not ticket.open:
                return
            ticket.open = False
            if ticket.generation != self.generation:
                return  # taken before a fork: the parent counts it
            self.release_load(ticket)
            if ok is False and ticket.placement is not None:
                self.prefixes.retract(ticket.engine, ticket.placement)
            elapsed = now - ticket.started if seconds is None else seconds
            self._observe(endpoint, elapsed, ok, now)
            if ok and 0.0 <= elapsed < inf:
                work = elapsed / (ticket.met + ticket.cost + service_time.QUEUE_OFFSET)
                if self._peer_load.fleet_service_time is not None:
                    work = min(
                        work, service_time.MAX_SLOWDOWN * self._peer_load.fleet_service_time * endpoint.inverse_weight
                    )
                endpoint.speed.observe(work, now)

    def release_load(self, ticket: Ticket) -> None:
        """Stop counting a ticket as in flight, although its outcome may still follow. Repeated calls do nothing."""
        with self._lock:
            if not ticket.is_load:
                return
            ticket.is_load = False
            work = 0
            if ticket.placement is not None:
                work = ticket.placement.work
                self.prefixes.popular.record_end(ticket.engine, ticket.placement.prefix)
            self.held -= ticket.cost
            ticket.slot.in_flight -= ticket.cost
            ticket.slot.work -= work
            if ticket.engine is not ticket.slot:
                ticket.engine.in_flight -= ticket.cost
                ticket.engine.work -= work

    def release_with_status(self, ticket: Ticket, status: int, seconds: float | None = None) -> None:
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
                self.release(ticket, True, seconds)
            elif is_rejection_outlier(endpoint, self.table.serving + self.neighbours):
                endpoint.rejections_counted += 1.0
                self.release(ticket, False, None)
            elif status == _CLIENT_CLOSED_STATUS:
                self.release(ticket, None, None)
            else:
                self.release_invalid(ticket)

    def release_invalid(self, ticket: Ticket) -> None:
        """Release the ticket of a request that was rejected through its caller's fault, and so was not cached."""
        with self._lock:
            if ticket.open and ticket.placement is not None:
                self.prefixes.retract(ticket.engine, ticket.placement)
            self.release(ticket, None, None)

    def release_unanswered(self, ticket: Ticket) -> None:
        """Release the ticket of a request whose client gave up before the first byte of the response.

        Without latency as a measure, this is how an LLM server that hangs is recognized. If the server finished nothing
        else during a long wait, the request counts like a 4xx: against the server only if the others differ.
        """
        has_waited = self.clock() - ticket.started >= STALL_SECONDS
        if self.is_llm and has_waited and ticket.slot.last_success_at < ticket.started:
            self.release_with_status(ticket, _CLIENT_CLOSED_STATUS)
        else:
            self.release(ticket, None, None)

    def record(self, name: str, seconds: float, ok: bool | None) -> None:
        """Record the latency and outcome of a request that had no ticket. Unknown endpoints are ignored."""
        if not 0.0 <= seconds < float("inf"):
            raise ValueError(f"seconds is {seconds}; it must be a finite number, 0 or more")
        now = self.clock()
        with self._lock:
            endpoint = self._known.get(name)
            if endpoint is not None:
                self._observe(endpoint, seconds, ok, now)

    def _observe(self, endpoint: Endpoint, seconds: float, ok: bool | None, now: float) -> None:
        """Add a sample to an endpoint's statistics, and schedule a refresh of the median after its first one."""
        first = endpoint.latency is None
        if ok and endpoint.failed_requests:
            # Otherwise, the first endpoint to succeed after a run of bad inputs would get all requests.
            for excused in failing_by_input(self.table.serving):
                excused.failures = 0.0
        endpoint.observe(seconds, ok, now, self._median_latency)
        if self.is_llm:
            endpoint.forget_latency()
        elif first and endpoint.latency is not None:
            self._refresh_at = 0.0

    def refresh_if_due(self, now: float) -> bool:
        """Release dropped tickets, recompute the fleet-wide statistics if that is due, and return whether it was."""
        is_due = now >= self._refresh_at
        if is_due:
            self._refresh(now)
        if self._dropped:
            self.release_dropped()
        return is_due

    def _refresh(self, now: float) -> None:
        """Recompute the fleet's median latency, the confidence in peer load, and the outliers."""
        if self.on_refresh is not None:
            self.on_refresh(now)
        with self._lock:
            self._refresh_at = now + REFRESH_SECONDS
            table = self.table
            measured = [endpoint for endpoint in table.endpoints + self.neighbours if endpoint.latency is not None]
            latencies = [endpoint.expected_seconds(now, self._median_latency) for endpoint in measured]
            self._peer_load.decay(table, now)
            fleet = table.serving + self.neighbours
            self.too_fast = implausibly_fast(fleet)
            for endpoint in table.serving:
                if endpoint.rejections_counted and not is_rejection_outlier(endpoint, fleet):
                    endpoint.forgive_rejections(now)
            if latencies:
                # Use the low median, so that with two endpoints the faster one sets the baseline.
                self._median_latency = max(median_low(latencies), 1e-9)

    def drop(self, ticket: Ticket) -> None:
        """Queue a garbage-collected ticket for release. This takes no lock, because finalizers can run anywhere."""
        self._dropped.append(ticket)

    def release_dropped(self) -> None:
        """Release the garbage-collected tickets that `drop` has queued."""
        while self._dropped:
            try:
                ticket = self._dropped.popleft()
            except IndexError:  # another thread was faster
                return
            self.release(ticket, None, None)

    def in_flight(self) -> dict[str, float]:
        """Return the total cost of this process's requests in flight by endpoint, omitting zeros."""
        self.release_dropped()
        with self._lock:
            return {e.name: e.in_flight for e in self._with_ranks() if e.in_flight}

    def work_in_flight(self) -> dict[str, int]:
        """Return the work of this process's requests in flight by endpoint, in bytes, omitting zeros."""
        with self._lock:
            return {e.name: e.work for e in self._with_ranks() if e.work}

    def _with_ranks(self) -> Iterable[Endpoint]:
        """Return all known endpoints, and then their data-parallel ranks."""
        return chain(self._known.values(), *self.ranks.values())

    def recent_failures(self) -> dict[str, float]:
        """Return this process's decayed failure scores by endpoint, omitting negligible ones."""
        now = self.clock()
        with self._lock:
            found = {name: e.recent_failures(now) for name, e in self._known.items() if e.failures}
        return {name: value for name, value in found.items() if value >= 0.05}

    def failure_report(self) -> dict[str, tuple[float, float]]:
        """Return (failed, finished) recent requests for each endpoint that has failed lately, for the controller."""
        since = self.clock() - FAILURE_REPORT_SECONDS
        with self._lock:
            failing = [
                e for e in self._known.values() if e.last_failure_at > since and e.failed_requests and e.failures
            ]
            return {e.name: (e.failed_requests, e.finished_requests) for e in failing}

    def evidence(self) -> dict[str, tuple[float, float]]:
        """Return this process's recent (sample count, summed service seconds) by endpoint, for the heartbeat."""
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
        work: Mapping[str, float] | None = None,
    ) -> None:
        """Store the other clients' load by endpoint. A missing endpoint counts as 0.

        Args:
            counts: their requests in flight, with each recent failure counted as one.
            served: their recent service times, as (sample count, summed seconds).
            age_seconds: the mean age of this data when it is used.
            failed: their recent failures alone, which apply even when the counts are stale.
            work: their work in flight, in prompt bytes.
        """
        with self._lock:
            for endpoint in self._known.values():
                endpoint.shared = counts.get(endpoint.name, 0.0)
                endpoint.failed = min(endpoint.shared, (failed or {}).get(endpoint.name, 0.0))
                endpoint.shared_work = work.get(endpoint.name, 0.0) if work else 0.0
            for server_ranks in self.ranks.values():
                ranks.set_peer_load(server_ranks, counts, work or {})
            self._peer_load.update(self.table, served or {}, age_seconds, self.clock())

    def clear_peer_load(self) -> None:
        """Discard the other clients' load, so that picks use local data only."""
        with self._lock:
            for endpoint in self._known.values():
                endpoint.shared = endpoint.failed = endpoint.shared_work = 0.0
            for server_ranks in self.ranks.values():
                ranks.set_peer_load(server_ranks, {}, {})
            self._peer_load.reset()

    def after_fork(self) -> None:
        """Reset the lock, waiters and in-flight counts in a forked child, and invalidate inherited tickets."""
        self._lock = RLock()
        self.generation += 1
        self._dropped.clear()
        self.waiting = ServerWaiters()
        self.held = 0
        for endpoint in self._known.values():
            endpoint.in_flight = endpoint.work = 0
            endpoint.prefixes_in_flight.clear()
        self.prefixes.unsent.clear()
        self.on_prompt = self.on_response = None
        self.clear_peer_load()
