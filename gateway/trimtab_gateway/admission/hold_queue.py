"""The hold queue, in which a service's requests wait during a cold start, and while its fleet is full.

This module does no I/O. `exchange` submits the waiting requests' claims to Redis, and hands back the decisions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from heapq import nsmallest
from math import inf
from operator import attrgetter

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.prompt import Prompt
from trimtab.contract import Admission
from trimtab_gateway.admission.cold_start import ColdStart, as_retry_after
from trimtab_gateway.admission.counters import AdmissionCounters, Refusal
from trimtab_gateway.admission.permits import SLOTS, Claim, Permit, PermitLedger, prefill_weight
from trimtab_gateway.admission.timing import MEMORY_SECONDS, Need, WaitPlanner, longest_wait_seconds, slo_for
from trimtab_gateway.admission.waiter import HeldRequest, Waiter
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.scheduler import Scheduler

WAIT_REQUESTS = 1000
"""Default capacity of the hold queue. A larger queue rejects fewer requests and buffers more."""
WAIT_SECONDS = 600.0
"""Default time for which a request is held during a cold start. It equals the default timeout of OpenAI's client."""
MAX_WAIT_SECONDS = 3500.0
"""Upper limit of the hold time, because Envoy's message timeout cannot exceed one hour."""
CLAIMS_PER_ROUND = 32
"""Requests of each kind that bid in one round. More let a request pass those that wait for other servers, at a cost."""
ROOM_SHARE = 0.5
"""While at most this share of the servers is prefilling, a request takes a free server instead of waiting."""
MAX_DETOUR_FACTOR = 1.25
"""It does so only if its uncached text grows by at most this factor. More would spread prefixes over all caches."""
PATIENCE_SHARE = 0.3
"""The part of the SLO by which a first token may be overdue. The requests behind it need the rest to go elsewhere."""

_BY_RANK = attrgetter("rank")

Round = Sequence[tuple[Waiter, Claim]]


