"""The hold queue, in which a service's requests wait during a cold start, and while its fleet is full.

This module does no I/O. `exchange` runs its rounds, and gets the slots of the concurrency limit from Redis.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from functools import partial
from itertools import compress, islice
from math import ceil, inf
from operator import attrgetter

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.prompt import Prompt
from trimtab.contract import Admission
from trimtab_gateway.admission.cold_start import ColdStart, as_retry_after
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.admission.dispatch import SEARCHES_PER_ROUND, Dispatcher
from trimtab_gateway.admission.holding import holds_submission, is_task_job
from trimtab_gateway.admission.jobs import Jobs
from trimtab_gateway.admission.ledger import CLAIMS_PER_ROUND, Ledger
from trimtab_gateway.admission.new_servers import NewServers
from trimtab_gateway.admission.refusal import StandingQueue, longest_wait_seconds
from trimtab_gateway.admission.shared_models import shares_models
from trimtab_gateway.admission.tally import Tally, count_waiting_for_prefill
from trimtab_gateway.admission.tenants import FLOOD_FACTOR, Tenant, Tenants
from trimtab_gateway.admission.terms import Terms
from trimtab_gateway.admission.wait_causes import record_causes
from trimtab_gateway.admission.wait_plan import expected_server_seconds, plan_wait
from trimtab_gateway.admission.waiter import Gate, HeldRequest, Need, Permit, Room, Waiter
from trimtab_gateway.combining.response import Share
from trimtab_gateway.grpc.stream import WatchRegistry
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.reporting.meter import TrafficMeter
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.reasons import WaitedFor
from trimtab_gateway.runtime.averages import DecayingRatio
from trimtab_gateway.runtime.promise import Promise
from trimtab_gateway.scheduling.scheduler import Scheduler

WAIT_REQUESTS = 1000
"""Default capacity of the hold queue. A larger queue rejects fewer requests and buffers more."""
WAIT_SECONDS = 600.0
"""Default time for which a request is held during a cold start. It equals the default timeout of OpenAI's client."""
MEMORY_SECONDS = 30.0
"""How long a request of normal priority makes others yield, and the time constant of the mean response time."""


_BY_SLOT_RANK = attrgetter("slot_rank")


