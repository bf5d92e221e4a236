"""Matches waiting generation requests with engines that have room. This module does no I/O."""

from bisect import bisect
from collections.abc import Collection, Iterable, Iterator, Sequence

from trimtab.balancer.prompt import BLOCK_ENDS
from trimtab.contract import Admission
from trimtab_gateway.admission.model_order import ModelOrder
from trimtab_gateway.admission.order import in_fair_order
from trimtab_gateway.admission.refusal import StandingQueue, first_token_slo_seconds
from trimtab_gateway.admission.room_finder import RoomFinder
from trimtab_gateway.admission.sweep import Sweep
from trimtab_gateway.admission.tenants import Tenants
from trimtab_gateway.admission.waiter import Gate, Need, Waiter
from trimtab_gateway.admission.working_set import WorkingSet
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.request.reasons import ChosenBy
from trimtab_gateway.scheduling.context import NEGLIGIBLE_BYTES, detour_limit
from trimtab_gateway.scheduling.filters.kv_cache import FULL_USAGE
from trimtab_gateway.scheduling.scheduler import Scheduler

SEARCHES_PER_ROUND = 32
"""Bounds a round's CPU time: the requests that may look at the engines with room and take none."""
SEARCH_SECONDS = 0.04
"""How long such a request then leaves the search to the others, for each round's worth of its tenant's requests."""
SESSION_SEARCH_SECONDS = 0.25
"""The further pause of a session that fits into no cache, because working sets change slowly."""
SPARE_LOAD = 0.5
"""A cache of unknown usage has room for a copy of a prefix if its engine has this part of the other's requests."""
DETOUR_WEIGHT = 4.0
"""How many times its extra prefill a request waits before it leaves its prefix for an equally busy engine."""


