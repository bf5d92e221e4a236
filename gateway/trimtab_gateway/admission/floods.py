"""Decides when a tenant above its share starts and stops yielding. This module does no I/O.

A yielding tenant gets less than the servers can take, so its waiting requests do not show that it still floods. Each
flood is therefore reviewed regularly, and ends if the tenant loses requests although the offered load fits the fleet.
Clients that wait for each response offer less while they yield, so reviews back off if the flood then resumes.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from math import inf
from weakref import WeakKeyDictionary

from trimtab.contract import Admission
from trimtab_gateway.admission.gates.batch_slots import BatchSlots
from trimtab_gateway.admission.gates.prefill_time import DEFAULT_SECONDS_PER_BYTE, Sample
from trimtab_gateway.admission.interference import DECODE_SHARE, Interference
from trimtab_gateway.admission.permits import Permit, PermitLedger
from trimtab_gateway.admission.server_windows import PATIENCE_SHARE
from trimtab_gateway.admission.tenants import ACTIVE_SECONDS, Tenant, Tenants
from trimtab_gateway.admission.timing import first_token_slo_seconds
from trimtab_gateway.pool.pool import Pool

MIN_FLOOD_REQUESTS = 2
"""A tenant with at most this many open requests for each engine never floods, so that it cannot be starved."""
FLOOD_SECONDS = 10.0
"""A flooding tenant yields for this long after one of its requests had to wait. Less lets it burst in more often."""
SAMPLES = 64
"""The first tokens that are kept for a tenant. Fewer may all have queued behind the prompts of other gateways."""
RATE_QUANTILE = 0.05
"""Picks the prefill time from recent first tokens. More counts queueing too; 0 trusts one unexpected cache hit."""
REVIEW_SLOS = 4.0
"""The interval of reviews, in first-token targets. Less mistakes the pause before a retry for a flood's end."""
RESUME_SLOS = 2 * REVIEW_SLOS
"""A flood that starts this soon after the last one has resumed. Its retries yield for half of that time."""
DETECTION_SECONDS = 60.0
"""How long a flood takes to show in slow responses. With less, a few workers are let back in at every review, or after
every pause. With more, a tenant yields for longer after a burst.
"""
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

    def __init__(
        self, pool: Pool, ledger: PermitLedger, batch_slots: BatchSlots, interference: Interference, tenants: Tenants
    ) -> None:
        self._tenants = tenants
        self._pool = pool
        self._ledger = ledger
        self._batch_slots = batch_slots
        self._interference = interference
        self._offered_bytes = 0
        self._delayed_at = -inf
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

    def record_delay(self, now: float) -> None:
        """Note that a whole response has waited for a batch slot, or that a smaller tenant could not get one."""
        self._delayed_at = now

    def record_wait(self, tenant: Tenant, now: float) -> None:
        """Note that the servers had no room for one of a flooding tenant's requests.

        Without first tokens, a flood that resumes fills the servers before it shows, so it must outlast a pause.
        """
        tenant.floods_until = now + (FLOOD_SECONDS if self._samples else DETECTION_SECONDS)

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
        seconds_per_byte = self._seconds_per_byte()
        # A tenant's first tokens may be withheld, so only those of others show what its requests in flight cost.
        has_reference = any(name != tenant.name for name, _ in self._samples)
        pending_bytes = self._ledger.pending_bytes(tenant.name) if has_reference else 0
        backlog_seconds = seconds_per_byte * (tenant.waiting_bytes + pending_bytes) / self._own_engines
        is_overloading = (
            backlog_seconds > slo_seconds
            # A few workers with long prompts and short responses stall the others without building a queue.
            or (self._interference.is_saturated(now) and self._tenants.sends_most_text(tenant, now))
            or self._fills_batches(tenant, slo_seconds, now)
        )
        if now < tenant.floods_until:
            self._review(tenant, seconds_per_byte, now, may_end=not is_overloading)
        elif is_overloading:
            self._start_review(tenant, self._first_interval(tenant, slo_seconds, now), seconds_per_byte, now)
        if is_overloading:
            self.record_wait(tenant, now)
        # The retries of all that a flood has lost would start the next one.
        retry_seconds = REVIEW_SLOS * slo_seconds if is_retry else 0.0
        return now < tenant.floods_until + retry_seconds

    def _seconds_per_byte(self) -> float:
        """Return an optimistic estimate of the prefill time, from first tokens if there are any."""
        if rates := sorted(sample.seconds_per_byte for _, sample in self._samples):
            return rates[int(RATE_QUANTILE * len(rates))]
        return min(DEFAULT_SECONDS_PER_BYTE, self._interference.max_seconds_per_byte)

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
        if now - self._delayed_at < ACTIVE_SECONDS and self._tenants.has_most_work(tenant):
            return True
        return self._ledger.longest_wait_of_others(tenant.name, now) > PATIENCE_SHARE * slo_seconds

    def _first_interval(self, tenant: Tenant, slo_seconds: float, now: float) -> float:
        """Return the time until a flood's first review, which is longer if the last one has ended it too early."""
        last = self._reviews.get(tenant)
        resume_seconds = RESUME_SLOS * slo_seconds + DETECTION_SECONDS
        if last is not None and last.has_ended_flood and now - tenant.floods_until < resume_seconds:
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
        bytes_per_second = (self._offered_bytes - review.offered_bytes) / (self._own_engines * elapsed_seconds)
        delay_share = bytes_per_second * (self._interference.seconds_per_byte(now) or 0.0)
        fits_fleet = bytes_per_second * review.seconds_per_byte < 1.0 and delay_share < 1.0 - DECODE_SHARE
        if may_end and tenant.refusals > review.refusals and fits_fleet:
            tenant.floods_until = now
            review.has_ended_flood = True
        else:
            self._start_review(tenant, review.interval_seconds, review.seconds_per_byte, now)