class HoldQueue:
    """A bounded queue of one service's requests. Jobs wait in it too, but take none of its capacity.

    Attributes:
        cold_start_seconds: the longest time for which a request is held during a cold start.
        decode_queues: those of the services for which this one prefills. Its requests wait there.
        is_backed_up: whether the last round has left a request waiting that is not of low priority.
        needs_another_round: whether the last round has left requests that may get a slot at once.
        on_change: called when a request arrives or leaves, with whether it has freed a slot.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        cold_start: ColdStart,
        seconds: float = WAIT_SECONDS,
        requests: int = WAIT_REQUESTS,
        *,
        clock: Clock = SYSTEM_CLOCK,
        watches: WatchRegistry | None = None,
    ) -> None:
        self._scheduler = scheduler
        self.pool = scheduler.pool
        self._clock = clock
        self._max_requests = requests
        self._response_seconds = DecayingRatio(MEMORY_SECONDS)
        self._protected_at = -inf
        self._tenants = Tenants()
        self._low_priority_tenants = Tenants()
        self._standing_queue = StandingQueue()
        self._dispatcher = Dispatcher(scheduler, self._tenants, self._standing_queue)
        self._uploads: dict[Promise[None], None] = {}
        self._awaiting_servers: dict[Waiter, None] = {}
        self._awaiting_permits: dict[Waiter, None] = {}
        self._lent: dict[Waiter, Callable[[], None]] = {}
        self._in_round: Sequence[Waiter] = ()  # leaves out those that arrive while Redis decides
        self.cold_start = cold_start
        self.cold_start_seconds = seconds
        self.decode_queues: list[HoldQueue] = []
        self.new_servers = NewServers(self.pool, watches)
        self.ledger = Ledger(self.pool)
        self.tally = Tally()
        self.terms = Terms(self.pool, self.tally, self.ledger)
        self.meter = TrafficMeter(self.pool, clock.monotonic())
        self.jobs = Jobs(self.pool, self.tally)
        self.counters = self.tally.counters
        self.is_backed_up = self.needs_another_round = False
        self.on_change: Callable[[bool], None] = lambda _: None

    def __len__(self) -> int:
        return len(self._awaiting_servers) + len(self._awaiting_permits) - len(self.jobs.waiting)

    @property
    def waiting_for_servers(self) -> int:
        """The requests above low priority that lack room on this service's servers, in whichever queue they wait."""
        own = self.tally.waiting_demand
        if self.pool.settings.prefill:
            own -= count_waiting_for_prefill(self.waiters)
        return own + sum(count_waiting_for_prefill(queue.waiters) for queue in self.decode_queues)

    @property
    def waiters(self) -> Collection[Waiter]:
        """The requests that wait for a permit."""
        return self._awaiting_permits.keys()

    @property
    def job_slots(self) -> int:
        """How many jobs this gateway should have open so that no server idles."""
        rules = self.terms.job_rules
        return self.jobs.slots(rules, self.terms.limit_under(rules)) * self.jobs.per_slot

    @property
    def waiters_per_slot(self) -> int:
        """The waiting requests that each of this gateway's slots would serve at least."""
        return len(self._awaiting_permits) // max(self.ledger.predictions, 1)

    @property
    def fair_call_members(self) -> int:
        """The most members of a combined call that leave as many for this gateway's other slots."""
        slots = max(self.ledger.predictions, 1)
        return ceil((slots + len(self._lent) + len(self._awaiting_permits)) / slots)

    def protects_requests(self, now: float) -> bool:
        """Return whether this gateway has recently had a request that is not of low priority."""
        return now - self._protected_at < MEMORY_SECONDS

    # A request's steps

    @contextmanager
    def expecting(self, upload_end: Promise[None]) -> Iterator[None]:
        """Wake the service and keep it awake for a request that is still being uploaded, and so is no demand yet."""
        if self.cold_start.is_active:
            self.cold_start.request(self._clock.monotonic())
        self._uploads[upload_end] = None
        self.meter.count_uploads(1)
        try:
            yield
        finally:
            del self._uploads[upload_end]
            self.meter.count_uploads(-1)

    def arrive(self, held: HeldRequest, request: Request) -> Waiter:
        """Register a new request. The caller must call `leave` when it ends."""
        has_rules = self.terms.rules_for(request) is not None
        classification = self.pool.routes.classify(request)
        runs_model = (has_rules or self.jobs.were_seen) and classification.is_inference
        is_counted = has_rules and runs_model
        now = self._clock.monotonic()
        traffic, priority = self.terms.rank(request, is_counted=is_counted)
        tenants = self._low_priority_tenants if traffic.yields else self._tenants
        tenant = tenants.find(request.tenant, now) if is_counted else Tenant("")
        tenant.open_requests += 1
        has_slo = self.terms.has_stated_slo and not traffic.yields
        waiter = Waiter(held, request, now, tenant, priority, is_counted, traffic, has_slo)
        waiter.is_prediction = is_counted and classification.is_prediction
        self.jobs.were_seen |= not traffic.has_caller
        if runs_model and not traffic.yields:
            self._protected_at = now
        if is_counted:
            self.tally.record_arrival(waiter)
        self.meter.record_arrival(waiter, request)
        return waiter

    def await_cold_start(self, waiter: Waiter) -> None:
        """Hold a request until the service has a server, and ask for one. Refuse it if the queue is full."""
        self.cold_start.request(self._clock.monotonic())
        is_full = len(self) >= self._max_requests and waiter.traffic.has_caller and not self.terms.is_exempt(waiter)
        if is_full or not self.cold_start_seconds:
            self.refuse(waiter, Refusal.COLD_START)
            return
        waiter.had_cold_start = True
        waiter.request.reasons.record_wait(WaitedFor.COLD_START, self._clock.monotonic())
        waiter.deadline = waiter.arrived_at + self.cold_start_seconds
        self._hold(waiter, self._awaiting_servers)

    def need_of(self, waiter: Waiter, *, sees_first_token: bool) -> Need:
        """Return what a request has to wait for, given whether the proxy will report its first token."""
        return (
            self.terms.need_of(waiter.request, sees_first_token=sees_first_token) if waiter.is_counted else Need.NOTHING
        )

    def is_at_limit(self, request: Request) -> bool:
        """Return whether a request that arrived now would have to wait for a slot of the concurrency limit."""
        limit = self.terms.limit
        if limit is None or self.terms.need_of(request, sees_first_token=True) not in (Need.SLOT, Need.ROOM_AND_SLOT):
            return False
        serving = self.pool.health.serving()
        in_flight = sum(server.stats.fleet_requests() for server in serving) - len(self.meter.downloads)
        return in_flight + len(self) >= limit or (self.is_backed_up and bool(self._awaiting_permits))

    def admit(self, waiter: Waiter, need: Need, prompt: Prompt | None) -> None:
        """Let a request go on once it has what it needs, or refuse it when it has waited too long."""
        rules = self.terms.rules_for(waiter.request)
        if rules is None or need is Need.NOTHING:
            self._release(waiter)
            return
        waiter.need = need
        if waiter.part is None and not (waiter.traffic.has_caller or waiter.request.failed_on):
            self.jobs.per_slot = 1
        waiter.bypasses_limit = need is Need.LEARNED_SLOT and self.terms.limit is not None
        waiter.prompt = prompt
        now = self._clock.monotonic()
        self._observe(now)
        home = None if need is Need.SLOT else self._scheduler.choose(waiter.request, prompt)
        if home is not None:
            self._dispatcher.update_work(waiter, home, rules, now)
        elif need is not Need.SLOT:
            self._release(waiter)  # to be answered like any request that has no server
            return
        self._tenants_of(waiter).record_demand(waiter.tenant, waiter.work, now)
        if home is not None:
            waiter.room = self._dispatcher.room_finder(rules, now).on_engine(waiter, home)
        elif waiter.is_prediction:
            waiter.room = Room(gate=Gate.BATCH_SLOTS)
        self.tally.record_yield(waiter)
        can_start = waiter.room.engines and need is Need.ROOM and not self._needs_load(waiter, home)
        if can_start and all(each.priority < waiter.priority for each in self.waiters):
            self._release(waiter, home)
            return
        self._plan_wait(waiter, home, rules, now)
        self._hold(waiter, self._awaiting_permits)
        self._shed_excess()

    def on_first_token(self, waiter: Waiter) -> None:
        """Note that a stream's prefill has ended, which may make room for another."""
        if waiter.is_stream:
            self.tally.record_response(waiter, self.terms.rules, self._clock.monotonic())
        if self._awaiting_permits:
            self._dispatcher.sweep.announce(waiter.engine)
            self.on_change(False)

    def leave(self, waiter: Waiter, *, succeeded: bool) -> None:
        """Remove a request whose response has ended or whose client has hung up, and free its slot."""
        now = self._clock.monotonic()
        self.tally.record_end(waiter)
        waiter.tenant.open_requests -= 1
        if self._awaiting_permits:
            self._dispatcher.sweep.announce(waiter.engine)
        if not waiter.is_decided:
            self._drop(waiter, Refusal.ABANDONED)
        self.meter.record_end(waiter, waiter.arrived_at, now)
        if self._lent and (on_left := self._lent.pop(waiter, None)):
            on_left()
        if waiter.permit is None:
            if self.jobs.waiting:  # they wait for every request on a server, even one that needed no permit
                self.on_change(False)
            return
        self._tenants_of(waiter).record_end(waiter.tenant, waiter.permit.work)
        if succeeded and waiter.traffic.has_caller and not waiter.is_stream:
            answered_at = min(waiter.request.answered_at, now)
            self._response_seconds.add(answered_at - waiter.permit.granted_at, 1.0, now)
            self.tally.record_response(waiter, self.terms.rules, answered_at)
        self._free_slot(waiter)

    def refuse(self, waiter: Waiter, reason: Refusal) -> None:
        """End a request's wait with an error and a time to retry, or by forwarding it if it may not be refused."""
        if waiter.is_decided:
            return
        if self.terms.must_forward(waiter, reason, self._clock.monotonic()):
            self._release(waiter)
            return
        self._drop(waiter, reason)
        waiter.held.on_refused(reason, self._retry_after(waiter, reason))

    def lend(self, members: Sequence[Waiter], on_left: Callable[[], None]) -> None:
        """Leave requests out of the rounds while they are in a combined call. Each needs `take_back`."""
        now = self._clock.monotonic()
        for waiter in members:
            del self._awaiting_permits[waiter]
            self._lent[waiter] = on_left
            self.tally.record_end_of_wait(waiter)
            waiter.request.reasons.record_wait(None, now)

    def take_back(self, waiter: Waiter, share: Share | None) -> None:
        """Let a lent request go on with its share, or wait for a slot of its own, with its old rank and deadline."""
        self._lent.pop(waiter, None)
        if waiter.is_decided:
            return
        if share is None:
            waiter.part = None
            self._hold(waiter, self._awaiting_permits)
            return
        sent_at = share.assignment.ticket.started
        waiter.is_decided = True
        waiter.permit = Permit(sent_at, waiter.work)
        self._tenants_of(waiter).record_admission(waiter.tenant, waiter.work, self._clock.monotonic())
        self.tally.record_admission(waiter, sent_at)
        waiter.held.on_admitted(share)

    def requeue(self, waiter: Waiter) -> Callable[[], None]:
        """Let an admitted request wait again, with its old rank and deadline. Return what frees its old slot."""
        admitted = copy(waiter)
        self.tally.record_end(waiter)
        if waiter.permit is not None:
            self._tenants_of(waiter).record_end(waiter.tenant, waiter.permit.work)
        waiter.is_decided = waiter.has_slot = False
        waiter.permit = waiter.engine = None
        waiter.endpoint = ""
        waiter.is_requeued = True
        self._hold(waiter, self._awaiting_permits)
        return partial(self._free_slot, admitted)

    def _free_slot(self, waiter: Waiter) -> None:
        self.ledger.free(waiter)
        self.on_change(waiter.has_slot)

    # Events

    def poll(self) -> None:
        """Continue the requests whose servers are usable, and refuse those whose cold start takes too long."""
        if self.new_servers.release_acknowledged() and self._awaiting_permits:
            self.on_change(False)
        if not (self._awaiting_servers or self.cold_start.is_active):
            return
        now = self._clock.monotonic()
        self.cold_start.advance(now, has_requests=bool(self._awaiting_servers or self._uploads))
        for waiter in list(self._awaiting_servers):
            if not self.cold_start.is_active:
                self._awaiting_servers.pop(waiter, None)
                self.tally.record_end_of_wait(waiter)
                waiter.request.reasons.record_wait(None, now)
                waiter.held.on_cold_start_over()
            elif now >= waiter.deadline:
                self.refuse(waiter, Refusal.COLD_START)

    def refuse_all(self) -> None:
        """Refuse every waiting request, so that its client retries at another gateway. Uploads go on if they can."""
        for upload_end in list(self._uploads):
            upload_end.set_result(None)
        for waiter in list(self._awaiting_servers):
            self.refuse(waiter, Refusal.COLD_START)
        for waiter in list(self._awaiting_permits):
            self.refuse(waiter, Refusal.TIMEOUT)

    def start_round(self) -> list[Waiter]:
        """Send the requests that have room and need nothing else. Return those that claim a slot, best first."""
        has_servers = self.pool.engines and not self.pool.health.are_all_servers_asleep
        if self.terms.rules is None or not has_servers:
            for waiter in [each for each in self.waiters if each.traffic.has_caller or not has_servers]:
                if self.terms.rules is None or not self.pool.members.draining_holders(waiter.request):
                    self._release(waiter)
        self.pool.has_waiting_submissions = any(
            holds_submission(self.pool, each.request) for each in islice(self.waiters, CLAIMS_PER_ROUND)
        )
        if not self._awaiting_permits:
            return []
        rules = self.terms.round_rules
        now = self._clock.monotonic()
        self.pool.upkeep.on_demand(now)
        self._observe(now)
        dispatcher = self._dispatcher
        dispatcher.sweep.start_round()
        for waiter, engine in dispatcher.match(self._waiting_for(Need.ROOM), rules, now):
            self._release(waiter, engine)
        if predictions := self._waiting_for(Need.ROOM, predictions=True):
            in_order = dispatcher.in_order(predictions, rules, now)
            for waiter, engine in dispatcher.match_predictions(in_order, rules, now):
                self._release(waiter, engine)
        with_room = dispatcher.update_room(self._waiting_for(Need.ROOM_AND_SLOT), rules, now)
        for waiter in with_room:
            waiter.room = waiter.room._replace(gate=None)
        unplaced = self._claim_servers(rules, now)
        self._in_round = [*self._awaiting_permits]
        claims = sorted([*with_room, *self._waiting_for(Need.SLOT), *self.ledger.claims], key=_BY_SLOT_RANK)
        # A prediction without a server gets no slot, but its claim keeps its place among the gateways.
        return [*claims, *unplaced][:CLAIMS_PER_ROUND]

    def grant_locally(self, claims: Sequence[Waiter]) -> list[bool]:
        """Decide on a round's claims without Redis. A request with a lease needs no slot of the limit."""
        granted = iter(self.ledger.grant_locally(len(claims), self.terms.limit, self.terms.round_rules.max_limit))
        return [not waiter.takes_limit or next(granted) for waiter in claims]

    def _waiting_for(self, need: Need, *, predictions: bool = False) -> list[Waiter]:
        """Return the predictions or the other requests that have a need."""
        return [each for each in self.waiters if each.need is need and each.is_prediction is predictions]

    def _claim_servers(self, rules: Admission, now: float) -> list[Waiter]:
        """Reserve a server for each prediction that needs a slot, and return those that find none."""
        waiters = sorted(self._waiting_for(Need.SLOT, predictions=True), key=_BY_SLOT_RANK)
        if not self.pool.may_swap_models:
            del waiters[CLAIMS_PER_ROUND + SEARCHES_PER_ROUND :]  # a round can neither place nor pass over more
        learned = self._waiting_for(Need.LEARNED_SLOT, predictions=True)
        if not (waiters or learned):
            return []
        in_order = [*self._dispatcher.in_order(learned, rules, now), *waiters] if learned else waiters
        finder = self._dispatcher.room_finder(rules, now)
        self.ledger.slots = self.pool.stated_slots(rules)
        for waiter, engine in islice(self._dispatcher.match_predictions(in_order, rules, now), CLAIMS_PER_ROUND):
            if engine is None:
                self._release(waiter)
            else:
                self.ledger.claim(waiter, engine, finder.prediction_limits(waiter))
        unplaced = (each for each in (*learned, *waiters) if not (each.is_decided or each in self.ledger.claims))
        last_rank = max(map(_BY_SLOT_RANK, self.ledger.claims), default=-inf)
        return [each for each in unplaced if not _has_declined_a_server(each, last_rank)]

    def settle(self, claims: Sequence[Waiter], granted: Sequence[bool], started_at: float) -> None:
        """Send the requests whose claims were granted, and refuse those that have waited too long.

        Args:
            started_at: when the claims were made. A request that was within its deadline then gets another round.
        """
        now = self._clock.monotonic()
        rules = self.terms.round_rules
        engines = self.ledger.end_round()
        granted_to = [each for each in compress(claims, granted) if each in engines or not each.is_prediction]
        winners = [waiter for waiter in granted_to if not waiter.is_decided]
        for waiter in winners:
            if waiter.need is not Need.ROOM_AND_SLOT:
                self._release(waiter, engines.get(waiter), has_slot=True)
        # No request keeps a slot while it waits for an engine, or a batch job could hold them all.
        for waiter, engine in self._dispatcher.match([each for each in winners if not each.is_decided], rules, now):
            self._release(waiter, engine, has_slot=True)
        used_slots = sum(waiter.has_slot for waiter in winners)
        if used_slots < len(granted_to):
            self.on_change(True)
        self.needs_another_round = used_slots == CLAIMS_PER_ROUND
        in_round, self._in_round = self._in_round, ()
        if self.needs_another_round:
            return
        if self._awaiting_permits:
            has_own_limit = bool(self.terms.limit) and not (rules.queue is None and rules.slots)
            record_causes(
                in_round,
                engines,
                now,
                slots=self.ledger.slots,
                has_own_limit=has_own_limit,
                has_foreground=self._dispatcher.has_foreground,
            )
        self._standing_queue.update(self.waiters, now)
        self.is_backed_up = any(not waiter.traffic.yields for waiter in self.waiters)
        for waiter in [each for each in self.waiters if each.deadline <= started_at]:
            has_slots = bool(self.pool.settings.slots)
            if reason := self._standing_queue.refusal_of(waiter, rules, started_at, has_slots=has_slots):
                self.refuse(waiter, reason)
        for waiter in (*self.jobs.find_surplus(rules, self.terms.limit, now), *self.jobs.find_stranded(now)):
            self.refuse(waiter, Refusal.YIELDED)
        self._shed_excess()

    # Helpers

    def _observe(self, now: float) -> None:
        """Bring what the limits depend on up to date."""
        has_foreground = self.protects_requests(now) or self.ledger.protects_elsewhere
        self._dispatcher.has_foreground = self.jobs.has_foreground = has_foreground
        if not self._awaiting_permits:
            self._standing_queue.update((), now)

    def _needs_load(self, waiter: Waiter, home: Engine | None) -> bool:
        """Return whether a request's engine may have to load its model, so that only a round can place it."""
        if home is None or not self.pool.swaps_models or not (model := self.pool.model_of(waiter.request)):
            return False
        is_loaded = home.has_loaded(model) and not home.server.model_cache.would_evict_in_use(model)
        return not is_loaded or shares_models(self.pool)

    def _tenants_of(self, waiter: Waiter) -> Tenants:
        """Return the tenants with which a request competes. Batch jobs share what the others leave."""
        return self._low_priority_tenants if waiter.traffic.yields else self._tenants

    def _plan_wait(self, waiter: Waiter, home: Engine | None, rules: Admission, now: float) -> None:
        """Set a request's deadline, and its rank among the claims for slots."""
        mean_seconds = self._response_seconds.value
        server_seconds = expected_server_seconds(waiter, home, self.pool, rules, mean_seconds=mean_seconds, now=now)
        is_flooding = self._tenants_of(waiter).demand_factor(waiter.tenant, now) > FLOOD_FACTOR
        plan_wait(waiter, rules, server_seconds, self.cold_start_seconds, is_flooding=is_flooding)

    def _hold(self, waiter: Waiter, stage: dict[Waiter, None]) -> None:
        """Put a request into one of the two stages of the queue."""
        stage[waiter] = None
        self.tally.record_hold(waiter)
        self._notify(waiter)

    def _shed_excess(self) -> None:
        """End the wait of the lowest-ranked requests while the queue is over its capacity."""
        # Every claim passes through the queue, so until one has been denied, a round's worth does not count.
        capacity = self._max_requests if self.is_backed_up else self._max_requests + CLAIMS_PER_ROUND
        while len(self) > capacity and (requests := [each for each in self.waiters if each.traffic.has_caller]):
            last = max(reversed(requests), key=_BY_SLOT_RANK)
            is_forwarded = self.terms.must_forward(last, Refusal.QUEUE_FULL, self._clock.monotonic())
            # Forwarding the newest request would let it overtake the whole queue.
            self.refuse(requests[0] if is_forwarded else last, Refusal.QUEUE_FULL)

    def _release(self, waiter: Waiter, engine: Engine | None = None, *, has_slot: bool = False) -> None:
        """Take a request out of the queue, and have it sent to this engine, or to any."""
        if waiter.is_decided:
            return
        now = self._clock.monotonic()
        was_waiting = waiter in self._awaiting_permits
        self._awaiting_permits.pop(waiter, None)
        waiter.is_decided = True
        if waiter.request.reasons.waiting_for is not None:
            waiter.request.reasons.record_wait(None, now)
        waiter.has_slot = has_slot
        waiter.engine = engine
        if engine is not None:
            self._dispatcher.record_admission(waiter, engine, now)
        if not waiter.traffic.may_queue:
            self.jobs.are_predictions = waiter.is_prediction
            self.jobs.are_tasks = is_task_job(self.pool, waiter.request)
        if waiter.need is not Need.NOTHING:
            slot_engine = engine if has_slot and waiter.is_prediction else None
            waiter.permit = Permit(now, waiter.work, slot_engine)
            self.ledger.take(waiter)
            waiter.request.awaits_first_token = waiter.is_stream
            self._tenants_of(waiter).record_admission(waiter.tenant, waiter.work, now)
        self.tally.record_admission(waiter, now)
        if not was_waiting:  # otherwise a round is under way
            self._notify(waiter)
        waiter.held.on_admitted("" if engine is None else engine.name)
        if engine is not None:
            self._dispatcher.share_prefix(waiter, engine, self.waiters)

    def _drop(self, waiter: Waiter, reason: Refusal) -> None:
        """Take a request out of the queue for good, and count why."""
        was_waiting = waiter in self._awaiting_servers or waiter in self._awaiting_permits
        self._awaiting_servers.pop(waiter, None)
        self._awaiting_permits.pop(waiter, None)
        waiter.is_decided = True
        waiter.request.reasons.record_wait(None, self._clock.monotonic())
        self.tally.record_refusal(waiter, reason, was_waiting=was_waiting)
        if was_waiting or reason is not Refusal.ABANDONED:
            self.meter.record_refusal(waiter)
        self._notify(waiter)

    def _notify(self, waiter: Waiter) -> None:
        """Report a change, unless the request is not subject to admission control."""
        if waiter.is_counted:
            self.on_change(False)

    def _retry_after(self, waiter: Waiter, reason: Refusal) -> int:
        """Return the seconds after which a refused request has a better chance."""
        rules = self.terms.rules
        if reason is Refusal.COLD_START or rules is None:
            return self.cold_start.retry_after(self._clock.monotonic())
        if reason is Refusal.CACHE_FULL:
            return as_retry_after(self._dispatcher.working_set.window_seconds() / 2)  # a session has to end first
        return as_retry_after(longest_wait_seconds(waiter, rules))  # by then, all that wait now are gone


def _has_declined_a_server(waiter: Waiter, last_placed_rank: float) -> bool:
    """Return whether a request has passed over a free server, or was overtaken by a later request.

    It must not keep that server from the other gateways, or two of them could wait for each other.
    """
    has_passed_over_a_server = bool(waiter.room.engines) or waiter.gate is Gate.LOADED_MODEL
    was_overtaken = waiter.slot_rank < last_placed_rank
    return has_passed_over_a_server or was_overtaken
