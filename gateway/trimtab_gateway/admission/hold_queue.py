"""The hold queue, in which a service's requests wait during a cold start, and while its fleet is full.

This module does no I/O. `exchange` submits the waiting requests' claims to Redis, and hands back the decisions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from math import inf
from operator import attrgetter

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.prompt import Prompt
from trimtab.contract import Admission
from trimtab_gateway.admission.cold_start import ColdStart, as_retry_after
from trimtab_gateway.admission.counters import AdmissionCounters, Refusal
from trimtab_gateway.admission.gatekeeper import Gatekeeper
from trimtab_gateway.admission.permits import HIDDEN_SUFFIX, SLOTS, Claim, Permit, PermitLedger, book
from trimtab_gateway.admission.routes import is_inference
from trimtab_gateway.admission.server_queues import CLAIMS_PER_ROUND, ServerQueues
from trimtab_gateway.admission.server_windows import ServerWindows
from trimtab_gateway.admission.timing import MEMORY_SECONDS, Need, WaitPlanner, longest_wait_seconds, slo_for
from trimtab_gateway.admission.waiter import BURST, Gate, HeldRequest, Waiter, YieldReason
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.scheduler import Scheduler

WAIT_REQUESTS = 1000
"""Default capacity of the hold queue. A larger queue rejects fewer requests and buffers more."""
WAIT_SECONDS = 600.0
"""Default time for which a request is held during a cold start. It equals the default timeout of OpenAI's client."""
MAX_WAIT_SECONDS = 3500.0
"""Upper limit of the hold time, because Envoy's message timeout cannot exceed one hour."""
PATIENT_WAIT_SECONDS = 300.0
"""The default wait of a request of low priority or of a running session. It leaves OpenAI's client as long for the
response.
"""
CACHE_WAIT_SHARE = 0.4
"""The part of that for which a session waits for room in a cache. Then it evicts another, because it must not fail."""
YIELD_HANDICAP_SECONDS = {
    None: 0.0,
    YieldReason.FLOOD: MAX_WAIT_SECONDS,
    YieldReason.LOW_PRIORITY: 2 * MAX_WAIT_SECONDS,
}
"""Yielding requests rank behind all others, however long they have waited."""
ROOM_SHARE = 0.5
"""The fleet is full while more than this share of its servers have no room in their windows."""

_BY_RANK = attrgetter("rank")

Round = Sequence[tuple[Waiter, Claim]]


