"""Where a waiting request has room, or why it has none. This module changes no request, and does no I/O."""

from collections.abc import Sequence
from functools import cached_property
from math import inf
from operator import attrgetter

from trimtab.contract import Admission
from trimtab_gateway.admission.holding import holds_submission, is_task_job
from trimtab_gateway.admission.refusal import LASTING_SHARE, first_token_slo_seconds
from trimtab_gateway.admission.room import (
    BACKGROUND,
    BACKGROUND_JOBS,
    FLOOD,
    JOBS,
    NORMAL,
    OVERLOAD,
    THROUGHPUT,
    Vacancies,
    find_shortage,
)
from trimtab_gateway.admission.sweep import Sweep
from trimtab_gateway.admission.tenants import Tenant, Tenants
from trimtab_gateway.admission.waiter import Gate, Limits, Need, PredictionLimits, Room, Waiter
from trimtab_gateway.admission.working_set import WorkingSet
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine

LONG_PREFILL_SHARE = 0.7
"""A prefill cannot be interrupted. One engine gets no background prompt that takes this part of the TTFT target."""
LIGHT_TENANT_FACTOR = 0.5
"""A tenant with less than this part of an even share of the demand has not caused an overload."""


class RoomFinder:
    """Applies `room` to one service's requests at one monotonic time.

    Args:
        has_foreground: whether any gateway has recently had a request that is not of low priority.

    Attributes:
        allowed: the engines to which `model_order` has limited some requests.
        admissions: the engine of each request that has been placed.
    """

    def __init__(
        self,
        pool: Pool,
        tenants: Tenants,
        working_set: WorkingSet,
        rules: Admission,
        now: float,
        *,
        sweep: Sweep,
        is_overloaded: bool,
        has_foreground: bool,
    ) -> None:
        self._pool = pool
        self._sweep = sweep
        self._tenants = tenants
        self._working_set = working_set
        self._rules = rules
        self._now = now
        self._is_overloaded = is_overloaded
        self._has_foreground = has_foreground
        self._vacancies = Vacancies(sweep, rules, now)
        self._limits_by_tenant: dict[Tenant, Limits] = {}
        self.allowed: dict[Waiter, Sequence[Engine]] = {}
        self.admissions: list[Engine] = []

    def for_class(self, waiter: Waiter) -> Room:
        """Return the engines with room for a request's class. This is cheap, because it does not route the request."""
        if holders := self._pool.members.draining_holders(waiter.request):
            return self.on_engine(waiter, holders[0])
        room = self._under_limits(waiter)
        if waiter not in self.allowed:
            return room
        return room._replace(engines=[engine for engine in room.engines if engine in self.allowed[waiter]])

    def is_limited_by_model(self, waiter: Waiter) -> bool:
        """Return whether `model_order` keeps a request from an engine that has room for it."""
        return waiter in self.allowed and not set(self._under_limits(waiter).engines) <= set(self.allowed[waiter])

    def _under_limits(self, waiter: Waiter) -> Room:
        """Return the engines that are below the limits of a request's class."""
        if waiter.is_prediction:
            return Room(*self._vacancies.under(self.prediction_limits(waiter)))
        limits = self._limits_for(waiter)
        engines, gate = self._vacancies.under(limits)
        room = Room(engines, gate, limits is FLOOD, waiter.room.waits_for_prefill)
        if waiter.remote_prefill is None:
            return room
        return waiter.remote_prefill.narrow(room, waiter, limits, self._rules, self._now)

    def with_home(self, waiter: Waiter, home: Engine) -> Room:
        """Return a request's room with the engine that routing prefers, if the search has left it out."""
        room = waiter.room
        if not self._sweep.is_partial or home in room.engines:
            return room
        has_room = find_shortage(home.state, self._limits_for(waiter), self._rules, self._now) is None
        return room._replace(engines=[home, *room.engines]) if has_room else room

    def on_engine(self, waiter: Waiter, engine: Engine) -> Room:
        """Return this engine if a request may go there now, or else the reason why not."""
        limits = self.prediction_limits(waiter) if waiter.is_prediction else self._limits_for(waiter)
        gate = find_shortage(engine.state, limits, self._rules, self._now)
        room = self.guarded(waiter, Room([engine], gate, limits is FLOOD, waiter.room.waits_for_prefill))
        return room if room.gate is None else room._replace(engines=())

    def guarded(self, waiter: Waiter, room: Room) -> Room:
        """Drop the engines where a prompt would block the last free prefill, evict sessions, or lack a remote one."""
        if waiter.is_prediction:
            return room
        if reserve := self._reserved_engine(waiter, room):
            others = [engine for engine in room.engines if engine is not reserve]
            room = room._replace(engines=others, gate=room.gate if others else Gate.PREFILL_TIME)
        with_cache = self._working_set.keep(room.engines, waiter, self._now)
        if with_cache is not room.engines and room.engines:
            room = room._replace(engines=with_cache, gate=room.gate if with_cache else Gate.WORKING_SET)
        if not room.engines or waiter.remote_prefill is None:
            return room
        room = waiter.remote_prefill.with_source(room, waiter, self._limits_for(waiter), self._rules, self._now)
        return room if room.engines else room._replace(gate=Gate.PREFILL_TIME)

    def record_admission(self, engine: Engine | None) -> None:
        """Take into account that a request has just been sent to this engine."""
        if engine is not None:
            self.admissions.append(engine)
        self._limits_by_tenant.clear()
        self._vacancies.update(engine)

    def _reserved_engine(self, waiter: Waiter, room: Room) -> Engine | None:
        """Return the engine that must stay free of this request's prefill, if there is one."""
        is_background = (waiter.traffic.yields or room.is_flooding) and self._has_foreground
        if (
            not is_background
            or waiter.remote_prefill is not None
            or len(engines := self._pool.health.serving_engines()) <= 1
        ):
            return None
        reserve = max(engines, key=attrgetter("name"))  # the same at all gateways
        seconds = reserve.prefill_seconds(waiter.uncached_bytes_on(reserve), self._now, may_guess=not waiter.has_slo)
        return reserve if seconds > LONG_PREFILL_SHARE * first_token_slo_seconds(self._rules) else None

    def prediction_limits(self, waiter: Waiter) -> PredictionLimits:
        """Return a prediction's limits. Inferred slots hold it only while that cannot make it late."""
        if is_task_job(self._pool, waiter.request):
            return self._job_limits._replace(counts_tasks=True)
        if not waiter.traffic.may_queue:
            return self._job_limits
        has_target = waiter.has_slo and self._rules.latency_target_seconds is not None
        if waiter.need is Need.SLOT:
            counts_tasks = holds_submission(self._pool, waiter.request)
            return PredictionLimits(self._slots, has_target, uses_inferred_slots=False, counts_tasks=counts_tasks)
        if waiter.need is Need.ROOM:
            return PredictionLimits(inf, has_target, uses_inferred_slots=False)
        has_time = not self._is_overloaded and self._now - waiter.arrived_at < LASTING_SHARE * waiter.slack_seconds
        return PredictionLimits(inf, has_target, self._pool.has_inferred_slots and (has_time or not has_target))

    @cached_property
    def _job_limits(self) -> PredictionLimits:
        """A job's limits. It must not take a place that an interactive request would be denied."""
        all_need_slots = self._pool.settings.admission is not None and self._slots < inf
        has_others = self._has_foreground and not all_need_slots
        return PredictionLimits(
            self._slots,
            has_target=self._has_foreground,
            uses_inferred_slots=has_others and self._pool.has_inferred_slots,
            forbids_queue=True,
            has_requests_without_slot=has_others,
            has_foreground=self._has_foreground,
        )

    @cached_property
    def _slots(self) -> float:
        """The stated slots of each engine."""
        return self._pool.stated_slots(self._rules)

    def _limits_for(self, waiter: Waiter) -> Limits:
        """Return how far a request may fill an engine."""
        if not waiter.traffic.may_queue:
            return BACKGROUND_JOBS if self._has_foreground else JOBS
        if not waiter.has_slo:
            return BACKGROUND if waiter.traffic.yields and self._has_foreground else THROUGHPUT
        if not self._is_overloaded or waiter.session.is_running:
            return NORMAL
        if waiter.tenant not in self._limits_by_tenant:
            self._limits_by_tenant[waiter.tenant] = self._limits_in_overload(waiter.tenant)
        return self._limits_by_tenant[waiter.tenant]

    def _limits_in_overload(self, tenant: Tenant) -> Limits:
        """Return a tenant's limits, which are stricter the more it contributes to the overload."""
        if self._tenants.is_flooding(tenant, self._now):
            return FLOOD
        is_light = self._tenants.demand_factor(tenant, self._now) < LIGHT_TENANT_FACTOR
        return NORMAL if is_light else OVERLOAD