class Dispatcher:
    """Applies `order` and `room_finder` to one service's requests, and records the answers. Times are monotonic.

    Attributes:
        has_foreground: whether any gateway has recently had a request that is not of low priority.
    """

    def __init__(self, scheduler: Scheduler, tenants: Tenants, standing_queue: StandingQueue) -> None:
        self._scheduler = scheduler
        self._pool = scheduler.pool
        self._tenants = tenants
        self._standing_queue = standing_queue
        self.working_set = WorkingSet(self._pool)
        self.sweep = Sweep(self._pool)
        self.has_foreground = False

    def room_finder(self, rules: Admission, now: float) -> RoomFinder:
        """Return a view of the room that the engines have now."""
        return RoomFinder(
            self._pool,
            self._tenants,
            self.working_set,
            rules,
            now,
            sweep=self.sweep,
            is_overloaded=self._standing_queue.is_overloaded,
            has_foreground=self.has_foreground,
        )

    def update_work(self, waiter: Waiter, home: Engine, rules: Admission, now: float) -> None:
        """Record what a request would cost on the engine that routing prefers for it."""
        waiter.uncached_bytes = waiter.uncached_bytes_on(home)
        if (waiter.has_slo or waiter.traffic.yields) and not waiter.is_prediction:
            waiter.session = self.working_set.classify(waiter, home, first_token_slo_seconds(rules), now)

    def update_room(self, waiters: Collection[Waiter], rules: Admission, now: float) -> list[Waiter]:
        """Record the room for each request whose search is due, and return those for whose class there is some."""
        finder = self.room_finder(rules, now)
        searching = [waiter for waiter in waiters if now >= waiter.searches_at]
        for waiter in searching:
            waiter.room = finder.for_class(waiter)
        return [waiter for waiter in searching if waiter.room.engines]

    def match_predictions(
        self, waiters: Iterable[Waiter], rules: Admission, now: float
    ) -> Iterator[tuple[Waiter, Engine | None]]:
        """Like `match`, for predictions that are in order. Each takes the free server that will finish it first."""
        finder = self.room_finder(rules, now)
        passed_over = 0
        for waiter in self._by_model(waiters, finder, now):
            waiter.room = finder.for_class(waiter)
            if not waiter.room.engines or passed_over >= SEARCHES_PER_ROUND:
                continue
            if self._waits_for_holder(waiter):  # this needs no search, so one busy server keeps no other idle
                continue
            engine = self._choose_among(waiter, waiter.room.engines)
            if finder.allowed:
                _credit_model_order(waiter, engine, finder)
            if engine is None and self._scheduler.choose(waiter.request, waiter.prompt) is None:
                yield waiter, None
            elif engine is None:
                passed_over += 1
            else:
                yield waiter, engine
                finder.record_admission(engine)

    def _by_model(self, waiters: Iterable[Waiter], finder: RoomFinder, now: float) -> Iterable[Waiter]:
        """Return requests that are in order, grouped by their models if that may save loads."""
        return ModelOrder(self._scheduler, finder, now).arrange(waiters) if self._pool.may_swap_models else waiters

    def _waits_for_holder(self, waiter: Waiter) -> bool:
        """Return whether a follow-up's server is full."""
        holder = waiter.request.holder
        engine = None if holder is None else self._scheduler.pool.members.engine(holder.name)
        return engine is not None and engine not in waiter.room.engines

    def in_order(self, waiters: Collection[Waiter], rules: Admission, now: float) -> Iterator[Waiter]:
        """Yield the requests for whose class there is room, best first."""
        is_shedding = self._standing_queue.is_overloaded and rules.max_wait_seconds is None
        return in_fair_order(self.update_room(waiters, rules, now), now, is_shedding=is_shedding)

    def match(
        self, waiters: Collection[Waiter], rules: Admission, now: float
    ) -> Iterator[tuple[Waiter, Engine | None]]:
        """Yield each request that can go now with its engine, or with None if none can answer it.

        The caller sends a request before it asks for the next one.
        """
        finder = self.room_finder(rules, now)
        searches = 0
        detours = []
        for waiter in self._by_model(self.in_order(waiters, rules, now), finder, now):
            if searches >= SEARCHES_PER_ROUND:
                break
            waiter.room = finder.for_class(waiter)
            if not waiter.room.engines:
                continue
            home = self._scheduler.choose(waiter.request, waiter.prompt, with_room=finder.allowed.get(waiter))
            if home is not None:
                self.update_work(waiter, home, rules, now)
                waiter.room = finder.with_home(waiter, home)
            waiter.room = finder.guarded(waiter, waiter.room)
            engine = home if home in waiter.room.engines else self._choose_among(waiter, waiter.room.engines)
            if finder.allowed:
                _credit_model_order(waiter, engine, finder)
            if home is None or (engine and waiter.uncached_bytes_on(engine) <= detour_limit(waiter.uncached_bytes)):
                yield waiter, engine
                finder.record_admission(engine)
                continue
            searches += 1
            waiter.searches_at = now + _pause_seconds(waiter, len(waiters))
            if engine and _is_worth_detour(waiter, engine, home, now):
                detours.append((waiter, engine))
        # A prefix is computed again only on an engine that no other request can use.
        for waiter, engine in detours:
            waiter.room = finder.on_engine(waiter, engine)
            if waiter.room.engines:
                yield waiter, engine
                finder.record_admission(engine)

    def record_admission(self, waiter: Waiter, engine: Engine, now: float) -> None:
        """Note a request that is about to be sent."""
        waiter.uncached_bytes = waiter.uncached_bytes_on(engine)
        if waiter.prompt is not None and not waiter.traffic.yields:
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

    def _choose_among(self, waiter: Waiter, free: Sequence[Engine]) -> Engine | None:
        """Return the best of the free engines that can answer a request, if there is one."""
        if not free:
            return None
        engine = self._scheduler.choose(waiter.request, waiter.prompt, with_room=free)
        return engine if engine in free else None


def _credit_model_order(waiter: Waiter, engine: Engine | None, finder: RoomFinder) -> None:
    """Correct the reason for a choice if the other engines only seemed full, because `model_order` withheld them."""
    choices = waiter.request.reasons.choices
    if choices.get(engine) is ChosenBy.ROOM and finder.is_limited_by_model(waiter):
        choices[engine] = ChosenBy.LOADED_MODEL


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