class HoldQueue:
    """A bounded queue of one service's requests.

    Attributes:
        cold_start_seconds: the longest time for which a request is held during a cold start.
        is_backed_up: whether a request that does not yield was denied in the last round of claims.
        needs_another_round: whether the last round has left requests that may get a permit at once.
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
        self._has_unclaimed_slots = False
        self._awaiting_servers: dict[Waiter, None] = {}
        self._awaiting_permits: dict[Waiter, None] = {}
        self.cold_start = cold_start
        self.cold_start_seconds = seconds
        self.ledger = PermitLedger()
        self._server_queues = ServerQueues(scheduler)
        self._windows = ServerWindows(self._planner)
        self.gatekeeper = Gatekeeper(self._pool, self.ledger, self._server_queues)
        self.counters = AdmissionCounters()
        self._low_priority_waiting: set[Waiter] = set()
        self._low_priority_in_flight: set[Waiter] = set()
        self.is_backed_up = self.needs_another_round = False
        self.on_change: Callable[[bool], None] = lambda _: None

    def __len__(self) -> int:
        return len(self._awaiting_servers) + len(self._awaiting_permits)

    @property
    def rules(self) -> Admission | None:
        """The policy's admission settings; None if it has no admission control."""
        return self._pool.settings.admission

    @property
    def stated_rules(self) -> Admission | None:
        """Those settings, unless they are defaults that only pace requests of low priority."""
        return self.rules if self._pool.has_stated_slo else None

    @property
    def limit(self) -> int | None:
        """The last known concurrency limit; None if there is none."""
        return self._pool.limit

    @property
    def waiters(self) -> Collection[Waiter]:
        """The requests that wait for a permit."""
        return self._awaiting_permits.keys()

    @property
    def low_priority_requests(self) -> tuple[int, int]:
        """The numbers of LLM requests of low priority that wait, and that are in flight."""
        return len(self._low_priority_waiting), len(self._low_priority_in_flight)

    # A request's steps

    def arrive(self, held: HeldRequest, request: Request) -> Waiter:
        """Register a new request. The caller must call `leave` when it ends."""
        is_counted = self.rules is not None and is_inference(request, is_llm=self._pool.settings.llm)
        waiter = Waiter(held, request, self._clock.monotonic(), is_counted)
        if is_counted and self._pool.settings.llm and (request.priority or 0) < 0:
            waiter.is_low_priority = True
        elif is_counted:
            waiter.tenant = self.gatekeeper.tenants.arrive(request.tenant)
            self.counters.arrived += not request.is_retry
        return waiter

    def await_cold_start(self, waiter: Waiter) -> None:
        """Hold a request until the service has a server, and ask for one. Refuse it if the queue is full."""
        self.cold_start.request(self._clock.monotonic())
        is_full = len(self) >= self._max_requests and not self.is_exempt(waiter)
        if is_full or not self.cold_start_seconds:
            self.refuse(waiter, Refusal.COLD_START)
            return
        waiter.had_cold_start = True
        waiter.deadline = waiter.arrived_at + self.cold_start_seconds
        self._hold(waiter, self._awaiting_servers)

    def need_of(self, waiter: Waiter, *, sees_first_token: bool) -> Need:
        """Return what a request has to wait for, given whether the proxy will report its first token."""
        return self._need_of(waiter.request, sees_first_token=sees_first_token) if waiter.is_counted else Need.NOTHING

    def is_exempt(self, waiter: Waiter) -> bool:
        """Return whether a request may be neither held nor refused for load, because nobody has stated an SLO."""
        return not (self._pool.has_stated_slo or waiter.is_low_priority)

    def is_at_limit(self, request: Request) -> bool:
        """Return whether a request that arrived now would have to wait for a slot of the concurrency limit."""
        limit = self.limit
        if limit is None or not self._takes_slot(self._need_of(request, sees_first_token=True)):
            return False
        in_flight = sum(server.stats.fleet_requests() for server in self._pool.servers)
        return in_flight + len(self) >= limit or (self.is_backed_up and bool(self._awaiting_permits))

    def _need_of(self, request: Request, *, sees_first_token: bool) -> Need:
        """Return what a request that is subject to admission control has to wait for."""
        rules = self.rules
        if rules is None:
            return Need.NOTHING
        if self._pool.settings.llm and request.calls_generation_api and sees_first_token:
            return Need.PREFILL if request.is_streaming else Need.HIDDEN_PREFILL
        return Need.NOTHING if rules.queue is None else Need.SLOT

    def admit(self, waiter: Waiter, need: Need, prompt: Prompt | None) -> None:
        """Let a request go on once it has a permit, or refuse it when it has waited too long."""
        rules = self.rules
        if rules is None or need is Need.NOTHING:
            self._release(waiter, "")
            return
        waiter.need = need
        waiter.prompt = prompt
        now = self._clock.monotonic()
        if self.is_exempt(waiter):
            self._admit_at_once(waiter, rules, now)
            return
        taken = self.ledger.taken(now)
        if need is not Need.SLOT:
            if not self._server_queues.enqueue(waiter, taken):
                self._release(waiter, "")  # to be answered like any request that has no server
                return
            self.gatekeeper.classify(waiter, rules, now)
            if waiter.is_gated or self._takes_slot(need):
                self._server_queues.cancel_reservation(waiter)
            if not waiter.is_gated and self._takes_slot(need):
                waiter.server = None  # it chooses again when it has its slot
            if waiter.yield_reason is not None:
                self.counters.yielded[waiter.yield_reason] += 1
            elif waiter.is_burst:
                self.counters.yielded[BURST] += 1
        has_room = not self._takes_slot(need) and not (self._is_full(taken) or self._planner.is_overloaded(now))
        self._plan_wait(waiter, rules, now, has_room=has_room)
        self._hold(waiter, self._awaiting_permits)
        self._shed_excess()

    def on_first_token(self, waiter: Waiter) -> None:
        """Give up a request's prefill permit, and learn from how long the server took."""
        permit = waiter.permit
        if permit is None or waiter.need is not Need.PREFILL:
            return
        now = self._clock.monotonic()
        if not (permit.is_hidden and now > permit.expires_at):  # such a token was probably withheld
            self._planner.record_first_token(now - permit.granted_at, waiter.uncached_bytes, now)
        rules = self.rules or Admission()
        freed_permits = self.ledger.remove_hidden_before(permit)
        self._windows.record_first_token(
            waiter, permit, rules, now, has_waiters=self.is_backed_up, freed_permits=freed_permits
        )
        if waiter.server is not None and not permit.is_hidden:
            self.gatekeeper.record_first_token(waiter.server, permit, freed_permits, rules, now)
        missed_slo = self._count_if_late(waiter, permit, now)
        if not (waiter.exceeds_slo or waiter.had_cold_start or waiter.is_gated):
            self._record_outcome(missed_slo=missed_slo)
        self._give_up_permits(waiter)

    def on_tokens(self, waiter: Waiter, tokens: int) -> None:
        """Learn from the number of output tokens that a response has reached."""
        self.gatekeeper.record_tokens(waiter, tokens, self.rules or Admission(), self._clock.monotonic())

    def leave(self, waiter: Waiter, *, succeeded: bool) -> None:
        """Remove a request whose response has ended or whose client has hung up, and free its permit."""
        now = self._clock.monotonic()
        self._low_priority_in_flight.discard(waiter)
        if waiter.tenant is not None:
            self.gatekeeper.tenants.leave(waiter.tenant, waiter.tenant_bytes, now)
        if not waiter.is_decided:
            self._drop(waiter, Refusal.ABANDONED)
            return
        admission = waiter.permit or waiter.slot
        if succeeded and admission is not None and waiter.need is not Need.PREFILL:
            self._planner.record_response(now - admission.granted_at, now)
            self._count_if_late(waiter, admission, now)
            if waiter.permit is not None and waiter.server is not None:
                self.ledger.remove_hidden_before(waiter.permit)
                self.gatekeeper.record_response(waiter.server, now)
        self._give_up_permits(waiter)

    def refuse(self, waiter: Waiter, reason: Refusal) -> None:
        """Answer a request with an error and a time to retry, unless it has been decided."""
        if waiter.is_decided:
            return
        self._drop(waiter, reason)
        seconds = self._retry_after(waiter, reason)
        if waiter.tenant is not None and waiter.yield_reason is YieldReason.FLOOD:
            self.gatekeeper.tenants.expect_retry(waiter.tenant, waiter.tenant_bytes, self._clock.monotonic() + seconds)
        elif waiter.tenant is not None and reason is Refusal.TIMEOUT:
            self.gatekeeper.record_timeout(waiter.tenant, self._clock.monotonic())
        waiter.held.on_refused(reason, seconds)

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
        """Return the claims of the requests that may have room, best first."""
        if self.rules is None:  # admission control was turned off
            for waiter in list(self._awaiting_permits):
                self._release(waiter, "")
        now = self._clock.monotonic()
        stalled = self.ledger.stalled(now) | self.ledger.stalled_elsewhere
        self._pool.record_stalls(stalled, now)
        self.gatekeeper.record_stalls(stalled, now)
        # Under overload, such a prompt would delay others and evict their caches, only to miss the SLO itself.
        is_shedding = self._planner.is_shedding(now)
        taken = self.ledger.taken(now)
        ranked = sorted(self._awaiting_permits, key=_BY_RANK)
        if is_shedding:
            ranked = [waiter for waiter in ranked if not waiter.exceeds_slo]
        for_slots = []
        for_servers = []
        for waiter in self._without_gated(ranked, taken, now):
            if waiter.slot is None and self._takes_slot(waiter.need):
                for_slots.append(waiter)
            elif waiter.need is not Need.SLOT and self._server_queues.keep_enqueued(waiter, taken):
                for_servers.append(waiter)
            else:
                self._release(waiter, "")  # the limit was turned off, or no server can answer
        bids = [(w, Claim(SLOTS, 1.0, w.rank, yields=w.is_low_priority)) for w in for_slots[:CLAIMS_PER_ROUND]]
        # In a fleet that is mostly full, filling every gap between prefills would slow down all running responses.
        may_move = not (is_shedding or self._is_full(taken))
        self._has_unclaimed_slots = len(for_slots) > CLAIMS_PER_ROUND
        return bids + self._server_queues.claims(for_servers, taken, partial(self._claim_of, now), may_move=may_move)

    def settle(self, bids: Round, granted: Sequence[bool], started_at: float) -> None:
        """Release the requests whose claims were granted, and refuse those that were past their deadline.

        Args:
            started_at: when the claims were made. A request that was within its deadline then gets another round.
        """
        now = self._clock.monotonic()
        taken = self.ledger.taken(now)
        are_slots_free = True
        next_in_line = set()
        for (waiter, claim), is_granted in zip(bids, granted, strict=True):
            if not is_granted:
                are_slots_free = are_slots_free and claim.resource != SLOTS
            elif waiter.is_decided:  # it has left, so Redis must be told that the permit is free
                self.on_change(True)
            elif claim.resource != SLOTS:
                self._grant(waiter, claim, taken, now)
            else:
                waiter.slot = Permit(SLOTS, claim.weight, now)
                self.ledger.add(waiter.slot)
                if waiter.need is Need.SLOT:
                    self._release(waiter, "")
                else:
                    next_in_line.add(waiter)
        denied = (waiter for (waiter, _), is_granted in zip(bids, granted, strict=True) if not is_granted)
        self.is_backed_up = any(waiter.yield_reason is None for waiter in denied)
        has_unclaimed_room = (are_slots_free and self._has_unclaimed_slots) or self._server_queues.has_unsearched
        self.needs_another_round = has_unclaimed_room or bool(next_in_line)
        if has_unclaimed_room:
            return
        for waiter in [waiter for waiter in self._awaiting_permits if waiter.deadline <= started_at]:
            if waiter not in next_in_line:
                self.refuse(waiter, _refusal_at_deadline(waiter))
        self._shed_excess()

    # Helpers

    def _admit_at_once(self, waiter: Waiter, rules: Admission, now: float) -> None:
        """Release an exempt request. Beside requests of low priority it takes room on its engine, so they yield."""
        self.gatekeeper.protect(now)
        self._notify(waiter, frees_room=False)
        taken = self.ledger.taken(now)
        if not (any(self.low_priority_requests) and self._server_queues.enqueue(waiter, taken)):
            self._release(waiter, "")
            return
        self.gatekeeper.classify(waiter, rules, now)
        claim = self._claim_of(now, waiter)
        book(self.ledger.booked_until, claim, now)
        if taken[claim.resource] < 1.0:
            self._grant(waiter, claim, taken, now)
        else:
            self._release(waiter, claim.resource.removesuffix(HIDDEN_SUFFIX))

    def _grant(self, waiter: Waiter, claim: Claim, taken: dict[str, float], now: float) -> None:
        """Give a request its share of a window, add that to `taken`, and release the request."""
        waiter.permit = self._windows.permit_for(waiter, claim, self.rules or Admission(), taken, now)
        self.gatekeeper.record_admission(waiter, waiter.permit, taken, now)
        taken[claim.resource] += claim.weight
        self.ledger.add(waiter.permit)
        self._release(waiter, waiter.permit.endpoint)

    def _plan_wait(self, waiter: Waiter, rules: Admission, now: float, *, has_room: bool) -> None:
        """Set a request's rank and deadline."""
        priority = (waiter.request.priority or 0) - self.gatekeeper.exceeds_share(waiter, now)
        plan = self._planner.plan(rules, waiter.need, waiter.uncached_bytes, priority, now, has_room=has_room)
        waiter.rank = waiter.arrived_at + plan.handicap_seconds + YIELD_HANDICAP_SECONDS[waiter.yield_reason]
        wait_seconds = plan.max_wait_seconds
        is_patient = waiter.yield_reason is YieldReason.LOW_PRIORITY or waiter.is_running_session
        if is_patient and rules.max_wait_seconds is None:
            wait_seconds = max(wait_seconds, PATIENT_WAIT_SECONDS)
        if waiter.is_running_session and waiter.yield_reason is None:
            waiter.cache_wait_ends_at = waiter.arrived_at + CACHE_WAIT_SHARE * wait_seconds
        if waiter.had_cold_start:
            wait_seconds = max(wait_seconds, self.cold_start_seconds)
        waiter.exceeds_slo = plan.exceeds_slo and not (waiter.had_cold_start or is_patient)
        waiter.deadline = waiter.arrived_at + min(wait_seconds, MAX_WAIT_SECONDS)

    def _hold(self, waiter: Waiter, stage: dict[Waiter, None]) -> None:
        """Put a request into one of the two stages of the queue."""
        if waiter.tenant is not None and stage is self._awaiting_permits and waiter not in stage:
            waiter.tenant.waiting_bytes += waiter.backlog_bytes
        stage[waiter] = None
        if waiter.is_low_priority:
            self._low_priority_waiting.add(waiter)
        self._notify(waiter, frees_room=False)

    def _stop_waiting(self, waiter: Waiter) -> None:
        """Take a request out of the wait for a permit, if it is in it."""
        if waiter in self._awaiting_permits:
            del self._awaiting_permits[waiter]
            if waiter.tenant is not None:
                waiter.tenant.waiting_bytes -= waiter.backlog_bytes
        self._server_queues.cancel_reservation(waiter)

    def _without_gated(self, ranked: Sequence[Waiter], taken: Mapping[str, float], now: float) -> Sequence[Waiter]:
        """Leave out the requests for which no engine has spare capacity."""
        gated = [w for w in ranked if w.is_gated and self._server_queues.keep_enqueued(w, taken)]
        held = set(gated) - self.gatekeeper.let_pass(gated, taken, self.rules or Admission(), now) if gated else ()
        return [waiter for waiter in ranked if waiter not in held] if held else ranked

    def _claim_of(self, now: float, waiter: Waiter) -> Claim:
        """Return a request's claim on its engine."""
        assert waiter.server is not None  # noqa: S101 - `enqueue` has set it
        share = self._windows.share_for(waiter, self.rules or Admission(), now)
        booking_seconds = self.gatekeeper.booking_seconds(waiter, now)
        yields = waiter.yield_reason is not None
        return Claim(waiter.resource_at(waiter.server), share, waiter.rank, booking_seconds, yields)

    def _count_admission(self, waiter: Waiter) -> None:
        """Count a request that is about to be routed."""
        counters = self.counters
        counters.wait_seconds.observe(self._clock.monotonic() - waiter.arrived_at)
        if waiter.is_low_priority:
            self._low_priority_waiting.discard(waiter)
            self._low_priority_in_flight.add(waiter)
            counters.low_priority_admitted += 1
            counters.low_priority_prefill_bytes += waiter.uncached_bytes
        else:
            counters.prefill_bytes += waiter.uncached_bytes

    def _takes_slot(self, need: Need) -> bool:
        """Return whether a request counts against the concurrency limit."""
        has_limit = self.rules is not None and self.rules.queue is not None
        return has_limit and need in (Need.SLOT, Need.HIDDEN_PREFILL)

    def _is_full(self, taken: Mapping[str, float]) -> bool:
        """Return whether the LLM servers without room in their windows make up most of the fleet's speed."""
        full = {resource.removesuffix(HIDDEN_SUFFIX) for resource, share in taken.items() if share >= 1.0}
        engines = self._pool.serving_engines()
        slowdowns = self._pool.slowdowns(self._clock.monotonic()) if full else None
        if not slowdowns:
            return len(full) > ROOM_SHARE * len(engines)
        speeds = {engine.name: 1.0 / slowdowns.get(engine.endpoint, 1.0) for engine in engines}
        return sum(speeds.get(name, 0.0) for name in full) > ROOM_SHARE * sum(speeds.values())

    def _record_outcome(self, *, missed_slo: bool) -> None:
        """Count an LLM request. A miss in a fleet with room is no sign of overload."""
        now = self._clock.monotonic()
        self._planner.record_outcome(missed_slo=missed_slo and self._is_full(self.ledger.taken(now)), now=now)

    def _shed_excess(self) -> None:
        """Refuse the lowest-ranked requests while the queue is over its capacity."""
        # Every request passes through the queue, so until one has been denied, a round's worth does not count.
        capacity = self._max_requests if self.is_backed_up else self._max_requests + CLAIMS_PER_ROUND
        while len(self) > capacity and self._awaiting_permits:
            self.refuse(max(reversed(self._awaiting_permits), key=_BY_RANK), Refusal.QUEUE_FULL)

    def _release(self, waiter: Waiter, endpoint: str) -> None:
        """Take a request out of the queue, and let it be routed."""
        self._stop_waiting(waiter)
        waiter.is_decided = True
        if waiter.is_counted:
            self._count_admission(waiter)
        if waiter.need is Need.NOTHING:
            self._notify(waiter, frees_room=False)
        waiter.held.on_admitted(endpoint)

    def _drop(self, waiter: Waiter, reason: Refusal) -> None:
        """Take a request out of the queue for good, and count why."""
        was_waiting = waiter in self._awaiting_servers or waiter in self._awaiting_permits
        self._awaiting_servers.pop(waiter, None)
        self._stop_waiting(waiter)
        self._give_up_permits(waiter)
        waiter.is_decided = True
        if waiter.is_counted or was_waiting or reason is not Refusal.ABANDONED:
            self.counters.refused[reason] += 1
            self.counters.low_priority_refused += waiter.is_low_priority
        self._low_priority_waiting.discard(waiter)
        if waiter.need is Need.PREFILL and reason is not Refusal.ABANDONED and not waiter.is_gated:
            # A request that is shed counts too, so that shedding many of them soon ends the overload.
            self._record_outcome(missed_slo=not waiter.exceeds_slo)
        self._notify(waiter, frees_room=False)

    def _give_up_permits(self, waiter: Waiter) -> None:
        """Free a request's slot and its share of a window for the next one."""
        if waiter.slot is None and waiter.permit is None:
            return
        for permit in filter(None, (waiter.slot, waiter.permit)):
            self.ledger.remove(permit)
        waiter.slot = waiter.permit = None
        self._notify(waiter, frees_room=True)

    def _notify(self, waiter: Waiter, *, frees_room: bool) -> None:
        """Report a change, unless the request is not subject to admission control."""
        if waiter.is_counted:
            self.on_change(frees_room)

    def _count_if_late(self, waiter: Waiter, permit: Permit, now: float) -> bool:
        """Return whether a request has missed the SLO, and count it if the server's own metrics do not show that."""
        slo_seconds = None if self.rules is None else slo_for(self.rules, waiter.need)
        if slo_seconds is None or waiter.is_low_priority or now - waiter.arrived_at <= slo_seconds:
            return False
        self.counters.late += now - permit.granted_at <= slo_seconds
        return True

    def _retry_after(self, waiter: Waiter, reason: Refusal) -> int:
        """Return the seconds after which a refused request has a better chance."""
        rules = self.rules
        now = self._clock.monotonic()
        if reason is Refusal.COLD_START or rules is None:
            return self.cold_start.retry_after(now)
        if reason is Refusal.CACHE_FULL:
            return as_retry_after(MEMORY_SECONDS)  # a running session has to end first
        if waiter.need is Need.PREFILL and not (self._planner.is_overloaded(now) or waiter.is_gated):
            return 1  # it was only behind a long prompt
        if waiter.exceeds_slo and waiter.yield_reason is None:
            return as_retry_after(MEMORY_SECONDS)  # it is not admitted until the overload has faded
        return as_retry_after(longest_wait_seconds(rules, waiter.need))  # by then, all that wait now are gone


def _refusal_at_deadline(waiter: Waiter) -> Refusal:
    """Return why a request could not be admitted in time."""
    if waiter.yield_reason is not None or waiter.gate is Gate.BATCH_SLOTS:
        return Refusal.YIELDED
    return Refusal.CACHE_FULL if waiter.gate is Gate.WORKING_SET else Refusal.TIMEOUT
