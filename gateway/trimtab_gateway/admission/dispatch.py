"""Matches waiting generation requests with engines that have room. This module does no I/O."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Collection, Iterator, Sequence

from trimtab.balancer.prompt import BLOCK_ENDS
from trimtab.contract import Admission
from trimtab_gateway.admission import room
from trimtab_gateway.admission.order import in_fair_order
from trimtab_gateway.admission.refusal import StandingQueue, first_token_slo_seconds
from trimtab_gateway.admission.tenants import Tenant, Tenants
from trimtab_gateway.admission.waiter import Gate, Limits, Need, Waiter, YieldReason
from trimtab_gateway.admission.working_set import WorkingSet
from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import NEGLIGIBLE_BYTES, detour_limit
from trimtab_gateway.scheduling.filters.kv_cache import FULL_USAGE
from trimtab_gateway.scheduling.scheduler import Scheduler

SEARCHES_PER_ROUND = 32
"""Bounds a round's CPU time: the requests that may look at the engines with room and take none."""
SEARCH_SECONDS = 0.04
"""How long such a request then leaves the search to the others, for each round's worth of its tenant's requests."""
SESSION_SEARCH_SECONDS = 0.25
"""The further pause of a session that fits into no cache, because working sets change slowly."""
LONG_PREFILL_SHARE = 0.7
"""A prefill cannot be interrupted. One engine gets no background prompt that takes this part of the TTFT target."""
SPARE_LOAD = 0.5
"""A cache of unknown usage has room for a copy of a prefix if its engine has this part of the other's requests."""
DETOUR_WEIGHT = 4.0
"""How many times its extra prefill a request waits before it leaves its prefix for an equally busy engine."""
LIGHT_TENANT_FACTOR = 0.5
"""A tenant with less than this part of an even share of the demand has not caused an overload."""


