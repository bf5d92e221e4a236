"""The terms on which a service admits a request: its rules, class and need. This module is pure."""

from trimtab.contract import Admission
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.admission.holding import holds_for_models
from trimtab_gateway.admission.ledger import Ledger
from trimtab_gateway.admission.needs import find_need
from trimtab_gateway.admission.tally import Tally
from trimtab_gateway.admission.waiter import Gate, Need, Waiter
from trimtab_gateway.pool.limits import PACING
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.traffic import (
    INTERACTIVE,
    JOB,
    LOWERED,
    TrafficClass,
)

_JOB_PRIORITY = -(10**9)  # below any that a header can give


class Terms:
    """What one service's settings mean for its requests."""

    def __init__(self, pool: Pool, tally: Tally, ledger: Ledger) -> None:
        self._ledger = ledger
        self._pool = pool
        self._waiting_jobs = tally.waiting[JOB]
        self._running_jobs = tally.in_flight[JOB]

    @property
    def rules(self) -> Admission | None:
        """The admission settings; None if no request waits."""
        return self._pool.settings.limits.requests or self._pacing

    @property
    def _pacing(self) -> Admission | None:
        """The rules for waits that need no policy: for prefill servers, a learned slot or a model."""
        pool = self._pool
        has_prefill_servers = pool.settings.prefill and pool.state.expects_ranking
        is_paced = self._ledger.counts_learned_slots or holds_for_models(pool) or has_prefill_servers
        return PACING if is_paced else None

    @property
    def job_rules(self) -> Admission:
        """The settings for jobs."""
        return self._pool.settings.limits.jobs

    @property
    def round_rules(self) -> Admission:
        """The settings of a round. Without `admission`, the concurrency limit counts only while there are jobs."""
        limits = self._pool.settings.limits
        return limits.jobs if self._waiting_jobs or self._running_jobs else limits.servers

    @property
    def has_priorities(self) -> bool:
        """Whether the user has turned on anything that orders requests."""
        settings = self._pool.settings
        return bool(settings.admission or (self._pacing if settings.llm else settings.slots))

    @property
    def has_stated_slo(self) -> bool:
        """Whether requests of normal priority may be refused."""
        settings = self._pool.settings
        return settings.has_stated_slo and (settings.admission is not None or self.rules is None)

    @property
    def stated_rules(self) -> Admission | None:
        """Those settings, unless they are defaults that only pace requests of low priority."""
        return self.rules if self.has_stated_slo else self._pool.settings.limits.slots_only

    @property
    def limit(self) -> int | None:
        """The last known concurrency limit; None if there is none."""
        return self.limit_under(self.round_rules)

    def limit_under(self, rules: Admission) -> int | None:
        """Return the concurrency limit that these rules imply."""
        if rules.queue is None and rules.slots:
            return rules.slots * len(self._pool.health.serving())
        return self._pool.limit

    def rules_for(self, request: Request) -> Admission | None:
        """Return the settings by which a request waits; None if it does not."""
        if not request.traffic.has_caller:
            return self.job_rules
        settings = self._pool.settings
        if settings.admission is None and settings.slots and self._is_generation(request):
            return self._pacing
        return self.rules

    def _is_generation(self, request: Request) -> bool:
        """Return whether an LLM engine batches a request, so that it takes none of the stated slots."""
        pool = self._pool
        is_engine = pool.settings.llm or any(profile.is_llm for profile in pool.routes.profiles)
        return is_engine and request.calls_generation_api

    def need_of(self, request: Request, *, sees_first_token: bool) -> Need:
        """Return what a request that is subject to admission control has to wait for."""
        rules = self.rules_for(request)
        if rules is None:
            return Need.NOTHING
        return find_need(
            request, self._pool, self._ledger, rules, has_slo=self.has_stated_slo, sees_first_token=sees_first_token
        )

    def is_exempt(self, waiter: Waiter) -> bool:
        """Return whether a request may not be refused for load, because neither an SLO nor slots are stated."""
        needs_stated_slot = waiter.is_prediction and self._pool.settings.slots
        return not (self.has_stated_slo or waiter.traffic.yields or needs_stated_slot)

    def must_forward(self, waiter: Waiter, reason: Refusal, now: float) -> bool:
        """Return whether a request goes to a server instead of being refused for this reason."""
        return reason is not Refusal.COLD_START and (
            self.is_exempt(waiter) or self._is_held_by_guess(waiter, reason, now)
        )

    def _is_held_by_guess(self, waiter: Waiter, reason: Refusal, now: float) -> bool:
        """Return whether a request waits only by an estimate that no server has confirmed. Sending it tests that."""
        if waiter.need is Need.LEARNED_SLOT:
            has_target = waiter.has_slo and self.round_rules.latency_target_seconds
            return not (has_target and waiter.gate is Gate.BATCH_SLOTS)
        if waiter.gate is Gate.LOADED_MODEL and waiter.need is Need.ROOM:
            return waiter.traffic.may_queue
        # A request that yields waits for the other tenants' sake, whatever the speed.
        if waiter.yield_reason or waiter.remote_prefill is not None or reason is Refusal.QUEUE_FULL:
            return False
        is_confirmed = any(engine.state.backlog.has_seen_queue(now) for engine in self._pool.health.serving_engines())
        return waiter.gate is Gate.PREFILL_TIME and not is_confirmed

    def rank(self, request: Request, *, is_counted: bool) -> tuple[TrafficClass, int]:
        """Return a request's class and priority. One that runs no model waits for nothing but a cold start."""
        traffic = request.traffic
        if not traffic.has_caller:
            return (traffic if is_counted else INTERACTIVE), _JOB_PRIORITY
        priority = request.priority or 0
        is_lowered = is_counted and priority < 0 and self._pool.settings.llm
        return (LOWERED[traffic] if is_lowered else traffic), priority
