"""Reorders a round's requests so that servers load fewer models. This module does no I/O.

The requests are visited in their usual order. One whose model is on a busy server waits for that, while this is sooner
than a load. One that needs a load first lets later requests use the models that the free servers hold.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from trimtab_gateway.admission.room_finder import RoomFinder
from trimtab_gateway.admission.shared_models import shares_models
from trimtab_gateway.admission.waiter import Gate, Waiter
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.filters.loaded_model import load_cost_seconds
from trimtab_gateway.scheduling.scheduler import Scheduler

PATIENCE_LOADS = 8.0
"""A request is overtaken only by those that arrive within this many load times. More saves loads, and is less fair."""
MAX_VISITS = 64
"""Bounds a round's CPU time: the requests that may look at the engines and stay."""


class ModelOrder:
    """One round of one service, at a monotonic time."""

    def __init__(self, scheduler: Scheduler, finder: RoomFinder, now: float) -> None:
        self._scheduler = scheduler
        self._pool = scheduler.pool
        self._load_time = scheduler.pool.load_time
        self._finder = finder
        self._now = now
        self._patience_seconds = PATIENCE_LOADS * self._load_time.expected_seconds
        self._by_model: dict[str, dict[Waiter, None]] = {}  # those that have not been visited
        self._ahead: Counter[str] = Counter()  # those that wait for a server with their model
        self._claimed: dict[Engine, str] = {}  # the model that each engine has got in this round
        self._draining: dict[Engine, Waiter] = {}  # the request that waits until each engine can load its model

    def arrange(self, waiters: Iterable[Waiter]) -> Iterator[Waiter]:
        """Yield the requests that should go now, with their room narrowed. The caller places each before the next."""
        models = {waiter: self._pool.model_of(waiter.request) for waiter in waiters}
        for waiter, model in models.items():
            self._by_model.setdefault(model, {})[waiter] = None
        visits = 0
        for waiter, model in models.items():
            if waiter not in self._by_model[model]:
                continue
            del self._by_model[model][waiter]
            waiter.room = self._finder.for_class(waiter)
            free = waiter.room.engines
            if free and (visits < MAX_VISITS or not model or self._has_open_holder(waiter, model, free)):
                placed = len(self._finder.admissions)
                yield from self._visit(waiter, model)
                visits += placed == len(self._finder.admissions)
            elif free:
                waiter.room = waiter.room._replace(engines=(), gate=Gate.LOADED_MODEL)

    def _visit(self, waiter: Waiter, model: str) -> Iterator[Waiter]:
        """Yield the requests that overtake one, and then that one unless it should wait."""
        request = waiter.request
        eligible = self._scheduler.eligible(request)
        if not (model and eligible) or self._is_urgent(waiter, model):
            yield from self._offer(waiter, model, waiter.room.engines)
            return
        holders = [engine for engine in eligible if self._holds(engine, model)]
        while free := self._free_among(eligible, waiter):
            usable = [engine for engine in free if not self._is_blocked(engine, model, waiter)]
            targets = [engine for engine in free if engine not in holders]
            if not targets or self._is_wait_sooner(waiter, model, holders, targets):
                if with_model := [engine for engine in usable if engine in holders]:
                    needs_holder = self._pool.swaps_models or not waiter.traffic.has_caller
                    yield from self._offer(waiter, model, with_model if needs_holder else usable)
                    return
                self._ahead[model] += 1
                break
            overtakers = {engine: self._find_overtaker(waiter, engine) for engine in targets}
            if unwanted := [engine for engine in targets if engine in usable and not overtakers[engine]]:
                yield from self._offer(waiter, model, unwanted)
                return
            engine = max(targets, key=lambda each: (overtakers[each] is not None, -each.wait_seconds(self._now)))
            if (overtaker := overtakers[engine]) is None:
                self._draining.setdefault(engine, waiter)
                break
            its_model = self._pool.model_of(overtaker.request)
            del self._by_model[its_model][overtaker]
            yield from self._offer(overtaker, its_model, [engine])
        waiter.room = self._finder.for_class(waiter)
        if waiter.room.engines:
            waiter.room = waiter.room._replace(engines=(), gate=Gate.LOADED_MODEL)

    def _offer(self, waiter: Waiter, model: str, engines: Sequence[Engine]) -> Iterator[Waiter]:
        """Yield a request for these engines, and note where it has gone."""
        self._finder.allowed[waiter] = engines
        placed = len(self._finder.admissions)
        yield waiter
        if model:
            self._claimed.update(dict.fromkeys(self._finder.admissions[placed:], model))

    def _free_among(self, engines: Sequence[Engine], waiter: Waiter) -> list[Engine]:
        """Return those of these engines that have room for a request, and are not kept for an earlier one."""
        with_room = self._finder.for_class(waiter).engines
        return [engine for engine in engines if engine in with_room and self._is_open_to(engine, waiter)]

    def _is_open_to(self, engine: Engine, waiter: Waiter) -> bool:
        return engine not in self._draining or self._may_overtake(waiter, self._draining[engine])

    def _has_open_holder(self, waiter: Waiter, model: str, free: Sequence[Engine]) -> bool:
        return any(self._is_open_to(engine, waiter) and self._holds(engine, model) for engine in free)

    def _holds(self, engine: Engine, model: str) -> bool:
        if engine in self._claimed and (self._claimed[engine] == model or engine.server.model_cache.size == 1):
            return self._claimed[engine] == model
        return engine.has_loaded(model)

    def _is_blocked(self, engine: Engine, model: str, waiter: Waiter) -> bool:
        """Return whether a request would evict a model that is in use."""
        cache = engine.server.model_cache
        if not cache.swaps:  # jobs keep a server full, so mixing their models would hide the load time
            return not waiter.traffic.has_caller and cache.would_evict_in_use(model)
        is_claimed_by_other = cache.size == 1 and self._claimed.get(engine, model) != model
        return is_claimed_by_other or cache.would_evict_in_use(model)

    def _is_urgent(self, waiter: Waiter, model: str) -> bool:
        """Return whether one more request and a load could take a request past its deadline."""
        return self._now + self._load_time.expected_seconds + self._load_time.request_seconds(model) >= waiter.deadline

    def _is_wait_sooner(self, waiter: Waiter, model: str, holders: Sequence[Engine], targets: Sequence[Engine]) -> bool:
        """Return whether a server that has the model can start a request before a load elsewhere has paid off."""
        holders = [engine for engine in holders if self._is_open_to(engine, waiter)]
        if not (holders and self._pool.swaps_models):
            return bool(self._free_among(holders, waiter))
        queued_seconds = self._ahead[model] * self._load_time.request_seconds(model)
        wait_seconds = min(engine.wait_seconds(self._now) for engine in holders)
        wait_seconds += queued_seconds / sum(engine.state.parallel_requests for engine in holders)
        if not waiter.traffic.has_caller and not self._free_among(holders, waiter):  # more jobs wait in Redis
            return False
        # Other gateways may keep taking the slot for which it waits.
        is_overtaken = shares_models(self._pool) and self._now > waiter.arrived_at + self._patience_seconds
        is_in_time = not wait_seconds or (self._now + wait_seconds < waiter.deadline and not is_overtaken)
        return is_in_time and all(wait_seconds <= load_cost_seconds(engine, self._now) for engine in targets)

    def _find_overtaker(self, waiter: Waiter, engine: Engine) -> Waiter | None:
        """Return a later request that an engine can start without a load, and that may go before this one."""
        cache = engine.server.model_cache
        if cache.size > len(cache.held) and engine not in self._claimed:  # the load would evict nothing
            return None
        for model in dict.fromkeys((self._claimed.get(engine, ""), *cache.held)):
            if model and self._holds(engine, model) and not self._is_blocked(engine, model, waiter):
                for other in islice(self._by_model.get(model, ()), MAX_VISITS):
                    is_bound = other.request.holder is not None or other.request.failed_on
                    if not is_bound and self._may_overtake(other, waiter) and self._is_open_to(engine, other):
                        return other
        return None

    def _may_overtake(self, later: Waiter, earlier: Waiter) -> bool:
        """Return whether a request may go first: never past a higher priority, or a tenant with fewer requests."""
        if later.priority < earlier.priority or later.tenant.open_requests > earlier.tenant.open_requests:
            return False
        return later.arrived_at <= earlier.arrived_at + self._patience_seconds