class Dispatcher:
    """Applies `order` and `room` to one service's waiting requests. Times are monotonic.

    Attributes:
        has_foreground: whether any gateway has recently had a request that is not of low priority.
    """

    def __init__(self, scheduler: Scheduler, tenants: Tenants, standing_queue: StandingQueue) -> None:
        self._scheduler = scheduler
        self._pool = scheduler.pool
        self._tenants = tenants
        self._standing_queue = standing_queue
        self.working_set = WorkingSet(self._pool)
        self._limits_by_tenant: dict[Tenant, Limits] = {}  # valid until the next arrival, admission or round
        self.has_foreground = False

    def choose_home(self, waiter: Waiter, rules: Admission, now: float) -> Engine | None:
        """Return the engine that routing prefers for a request, if any can answer, and estimate its work there."""
        home = self._scheduler.choose(waiter.request, waiter.prompt)
        if home is not None:
            waiter.uncached_bytes = waiter.uncached_bytes_on(home)
            if waiter.has_slo or waiter.is_low_priority:
                self.working_set.classify(waiter, home, first_token_slo_seconds(rules), now)
        return home

    def fits(self, waiter: Waiter, engine: Engine, rules: Admission, now: float) -> bool:
        """Return whether a request may go to an engine now."""
        self._limits_by_tenant.clear()
        waiter.gate = room.find_shortage(engine.state, self._limits_for(waiter, now), rules, now)
        return bool(self._guard(waiter, [engine], rules, now)) and waiter.gate is None

    def may_fit(self, waiters: Collection[Waiter], rules: Admission, now: float) -> list[Waiter]:
        """Return the requests for whose class some engine has room. This is cheap, because it routes none of them."""
        vacancies = room.Vacancies(self._pool.serving_engines(), rules, now)
        self._limits_by_tenant.clear()
        return [each for each in waiters if now >= each.searches_at and self._free_engines(each, vacancies, now)]

    def match(
        self, waiters: Collection[Waiter], rules: Admission, now: float
    ) -> Iterator[tuple[Waiter, Engine | None]]:
        """Yield each request that can go now with its engine, or with None if none can answer it.

        The caller sends a request before it asks for the next one.
        """
        vacancies = room.Vacancies(self._pool.serving_engines(), rules, now)
        is_shedding = self._standing_queue.is_overloaded and rules.max_wait_seconds is None
        searches = 0
        detours = []
        for waiter in in_fair_order(self.may_fit(waiters, rules, now), now, is_shedding=is_shedding):
            if searches >= SEARCHES_PER_ROUND:
                break
            if not (free := self._free_engines(waiter, vacancies, now)):
                continue
            home = self.choose_home(waiter, rules, now)
            free = self._guard(waiter, free, rules, now)
            engine = home if home in free else self._choose_among(waiter, free)
            if home is None or (engine and waiter.uncached_bytes_on(engine) <= detour_limit(waiter.uncached_bytes)):
                yield waiter, engine
                vacancies.update(engine)
                continue
            searches += 1
            waiter.searches_at = now + _pause_seconds(waiter, len(waiters))
            if engine and _is_worth_detour(waiter, engine, home, now):
                detours.append((waiter, engine))
        # A prefix is computed again only on an engine that no other request can use.
        for waiter, engine in detours:
            if self.fits(waiter, engine, rules, now):
                yield waiter, engine

    def record_admission(self, waiter: Waiter, engine: Engine, now: float) -> None:
        """Note a request that is about to be sent."""
        self._limits_by_tenant.clear()
        waiter.uncached_bytes = waiter.uncached_bytes_on(engine)
        if waiter.prompt is not None and not waiter.is_low_priority:
            self.working_set.record(engine, waiter.prompt, now, is_later_turn=waiter.request.is_later_turn)

    def share_prefix(self, sent: Waiter, engine: Engine, waiters: Collection[Waiter]) -> None:
        """Move up the waiting requests whose prefix a request has just brought to an engine."""
        if sent.prompt is None or sent.uncached_bytes < NEGLIGIBLE_BYTES:
            return
        start = bisect(BLOCK_ENDS, sent.prompt.size_bytes - sent.uncached_bytes)
        new_block = sent.prompt.hashes[start : start + 1]
        for waiter in waiters:
            if waiter.prompt is not None and waiter.prompt.hashes[start : start + 1] == new_block:
                waiter.uncached_bytes = min(waiter.uncached_bytes, waiter.uncached_bytes_on(engine))

    def _free_engines(self, waiter: Waiter, vacancies: room.Vacancies, now: float) -> Sequence[Engine]:
        """Return the engines that have room for a request's class, and note what the others lack."""
        limits = self._limits_for(waiter, now)
        engines, waiter.gate = vacancies.under(limits)
        if waiter.remote_prefill is not None:
            return waiter.remote_prefill.keep(engines, waiter, limits, vacancies.rules, now)
        return engines

    def _limits_for(self, waiter: Waiter, now: float) -> Limits:
        """Return how far a request may fill an engine, and note whether its tenant yields."""
        if not waiter.has_slo:
            return room.BACKGROUND if waiter.is_low_priority and self.has_foreground else room.THROUGHPUT
        limits = room.NORMAL
        if self._standing_queue.is_overloaded and not waiter.is_running_session:
            limits = self._limits_by_tenant.get(waiter.tenant) or self._limits_in_overload(waiter.tenant, now)
            self._limits_by_tenant[waiter.tenant] = limits
        waiter.yield_reason = YieldReason.FLOOD if limits is room.FLOOD else None
        return limits

    def _limits_in_overload(self, tenant: Tenant, now: float) -> Limits:
        """Return a tenant's limits, which are stricter the more it contributes to the overload."""
        if self._tenants.is_flooding(tenant, now):
            return room.FLOOD
        return room.NORMAL if self._tenants.demand_factor(tenant, now) < LIGHT_TENANT_FACTOR else room.OVERLOAD

    def _guard(self, waiter: Waiter, engines: Sequence[Engine], rules: Admission, now: float) -> Sequence[Engine]:
        """Drop the engines where a prompt would evict sessions, block the last free prefill, or lack a remote one."""
        is_background = waiter.yield_reason is not None and self.has_foreground
        if is_background and waiter.remote_prefill is None and len(self._pool.serving_engines()) > 1:
            reserve = max(self._pool.serving_engines(), key=lambda each: each.name)  # the same at all gateways
            seconds = reserve.prefill_seconds(waiter.uncached_bytes_on(reserve), now)
            if seconds > LONG_PREFILL_SHARE * first_token_slo_seconds(rules):
                engines = [engine for engine in engines if engine is not reserve]
                waiter.gate = waiter.gate if engines else Gate.PREFILL_TIME
        with_room = self.working_set.keep(engines, waiter, now)
        if engines and not with_room:
            waiter.gate = Gate.WORKING_SET
        if with_room and (remote := waiter.remote_prefill) is not None:
            limits = self._limits_for(waiter, now)
            with_room = remote.keep(with_room, waiter, limits, rules, now)
            if not (with_room and remote.choose_source(waiter, limits, rules, now)):
                waiter.gate = Gate.PREFILL_TIME
                return ()
        return with_room

    def _choose_among(self, waiter: Waiter, free: Sequence[Engine]) -> Engine | None:
        """Return the best of the free engines that can answer a request, if there is one."""
        if not free:
            return None
        full = {engine.name for engine in self._pool.engines}.difference(engine.name for engine in free)
        engine = self._scheduler.choose(waiter.request, waiter.prompt, full=full)
        return engine if engine in free else None


def _pause_seconds(waiter: Waiter, waiting: int) -> float:
    """Return how long a request that has found no engine pauses. One that claims a slot must let others have it."""
    turns = min(waiting, waiter.tenant.open_requests) // SEARCHES_PER_ROUND + (waiter.need is Need.ROOM_AND_SLOT)
    return SEARCH_SECONDS * turns + SESSION_SEARCH_SECONDS * (waiter.gate is Gate.WORKING_SET)


def _is_worth_detour(waiter: Waiter, engine: Engine, home: Engine, now: float) -> bool:
    """Return whether the wait for a request's prefix costs more than computing it on another engine."""
    usage = engine.state.kv_usage()
    relative_load = engine.state.requests / (home.state.requests + 1.0)
    has_room = relative_load <= SPARE_LOAD if usage is None else usage <= FULL_USAGE
    if not has_room:
        return False
    extra_seconds = engine.prefill_seconds(waiter.uncached_bytes_on(engine) - waiter.uncached_bytes, now)
    wait_seconds = now - waiter.arrived_at + home.state.backlog.seconds(now)
    return wait_seconds >= extra_seconds * (1.0 + DETOUR_WEIGHT * relative_load)
