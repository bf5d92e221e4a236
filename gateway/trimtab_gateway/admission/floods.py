"""Decides when a tenant above its share starts and stops yielding. This module does no I/O.

A yielding tenant gets less than the servers can take, so its waiting requests do not show that it still floods. Each
flood is therefore reviewed regularly, and ends if the tenant loses requests although the offered load fits the fleet.
Clients that wait for each response offer less while they yield, so reviews back off if the flood then resumes.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from trimtab.contract import Admission
from trimtab_gateway.admission.gates.batch_slots import BatchSlots
from trimtab_gateway.admission.gates.prefill_time import DEFAULT_SECONDS_PER_BYTE, Sample
from trimtab_gateway.admission.permits import Permit, PermitLedger
from trimtab_gateway.admission.server_windows import PATIENCE_SHARE
from trimtab_gateway.admission.tenants import ACTIVE_SECONDS, Tenant, Tenants
from trimtab_gateway.admission.timing import DecayingRatio, first_token_slo_seconds, itl_slo_seconds
from trimtab_gateway.pool.pool import Pool

MIN_FLOOD_REQUESTS = 2
"""A tenant with at most this many open requests for each engine never floods, so that it cannot be starved."""
SAMPLES = 64
"""The first tokens that are kept for a tenant. Fewer may all have queued behind the prompts of other gateways."""
RATE_QUANTILE = 0.05
"""Picks the prefill time from recent first tokens. More counts queueing too; 0 trusts one unexpected cache hit."""
SATURATED_SHARE = 0.8
"""Prefills that take this share of the time slow down responses fivefold. Less holds back a bearable load."""
SATURATION_SECONDS = 10.0
"""The time constant of that share. A shorter one mistakes a few long prompts for saturation."""
REVIEW_SLOS = 4.0
"""The interval of reviews, in first-token targets. Less mistakes the pause before a retry for a flood's end."""
RESUME_SLOS = 2 * REVIEW_SLOS
"""A flood that starts this soon after the last one has resumed. Its retries yield for half of that time."""
REVIEW_BACKOFF = 4.0
"""Multiplies that interval when a flood resumes. With less, it delays the other tenants more often."""
MAX_REVIEW_SECONDS = 300.0
"""The limit of that backoff. A longer one keeps a tenant yielding for longer after its flood has ended."""
SDK_RETRIES = 2
"""The retries of the OpenAI and Anthropic SDKs, which are not new load. A client that retries more has a backlog."""


@dataclass(slots=True)
class _Review:
    """The current interval of a flood, with the counters at its start.

    Attributes:
        seconds_per_byte: the fastest prefill seen during the flood. Estimates are higher when there is no queue.
    """

    started_at: float
    interval_seconds: float
    offered_bytes: int
    refusals: int
    seconds_per_byte: float
    has_ended_flood: bool = False