class HoldQueue:
    """A bounded queue of one service's requests.

    Attributes:
        cold_start_seconds: the longest time for which a request is held during a cold start.
        is_backed_up: whether a request had to stay in the queue after the last round of claims.
        on_change: called when a request starts to wait for a permit, leaves, or gives one up, with whether others may
            benefit.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        cold_start: ColdStart,
        seconds: float = WAIT_SECONDS,
        requests: int = WAIT_REQUESTS,
        *,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._scheduler = scheduler
        self._pool = scheduler.pool
        self._clock = clock
        self._max_requests = requests
        self._planner = WaitPlanner()
        self._awaiting_servers: dict[Waiter, None] = {}
        self._awaiting_permits: dict[Waiter, None] = {}
        self.cold_start = cold_start
        self.cold_start_seconds = seconds
        self.ledger = PermitLedger()
        self.counters = AdmissionCounters()
        self.is_backed_up = False
        self.on_change: Callable[[bool], None] = lambda _: None

    def __len__(self) -> int:
        return len(self._awaiting_servers) + len(self._awaiting_permits)

    @property
    def rules(self) -> Admission | None:
        """The policy's admission settings; None if it has no admission control."""
        return self._pool.settings.admission

    # A request's steps

    def arrive(self, held: HeldRequest, request: Request) -> Waiter:
        """Register a new request. The caller must call `leave` when it ends."""
        is_counted = self.rules is not None and (request.method == "POST" or not self._pool.settings.llm)
        self.counters.arrived += is_counted and not request.is_retry
        return Waiter(held, request, self._clock.monotonic(), is_counted)

    def await_cold_start(self, waiter: Waiter) -> None:
        """Hold a request until the service has a server, and ask for one. Refuse it if the queue is full."""
        self.cold_start.request(self._clock.monotonic())
        if len(self) >= self._max_requests or not self.cold_start_seconds:
            self.refuse(waiter, Refusal.COLD_START)
            return
        waiter.had_cold_start = True
        waiter.deadline = waiter.arrived_at + self.cold_start_seconds
        self._awaiting_servers[waiter] = None
        self._notify(waiter, frees_room=False)

    def need_of(self, waiter: Waiter, *, sees_first_token: bool) -> Need:
        """Return what a request has to wait for, given whether the proxy will report its first token."""
        return self._need_of(waiter.request, sees_first_token=sees_first_token) if waiter.is_counted else Need.NOTHING

    def is_at_limit(self, request: Request) -> bool:
        """Return whether a request that arrived now would have to wait for a slot of the concurrency limit."""
        ranking = self._pool.state.ranking
        if ranking is None or ranking.limit is None or self._need_of(request, sees_first_token=True) is not Need.SLOT:
            return False
        in_flight = sum(server.stats.fleet_requests() for server in self._pool.servers)
        return in_flight + len(self) >= ranking.limit or (self.is_backed_up and bool(self._awaiting_permits))

    def _need_of(self, request: Request, *, sees_first_token: bool) -> Need:
        """Return what a request that is subject to admission control has to wait for."""
        rules = self.rules
        if rules is None:
            return Need.NOTHING
        if self._pool.settings.llm and request.is_streaming and request.calls_generation_api and sees_first_token:
            return Need.PREFILL
        return Need.NOTHING if rules.queue is None else Need.SLOT

    def longest_wait_seconds(self, waiter: Waiter, need: Need) -> float:
        """Return an upper bound of how long `admit` may hold a request."""
        rules = self.rules
        if rules is None or need is Need.NOTHING:
            return 0.0
        return max(longest_wait_seconds(rules, need), self.cold_start_seconds * waiter.had_cold_start)

    def admit(self, waiter: Waiter, need: Need, prompt: Prompt | None) -> None:
        """Let a request go on once it has a permit, or refuse it when it has waited too long."""
        rules = self.rules
        if rules is None or need is Need.NOTHING:
            self._release(waiter, "")
            return
        waiter.need = need
        waiter.prompt = prompt
        if need is Need.PREFILL and (choice := self._scheduler.preview(waiter.request, prompt)):
            waiter.uncached_bytes = choice[1]
        now = self._clock.monotonic()
        has_room = need is Need.PREFILL and not (self._is_full(now) or self._planner.is_overloaded(now))
        priority = waiter.request.priority or 0
        plan = self._planner.plan(rules, need, waiter.uncached_bytes, priority, now, has_room=has_room)
        waiter.rank = waiter.arrived_at + plan.handicap_seconds
        waiter.deadline = waiter.arrived_at + plan.max_wait_seconds
        if waiter.had_cold_start:
            waiter.deadline = max(waiter.deadline, waiter.arrived_at + self.cold_start_seconds)
        else:
            waiter.exceeds_slo = plan.exceeds_slo
        self._awaiting_permits[waiter] = None
        self._shed_excess()
        self._notify(waiter, frees_room=False)

    def on_first_token(self, waiter: Waiter) -> None:
        """Give up a request's prefill permit, and learn from how long the server took."""
        permit = waiter.permit
        if permit is None or waiter.need is not Need.PREFILL:
            return
        now = self._clock.monotonic()
        self._planner.record_first_token(now - permit.granted_at, waiter.uncached_bytes, now)
        missed_slo = self._count_if_late(waiter, permit, now)
        if not (waiter.exceeds_slo or waiter.had_cold_start):
            self._record_outcome(missed_slo=missed_slo)
        self._give_up_permit(waiter, permit)

    def leave(self, waiter: Waiter, *, succeeded: bool) -> None:
        """Remove a request whose response has ended or whose client has hung up, and free its permit."""
        permit = waiter.permit
        if not waiter.is_decided:
            self._drop(waiter, Refusal.ABANDONED)
        elif permit is not None:
            if succeeded and waiter.need is Need.SLOT:
                now = self._clock.monotonic()
                self._planner.record_response(now - permit.granted_at, now)
                self._count_if_late(waiter, permit, now)
            self._give_up_permit(waiter, permit)

    def refuse(self, waiter: Waiter, reason: Refusal) -> None:
        """Answer a request with an error and a time to retry, unless it has been decided."""
        if not waiter.is_decided:
            self._drop(waiter, reason)
            waiter.held.on_refused(reason, self._retry_after(waiter, reason))

    # Events

    def poll(self) -> None:
        """Continue the requests whose cold start is over, and refuse those that have waited for it too long."""
        if not (self._awaiting_servers or self.cold_start.is_active):
            return
        now = self._clock.monotonic()
        self.cold_start.advance(now, has_requests=bool(self._awaiting_servers))
        for waiter in list(self._awaiting_servers):
            if not self.cold_start.is_active:
                self._awaiting_servers.pop(waiter, None)
                waiter.held.on_cold_start_over()
            elif now >= waiter.deadline:
                self.refuse(waiter, Refusal.COLD_START)

    def refuse_all(self) -> None:
        """Refuse every waiting request, so that its client retries at another gateway."""
        for waiter in list(self._awaiting_servers):
            self.refuse(waiter, Refusal.COLD_START)
        for waiter in list(self._awaiting_permits):
            self.refuse(waiter, Refusal.TIMEOUT)

    def next_deadline(self) -> float:
        """Return the monotonic time at which the first request that waits for a permit expires; infinity if none."""
        return min((waiter.deadline for waiter in self._awaiting_permits), default=inf)

    def claims(self) -> Round:
        """Return the claims of the first requests, best first. Each LLM request chooses its server now."""
        if self.rules is None:  # admission control was turned off
            for waiter in list(self._awaiting_permits):
                self._release(waiter, "")
        now = self._clock.monotonic()
        # Under overload, such a prompt would delay others and evict their caches, only to miss the SLO itself.
        is_shedding = self._planner.is_shedding(now)
        eligible = [waiter for waiter in self._awaiting_permits if not (is_shedding and waiter.exceeds_slo)]
        for_slots = nsmallest(CLAIMS_PER_ROUND, (w for w in eligible if w.need is Need.SLOT), key=_BY_RANK)
        for_prefill = nsmallest(CLAIMS_PER_ROUND, (w for w in eligible if w.need is Need.PREFILL), key=_BY_RANK)
        bids = [(waiter, Claim(SLOTS, 1.0, waiter.rank)) for waiter in for_slots]
        self._pool.record_stalls(self.ledger.stalled(now) | self.ledger.stalled_elsewhere, now)
        # In a fleet that is mostly busy, filling every gap between prefills would slow down all running responses.
        busy = set() if is_shedding or self._is_full(now) else self.ledger.busy(now)
        for waiter in for_prefill:
            choice = self._choose_server(waiter, busy)
            if choice is None:
                self._release(waiter, "")  # to be answered like any request that has no server
                continue
            endpoint, waiter.uncached_bytes = choice
            expected_seconds = self._planner.expected_seconds(Need.PREFILL, waiter.uncached_bytes)
            weight = prefill_weight(waiter.uncached_bytes, expected_seconds / self._first_token_slo_seconds())
            bids.append((waiter, Claim(endpoint, weight, waiter.rank)))
        return bids

    def settle(self, bids: Round, granted: Sequence[bool], started_at: float) -> None:
        """Release the requests whose claims were granted, and refuse those that were past their deadline.

        Args:
            started_at: when the claims were made. A request that was within its deadline then gets another round.
        """
        now = self._clock.monotonic()
        for (waiter, claim), is_granted in zip(bids, granted, strict=True):
            if is_granted and waiter.is_decided:  # it has left, so Redis must be told that the permit is free
                self.on_change(True)
            elif is_granted:
                waiter.permit = Permit(claim.resource, claim.weight, now, now + self._patience_seconds(waiter))
                self.ledger.add(waiter.permit)
                self._release(waiter, claim.resource)
        self.is_backed_up = not all(granted)
        if any(granted) and not self.is_backed_up and len(bids) >= CLAIMS_PER_ROUND:
            return  # there may be room for the requests that have not had their turn
        for waiter in [waiter for waiter in self._awaiting_permits if waiter.deadline <= started_at]:
            self.refuse(waiter, Refusal.TIMEOUT)
        self._shed_excess()

    # Helpers

    def _is_full(self, now: float) -> bool:
        """Return whether most LLM servers have a request without a first token."""
        return len(self.ledger.busy(now)) > ROOM_SHARE * len(self._pool.serving())

    def _record_outcome(self, *, missed_slo: bool) -> None:
        """Count an LLM request. A miss in a fleet with room is no sign of overload."""
        now = self._clock.monotonic()
        self._planner.record_outcome(missed_slo=missed_slo and self._is_full(now), now=now)

    def _choose_server(self, waiter: Waiter, busy: set[str]) -> tuple[str, int] | None:
        """Return a request's server and its uncached bytes there, leaving a busy one if that loses little cache."""
        best = self._scheduler.preview(waiter.request, waiter.prompt)
        if best is None or best[0] not in busy:
            return best
        free = self._scheduler.preview(waiter.request, waiter.prompt, full=busy)
        return free if free is not None and free[1] <= MAX_DETOUR_FACTOR * best[1] else best

    def _shed_excess(self) -> None:
        """Refuse the lowest-ranked requests while the queue is over its capacity."""
        # Every request passes through the queue, so until one has been denied, a round's worth does not count.
        capacity = self._max_requests if self.is_backed_up else self._max_requests + CLAIMS_PER_ROUND
        while len(self) > capacity and self._awaiting_permits:
            self.refuse(max(reversed(self._awaiting_permits), key=_BY_RANK), Refusal.QUEUE_FULL)

    def _release(self, waiter: Waiter, endpoint: str) -> None:
        """Take a request out of the queue, and let it be routed."""
        self._awaiting_permits.pop(waiter, None)
        waiter.is_decided = True
        if waiter.is_counted:
            self.counters.wait_seconds.observe(self._clock.monotonic() - waiter.arrived_at)
        if waiter.need is Need.NOTHING:
            self._notify(waiter, frees_room=False)
        waiter.held.on_admitted(endpoint)

    def _drop(self, waiter: Waiter, reason: Refusal) -> None:
        """Take a request out of the queue for good, and count why."""
        was_waiting = waiter in self._awaiting_servers or waiter in self._awaiting_permits
        self._awaiting_servers.pop(waiter, None)
        self._awaiting_permits.pop(waiter, None)
        waiter.is_decided = True
        if waiter.is_counted or was_waiting or reason is not Refusal.ABANDONED:
            self.counters.refused[reason] += 1
        if waiter.need is Need.PREFILL and reason is not Refusal.ABANDONED:
            # A request that is shed counts too, so that shedding many of them soon ends the overload.
            self._record_outcome(missed_slo=not waiter.exceeds_slo)
        self._notify(waiter, frees_room=False)

    def _give_up_permit(self, waiter: Waiter, permit: Permit) -> None:
        """Free a request's permit for the next one."""
        waiter.permit = None
        self.ledger.remove(permit)
        self._notify(waiter, frees_room=True)

    def _notify(self, waiter: Waiter, *, frees_room: bool) -> None:
        """Report a change, unless the request is not subject to admission control."""
        if waiter.is_counted:
            self.on_change(frees_room)

    def _count_if_late(self, waiter: Waiter, permit: Permit, now: float) -> bool:
        """Return whether a request has missed the SLO, and count it if the server's own metrics do not show that."""
        slo_seconds = None if self.rules is None else slo_for(self.rules, waiter.need)
        if slo_seconds is None or now - waiter.arrived_at <= slo_seconds:
            return False
        self.counters.late += now - permit.granted_at <= slo_seconds
        return True

    def _first_token_slo_seconds(self) -> float:
        """Return the target for the first token, or what stands in for it, whatever `maxWait` is."""
        return longest_wait_seconds(replace(self.rules or Admission(), max_wait_seconds=None), Need.PREFILL)

    def _patience_seconds(self, waiter: Waiter) -> float:
        """Return how long a request's first token may take before other requests avoid its server."""
        longest_seconds = longest_wait_seconds(self.rules or Admission(), waiter.need)
        margin_seconds = PATIENCE_SHARE * min(self._first_token_slo_seconds(), longest_seconds)
        return 2 * self._planner.expected_seconds(waiter.need, waiter.uncached_bytes) + margin_seconds

    def _retry_after(self, waiter: Waiter, reason: Refusal) -> int:
        """Return the seconds after which a refused request has a better chance."""
        rules = self.rules
        now = self._clock.monotonic()
        if reason is Refusal.COLD_START or rules is None:
            return self.cold_start.retry_after(now)
        if waiter.need is Need.PREFILL and not self._planner.is_overloaded(now):
            return 1  # it was only behind a long prompt
        if waiter.exceeds_slo:
            return as_retry_after(MEMORY_SECONDS)  # it is not admitted until the overload has faded
        return as_retry_after(longest_wait_seconds(rules, waiter.need))  # by then, all that wait now are gone
