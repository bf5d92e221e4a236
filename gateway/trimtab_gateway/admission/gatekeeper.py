"""Decides which LLM requests may use only spare capacity, and finds engines that have some. This module does no I/O.

A request *yields* if its priority is negative, or if its tenant floods the service. It must pass all filters in
`gates/`. A new session, or one whose history was evicted, must pass only `working_set`. A tenant's *burst* may be
load that the servers can take, so it must pass only `decode_capacity`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from math import inf

from trimtab.balancer.prompt import least_uncached_bytes
from trimtab.contract import Admission
from trimtab_gateway.admission.floods import FloodDetector
from trimtab_gateway.admission.gates import long_prefill, prefill_time, working_set
from trimtab_gateway.admission.gates.batch_slots import INITIAL_REQUESTS, BatchSlots
from trimtab_gateway.admission.gates.decode_capacity import DecodeCapacity
from trimtab_gateway.admission.interference import Interference
from trimtab_gateway.admission.permits import HIDDEN_SUFFIX, Permit, PermitLedger
from trimtab_gateway.admission.server_queues import CLAIMS_PER_ROUND, ServerQueues
from trimtab_gateway.admission.server_windows import PATIENCE_SHARE
from trimtab_gateway.admission.tenants import ACTIVE_SECONDS, Tenant, Tenants
from trimtab_gateway.admission.timing import first_token_slo_seconds
from trimtab_gateway.admission.waiter import Gate, Waiter, YieldReason
from trimtab_gateway.pool.pool import Engine, Pool, Tier

EXPENSIVE_MISS_SHARE = 1 / 3
"""The caches are guarded only against misses that take this part of the SLO. Shorter ones cost less than the wait."""
RETRY_SECONDS = 0.25
"""How long a request that has found no room in a cache waits before it looks again. Less costs CPU time."""


class Gatekeeper:
    """The gates of one service. Times are monotonic."""

    def __init__(self, pool: Pool, ledger: PermitLedger, server_queues: ServerQueues) -> None:
        self._pool = pool
        self._ledger = ledger
        self._server_queues = server_queues
        self._prefill_time = prefill_time.PrefillTime()
        self._batch_slots = BatchSlots()
        self._decode_capacity = DecodeCapacity()
        self.interference = Interference(pool)
        self._working_set = working_set.WorkingSet(pool)
        self._protected_at = self._yielded_at = -inf
        self._stalled: set[Engine] = set()
        self.tenants = Tenants()
        self._floods = FloodDetector(pool, ledger, self._batch_slots, self.interference, self.tenants)

    def protects_requests(self, now: float) -> bool:
        """Return whether this gateway has recently had a request that does not yield."""
        return now - self._protected_at < ACTIVE_SECONDS

    def protect(self, now: float) -> None:
        """Note a request that does not yield."""
        self._protected_at = now

    def _is_shared(self, now: float) -> bool:
        """Return whether any gateway has recently had a request that does not yield."""
        return self.protects_requests(now) or self._ledger.protects_elsewhere

    def exceeds_share(self, waiter: Waiter, now: float) -> bool:
        """Return whether a request's tenant has more than its share."""
        if waiter.tenant is None:
            return False
        gateways = self._pool.state.client_count
        return self.tenants.exceeds_share(waiter.tenant, self._floods.min_requests, now, gateways=gateways)

    def classify(self, waiter: Waiter, rules: Admission, now: float) -> None:
        """Set why a request that has just chosen its engine yields, and which part of a cache it may use."""
        slo_seconds = first_token_slo_seconds(rules)
        if waiter.tenant is not None:
            self.tenants.add_prompt(waiter.tenant, waiter.uncached_bytes - waiter.tenant_bytes, now)
            waiter.tenant_bytes = waiter.uncached_bytes
            self._floods.record_arrival(waiter.uncached_bytes, waiter.request.retry_count)
            may_flood = self._pool.has_stated_slo and self.exceeds_share(waiter, now)
            if may_flood and self._floods.must_yield(waiter.tenant, rules, now, is_retry=waiter.request.is_retry):
                waiter.yield_reason = YieldReason.FLOOD
            elif may_flood:
                open_requests = self._pool.state.client_count * waiter.tenant.open_requests
                waiter.is_burst = self._decode_capacity.is_burst(self._pool.engines, open_requests, now)
        if waiter.is_low_priority:
            waiter.yield_reason = YieldReason.LOW_PRIORITY
        if waiter.yield_reason is not None:
            self._yielded_at = now
        else:
            self.protect(now)
            if now - self._yielded_at < ACTIVE_SECONDS:
                self._avoid_long_prefills(waiter, slo_seconds, now)
        self._set_cache_share(waiter, slo_seconds)

    def _set_cache_share(self, waiter: Waiter, slo_seconds: float) -> None:
        """Limit a new or evicted session to a part of a cache, while sessions are long and a miss is expensive."""
        engine = waiter.server
        assert engine is not None  # noqa: S101 - narrows the type; `enqueue` sets it before `classify`
        cheap_seconds = EXPENSIVE_MISS_SHARE * slo_seconds
        session_bytes = self._working_set.session_bytes
        if waiter.prompt is None or self._prefill_time.seconds_for(engine, session_bytes) <= cheap_seconds:
            return
        if not waiter.request.is_later_turn:
            waiter.cache_share = working_set.YIELDING_SHARE if waiter.yield_reason else working_set.NEW_SESSION_SHARE
            return
        waiter.is_running_session = True
        is_expensive = self._prefill_time.seconds_for(engine, waiter.uncached_bytes) > cheap_seconds
        if is_expensive and self._working_set.is_evicted(self._pool.engines, waiter.prompt):
            waiter.cache_share = (
                working_set.YIELDING_SHARE if waiter.yield_reason else working_set.EVICTED_SESSION_SHARE
            )

    def let_pass(
        self, waiters: Sequence[Waiter], taken: Mapping[str, float], rules: Admission, now: float
    ) -> set[Waiter]:
        """Move the gated requests, given in the order of their rank, to engines with room. Return those that fit."""
        booked_until = dict(self._ledger.booked_until)
        claimed: Counter[str] = Counter()
        engines = [engine for engine in self._pool.serving_engines() if engine.tier is not Tier.STALLED]
        slo_seconds = first_token_slo_seconds(rules)
        passed = set()
        searches = 0
        spare: tuple[Sequence[Engine], Gate] | None = None
        with_capacity: Sequence[Engine] | None = None
        for waiter in waiters:
            if now < waiter.gated_until or searches >= CLAIMS_PER_ROUND:
                continue
            candidates: Sequence[Engine] = engines
            if waiter.yield_reason is not None:
                spare = spare or self._with_spare_capacity(engines, booked_until, claimed, now)
                candidates, waiter.gate = spare
                if not candidates:
                    continue
                candidates = [engine for engine in candidates if taken.get(waiter.resource_at(engine), 0.0) < 1.0]
                if self._is_shared(now):
                    cost_on = partial(self._cost_seconds, waiter, now)
                    candidates = long_prefill.keep(
                        candidates, engines, cost_on, booked_until, now, slo_seconds=slo_seconds
                    )
            elif waiter.is_burst:
                if with_capacity is None:
                    with_capacity = self._decode_capacity.keep(engines, claimed, now)
                candidates = with_capacity
                waiter.gate = Gate.BATCH_SLOTS
                if not candidates:
                    continue
            searches += 1
            if engine := self._choose_engine(waiter, candidates, claimed, now):
                passed.add(waiter)
                claimed[engine.name] += 1
                booked_from = max(booked_until.get(engine.name, now), now)
                booked_until[engine.name] = booked_from + self.booking_seconds(waiter, now)
                spare = with_capacity = None
        self._extend_floods((waiter for waiter in waiters if waiter not in passed), now)
        return passed

    def _extend_floods(self, held: Iterable[Waiter], now: float) -> None:
        """Keep the tenants of these requests yielding, if they do, because the servers have no room for them."""
        for waiter in held:
            tenant = waiter.tenant
            if waiter.yield_reason is YieldReason.FLOOD and tenant is not None and now < tenant.floods_until:
                self._floods.record_wait(tenant, now)

    def booking_seconds(self, waiter: Waiter, now: float) -> float:
        """Return for how long a request books its engine. While all requests yield, none needs a gap."""
        assert waiter.server is not None  # noqa: S101 - it is set before any claim
        if self._is_shared(now):
            return self._cost_seconds(waiter, now, waiter.server) / prefill_time.MAX_PREFILL_SHARE
        seconds = self._prefill_time.seconds_for(waiter.server, waiter.uncached_bytes)
        return seconds if self._prefill_time.is_known else 0.0

    def _cost_seconds(self, waiter: Waiter, now: float, engine: Engine) -> float:
        """Return for how long a request's prompt would delay the responses on an engine."""
        return self._prefill_time.cost_seconds(engine, waiter.uncached_bytes, self.interference, now)

    def record_admission(self, waiter: Waiter, permit: Permit, taken: Mapping[str, float], now: float) -> None:
        """Note what a request meets on its engine, given the shares of the windows that were `taken` before it."""
        engine = waiter.server
        assert engine is not None  # noqa: S101 - it is set before any claim
        prompt_bytes = waiter.uncached_bytes if waiter.prompt is None else waiter.prompt.size_bytes
        permit.uncached_bytes = least_uncached_bytes(prompt_bytes, prompt_bytes - waiter.uncached_bytes)
        permit.tenant = None if waiter.tenant is None else waiter.tenant.name
        permit.met_requests = engine.stats.fleet_requests()
        queued = self._ledger.permits_at(engine.name)[1:]
        permit.queued_bytes = sum(each.uncached_bytes for each in queued if not each.is_hidden)
        permit.prefill_seconds = self._prefill_time.seconds_for(engine, waiter.uncached_bytes)
        permit.backlog_seconds = max(self._backlog_seconds(engine, taken), self._booked_seconds(engine, now))
        if waiter.is_low_priority:
            self.tenants.add_low_priority_prompt(waiter.uncached_bytes, now)
        is_bulk = waiter.tenant is None or self.tenants.sends_most_text(waiter.tenant, now)
        waiter.batch_size = permit.met_requests + 1
        waiter.progress = self.interference.record_admission(
            waiter.uncached_bytes, now, is_streaming=waiter.request.is_streaming, is_bulk=is_bulk
        )
        if waiter.prompt is not None and not waiter.is_low_priority:
            self._working_set.record(engine, waiter.prompt, now, is_later_turn=waiter.request.is_later_turn)

    def record_first_token(
        self, engine: Engine, permit: Permit, freed_permits: Iterable[Permit], rules: Admission, now: float
    ) -> None:
        """Learn an engine's prefill time and batch size from a first token that cannot have been withheld.

        Args:
            freed_permits: the hidden permits whose prefills this token has shown to be over.
        """
        seconds = now - permit.granted_at
        margin_seconds = PATIENCE_SHARE * first_token_slo_seconds(rules)
        is_late = seconds > permit.backlog_seconds + 2 * permit.prefill_seconds + margin_seconds
        if self._prefill_time.is_known and (is_late or self._may_grow_batches(now)):
            self._batch_slots.record_first_token(engine, permit.met_requests, now, is_late=is_late)
        sample = prefill_time.measure(permit, freed_permits, now)
        self._prefill_time.record_first_token(engine, sample, was_alone=permit.was_alone)
        self._floods.record_first_token(permit, sample)

    def record_tokens(self, waiter: Waiter, tokens: int, rules: Admission, now: float) -> None:
        """Learn from the number of output tokens that a timed response has reached."""
        engine = waiter.server
        last = waiter.progress
        if engine is None or last is None or tokens <= last.tokens:
            return
        if waiter.request.is_streaming:
            waiter.progress = self.interference.record_stream(engine, last, tokens, rules, now)
        elif waiter.permit is not None:
            waiter.progress = None
            self.interference.record_response(engine, last, tokens, rules, now, permit=waiter.permit)
            met_requests = waiter.permit.met_requests
            if met_requests > INITIAL_REQUESTS and self.interference.has_waited_for_slot(last, tokens, rules, now):
                self._batch_slots.record_first_token(engine, met_requests, now, is_late=True)
                self._floods.record_delay(now)
        if last.tokens or not waiter.request.is_streaming:
            batch_size = min(waiter.batch_size, engine.stats.fleet_requests())
            target_seconds = (tokens - last.tokens) * self.interference.target_token_seconds(rules)
            self._decode_capacity.record(engine, batch_size, now - last.at, target_seconds, now)

    def record_timeout(self, tenant: Tenant, now: float) -> None:
        """Note that a request could not start in time. If a flood has filled the engines, nothing else may show it."""
        if not self.tenants.has_most_work(tenant):
            self._floods.record_delay(now)

    def record_response(self, engine: Engine, now: float) -> None:
        """Note that a request that was not streamed has succeeded."""
        if self._may_grow_batches(now):
            self._batch_slots.record_response(engine, now)

    def _may_grow_batches(self, now: float) -> bool:
        """Return whether the responses leave room for larger batches, which lengthen every engine step."""
        is_contended = self._is_shared(now) and now - self._yielded_at < ACTIVE_SECONDS
        return not is_contended or self.interference.delay_share(now) < prefill_time.MAX_PREFILL_SHARE

    def record_stalls(self, names: Iterable[str], now: float) -> None:
        """Learn that an engine's batch is full from a first token that is overdue at any gateway without a prefill."""
        engines = filter(None, map(self._pool.engine, names))
        stalled = {
            engine for engine in engines if self._prefill_time.is_known and not self._booked_seconds(engine, now)
        }
        for engine in stalled - self._stalled:  # only once, or the limit would follow a draining engine down
            self._batch_slots.record_first_token(engine, engine.stats.fleet_requests(), now, is_late=True)
        self._stalled = stalled

    def _avoid_long_prefills(self, waiter: Waiter, slo_seconds: float, now: float) -> None:
        """Move a request that would miss the SLO behind a long prompt, even if it loses its cached prefix."""

        def is_in_time(engine: Engine) -> bool:
            own_seconds = self._prefill_time.seconds_for(engine, self._server_queues.uncached_bytes(waiter, engine))
            return self._booked_seconds(engine, now) + own_seconds < (1.0 - PATIENCE_SHARE) * slo_seconds

        if waiter.server is not None and not is_in_time(waiter.server):
            engines = list(filter(is_in_time, self._pool.serving_engines()))
            self._server_queues.move_within(waiter, engines, max_detour_factor=inf)

    def _booked_seconds(self, engine: Engine, now: float) -> float:
        """Return the prefill time that was booked on an engine as of the last round."""
        return prefill_time.booked_seconds(engine, self._ledger.booked_until, now)

    def _with_spare_capacity(
        self, engines: Sequence[Engine], booked_until: Mapping[str, float], claimed: Mapping[str, int], now: float
    ) -> tuple[Sequence[Engine], Gate]:
        """Return the engines that may get a yielding request, and the gate that keeps it from the others."""
        with_slots = self._batch_slots.keep(engines, claimed, now, is_shared=self._is_shared(now))
        if self._is_shared(now):
            with_slots = self._decode_capacity.keep(with_slots, claimed, now)
        return prefill_time.keep(with_slots, booked_until, now), Gate.PREFILL_TIME if with_slots else Gate.BATCH_SLOTS

    def _choose_engine(
        self, waiter: Waiter, candidates: Sequence[Engine], claimed: Mapping[str, int], now: float
    ) -> Engine | None:
        """Move a request to the best of these engines that has room in its cache, if that loses few cache hits."""
        if waiter.prompt is None or waiter.cache_share is None or now >= waiter.cache_wait_ends_at:
            return self._server_queues.move_within(waiter, candidates)
        with_room = self._working_set.keep(candidates, waiter.prompt, waiter.cache_share, now)
        # A prompt enters the working set only when it is sent.
        unclaimed = [engine for engine in with_room if engine.name not in claimed]
        engine = self._server_queues.move_within(waiter, unclaimed)
        if engine is None and candidates and len(unclaimed) == len(with_room) < len(candidates):
            waiter.gate = Gate.WORKING_SET
            waiter.gated_until = now + RETRY_SECONDS
        return engine

    def _backlog_seconds(self, engine: Engine, taken: Mapping[str, float]) -> float:
        """Estimate the prefill time of all gateways' prompts on an engine that have no first token yet."""
        permits = self._ledger.permits_at(engine.name)
        own_share = sum(permit.weight for permit in permits)
        if not own_share:
            return 0.0
        all_shares = taken.get(engine.name, 0.0) + taken.get(engine.name + HIDDEN_SUFFIX, 0.0)
        return sum(permit.prefill_seconds for permit in permits) * max(all_shares / own_share, 1.0)