class FloodDetector:
    """Judges one service by this gateway's requests. Times are monotonic."""

    def __init__(self, pool: Pool, ledger: PermitLedger, batch_slots: BatchSlots, tenants: Tenants) -> None:
        self._tenants = tenants
        self._pool = pool
        self._ledger = ledger
        self._batch_slots = batch_slots
        self._offered_bytes = 0
        self._admitted_bytes = DecayingRatio(SATURATION_SECONDS)
        self._reviews: WeakKeyDictionary[Tenant, _Review] = WeakKeyDictionary()
        self._samples: deque[tuple[str | None, Sample]] = deque(maxlen=2 * SAMPLES)
        """The latest first tokens, with their tenants. No tenant has more than half of the entries."""

    @property
    def min_requests(self) -> float:
        """This gateway's part of the requests that a tenant may always have open."""
        return MIN_FLOOD_REQUESTS * self._own_engines

    @property
    def _own_engines(self) -> float:
        """This gateway's part of the fleet."""
        return len(self._pool.engines) / self._pool.state.client_count

    def record_arrival(self, uncached_bytes: int, retry_count: int) -> None:
        """Count any tenant's prompt towards the offered load."""
        if not 0 < retry_count <= SDK_RETRIES:
            self._offered_bytes += uncached_bytes

    def record_admission(self, permit: Permit, now: float) -> None:
        """Count a prompt that is sent to an engine, unless it has low priority."""
        if permit.tenant is not None:
            self._admitted_bytes.add(permit.uncached_bytes, 1.0, now)

    def record_first_token(self, permit: Permit, sample: Sample) -> None:
        """Learn how fast the engines prefill, assuming that each gateway had queued as much text as this one."""
        queued_bytes = sample.prefilled_bytes - permit.uncached_bytes
        prefilled_bytes = permit.uncached_bytes + self._pool.state.client_count * queued_bytes
        own = [position for position, (name, _) in enumerate(self._samples) if name == permit.tenant]
        if len(own) >= SAMPLES:
            del self._samples[own[0]]
        self._samples.append((permit.tenant, Sample(sample.seconds, prefilled_bytes)))

    def must_yield(self, tenant: Tenant, rules: Admission, now: float, *, is_retry: bool) -> bool:
        """Start or end the flood of a tenant above its share, and return whether its new request has to yield."""
        slo_seconds = first_token_slo_seconds(rules)
        rates = sorted(sample.seconds_per_byte for _, sample in self._samples) or [DEFAULT_SECONDS_PER_BYTE]
        seconds_per_byte = rates[int(RATE_QUANTILE * len(rates))]
        # A tenant's first tokens may be withheld, so only those of others show what its requests in flight cost.
        has_reference = any(name != tenant.name for name, _ in self._samples)
        pending_bytes = self._ledger.pending_bytes(tenant.name) if has_reference else 0
        backlog_seconds = seconds_per_byte * (tenant.waiting_bytes + pending_bytes) / self._own_engines
        is_overloading = (
            backlog_seconds > slo_seconds
            or (has_reference and self._stalls_responses(tenant, seconds_per_byte, rules, now))
            or self._fills_batches(tenant, slo_seconds, now)
        )
        if now < tenant.floods_until:
            self._review(tenant, seconds_per_byte, now, may_end=not is_overloading)
        elif is_overloading:
            self._start_review(tenant, self._first_interval(tenant, slo_seconds, now), seconds_per_byte, now)
        if is_overloading:
            tenant.record_wait(now)
        # The retries of all that a flood has lost would start the next one.
        retry_seconds = REVIEW_SLOS * slo_seconds if is_retry else 0.0
        return now < tenant.floods_until + retry_seconds

    def _stalls_responses(self, tenant: Tenant, seconds_per_byte: float, rules: Admission, now: float) -> bool:
        """Return whether long prefills, most of them a tenant's, leave the engines little time for decoding.

        A few workers with long prompts and short responses do that without building a queue.
        """
        # The time that even the fastest first token takes may be spent outside the engine.
        fixed_seconds = min(sample.seconds for _, sample in self._samples)
        if seconds_per_byte * self._admitted_bytes.value <= max(fixed_seconds, itl_slo_seconds(rules)):
            return False
        recent_bytes = self._admitted_bytes.total(now)
        prefill_share = seconds_per_byte * recent_bytes / (SATURATION_SECONDS * self._own_engines)
        return prefill_share > SATURATED_SHARE and self._tenants.sends_most_text(tenant, now)

    def _fills_batches(self, tenant: Tenant, slo_seconds: float, now: float) -> bool:
        """Return whether a tenant has more requests than the engines are known to run, at the expense of others."""
        engines = self._pool.engines
        slots = self._batch_slots.total(engines)
        if self._pool.state.client_count * tenant.open_requests <= slots:
            return False
        # Once long responses delay others, they do so until they end. So a recent flood is stopped before that.
        has_flooded = now - tenant.floods_until < ACTIVE_SECONDS
        if has_flooded and sum(engine.stats.fleet_requests() for engine in engines) >= slots:
            return True
        return self._ledger.longest_wait_of_others(tenant.name, now) > PATIENCE_SHARE * slo_seconds

    def _first_interval(self, tenant: Tenant, slo_seconds: float, now: float) -> float:
        """Return the time until a flood's first review, which is longer if the last one has ended it too early."""
        last = self._reviews.get(tenant)
        if last is not None and last.has_ended_flood and now - tenant.floods_until < RESUME_SLOS * slo_seconds:
            return min(REVIEW_BACKOFF * last.interval_seconds, MAX_REVIEW_SECONDS)
        return min(REVIEW_SLOS * slo_seconds, MAX_REVIEW_SECONDS)

    def _start_review(self, tenant: Tenant, interval_seconds: float, seconds_per_byte: float, now: float) -> None:
        """Start to measure the offered load and a tenant's refusals."""
        self._reviews[tenant] = _Review(now, interval_seconds, self._offered_bytes, tenant.refusals, seconds_per_byte)

    def _review(self, tenant: Tenant, seconds_per_byte: float, now: float, *, may_end: bool) -> None:
        """End a flood after an interval in which it lost requests that the engines had the time to prefill."""
        review = self._reviews[tenant]
        review.seconds_per_byte = min(review.seconds_per_byte, seconds_per_byte)
        elapsed_seconds = now - review.started_at
        if elapsed_seconds < review.interval_seconds:
            return
        prefill_seconds = review.seconds_per_byte * (self._offered_bytes - review.offered_bytes) / self._own_engines
        if may_end and tenant.refusals > review.refusals and prefill_seconds < elapsed_seconds:
            tenant.floods_until = now
            review.has_ended_flood = True
        else:
            self._start_review(tenant, review.interval_seconds, review.seconds_per_byte, now)
