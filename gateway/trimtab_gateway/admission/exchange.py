"""The task that runs a hold queue's rounds, and gets slots of the concurrency limit from Redis.

A round runs whenever a request has to wait, or a slot is freed here or in another gateway. Other arrivals and ends
are reported in batches. While Redis fails, rounds are decided locally, and a background probe finds out when it is
back.
"""

import asyncio
import json
import logging
from collections.abc import Sequence
from contextlib import aclosing
from importlib.resources import files
from math import inf
from typing import Any
from uuid import uuid4

from trimtab._clock import Clock
from trimtab._outage_log import OutageLog
from trimtab._subscription import PROBE_AFTER_SECONDS, AsyncSubscription
from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Keys
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.admission.holding import holds_submission
from trimtab_gateway.admission.ledger import SLOTS
from trimtab_gateway.admission.shared_models import list_uses, record_uses, shares_models
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.runtime.redis_errors import explain_error
from trimtab_gateway.runtime.tasks import is_cancelled, release_later, wait_for_event

SCRIPT = files("trimtab_gateway.admission").joinpath("permits.lua").read_text(encoding="utf-8")
TIMEOUT_SHARE = 0.5
"""The part of Redis' timeout for which requests wait before the gateway decides alone. Less mistakes more stalls for
outages.
"""
RECHECK_SECONDS = 0.05
"""Interval of rounds while requests wait. It covers what sends no event, such as a reading or a queue worker."""
PAUSE_SECONDS_PER_WAITER = 20e-6
"""A round visits every waiting request, so this pause bounds the rounds' share of the CPU. More delays admissions."""
MIN_PAUSE_SECONDS = 0.002
"""A shorter pause is skipped, because timers round it up, and rounds on a short queue are cheap."""
REPORT_SECONDS = 0.25
"""Least interval of the rounds that only report counts. Less costs Redis calls, and more delays the autoscaler."""
RENEW_SECONDS = 1.0
"""Interval at which held permits are renewed, and at which a failed Redis is probed."""
TASK_RENEW_SECONDS = 0.25
"""The interval while tasks take slots, whose ends send no event. More keeps a free slot from the other gateways."""
MAX_SLOTS = 1 << 30
"""Stands for unlimited slots, because JSON has no infinity."""
LEASED = -1
"""Stands in a claim that needs no slot of the limit, as when a worker already holds one."""

log = logging.getLogger("gateway")


class PermitExchange:
    """Runs the rounds of one hold queue.

    Args:
        redis: an asyncio client for the policy's keys; None to always decide locally.

    Attributes:
        id: this gateway's name in Redis.
        call_seconds: how long a request may wait for Redis.
        error: why Redis cannot be used for admission; empty if it can.
    """

    def __init__(
        self, queue: HoldQueue, state: SharedState, redis: Any, redis_timeout_seconds: float, clock: Clock
    ) -> None:
        self.call_seconds = TIMEOUT_SHARE * redis_timeout_seconds
        self._queue = queue
        self._state = state
        self._redis = redis
        self._clock = clock
        self._keys = Keys(state.policy)
        self._script = None if redis is None else redis.register_script(SCRIPT)
        self.id = uuid4().hex
        self._wake = asyncio.Event()
        self._has_failed = asyncio.Event()
        self._has_waited = asyncio.Event()
        self._has_freed_permit = self._has_row = False
        self._reported = queue.counters.totals()
        self._models_read_at = self._next_report_at = -inf
        self._is_report_scheduled = self._had_waiters = False
        self.error = ""
        self._outage_log = OutageLog(log)
        queue.ledger.is_shared = redis is not None
        queue.on_change = self._on_change

    async def run(self) -> None:
        """Run rounds until cancelled, then withdraw this gateway's permits."""
        try:
            async with asyncio.TaskGroup() as tasks:
                if self._redis is not None:
                    tasks.create_task(self._listen())
                    tasks.create_task(self._probe_after_failures())
                await self._run_rounds()
        finally:
            if self._has_row and not self.error:
                self._has_freed_permit = True
                await self._call([], is_leaving=True)

    def _on_change(self, frees_room: bool) -> None:
        """Schedule a round: at once if a decision here or in another gateway may depend on it."""
        self._has_freed_permit = self._has_freed_permit or frees_room
        queue = self._queue
        if frees_room or self._had_waiters or queue.waiters or queue.jobs.were_seen or queue.pool.swaps_models:
            self._wake.set()
        elif not self._is_report_scheduled:
            self._is_report_scheduled = True
            release_later(max(self._next_report_at - self._clock.monotonic(), 0.0), self._start_report)

    def _start_report(self) -> None:
        self._is_report_scheduled = False
        self._next_report_at = self._clock.monotonic() + REPORT_SECONDS
        self._wake.set()

    async def _run_rounds(self) -> None:
        """Wait for the next event or deadline, and run a round, until cancelled."""
        queue = self._queue
        while not is_cancelled():
            await wait_for_event(self._wake, self._seconds_until_round())
            needs_models = shares_models(queue.pool) and queue.waiters and not self.error
            if needs_models and self._clock.monotonic() - self._models_read_at > 2 * RECHECK_SECONDS:
                await self._call([])  # the servers may have changed their models while this gateway had no request
            started_at = self._clock.monotonic()
            claims = queue.start_round()
            granted = None if self.error else await self._call(claims)
            if granted is None:
                granted = queue.grant_locally(claims)
            queue.settle(claims, granted, started_at)
            self._had_waiters = bool(queue.waiters)
            if queue.needs_another_round or (needs_models and any(granted)):  # the next one reports the new models
                self._wake.set()
            if not all(granted):
                self._has_waited.set()
            pause_seconds = 0.0 if claims else self._pause_seconds()
            await asyncio.sleep(pause_seconds)  # local rounds never block, and must not starve other services

    def _pause_seconds(self) -> float:
        """Return how long events must collect before the next round."""
        seconds = min(PAUSE_SECONDS_PER_WAITER * len(self._queue.waiters), RECHECK_SECONDS)
        return seconds if seconds >= MIN_PAUSE_SECONDS else 0.0

    def _seconds_until_round(self) -> float | None:
        """Return how long to wait for an event at most; None if nothing is waiting or held."""
        if self._queue.waiters:
            now = self._clock.monotonic()
            deadline = min((waiter.deadline for waiter in self._queue.waiters if waiter.deadline > now), default=inf)
            return min(RECHECK_SECONDS, deadline - now)
        if self._queue.ledger.task_slots and self._script is not None:
            return TASK_RENEW_SECONDS
        if self._queue.jobs.running or self._queue.jobs.running_elsewhere or self._queue.ledger.has_slots_elsewhere:
            return RENEW_SECONDS
        ledger = self._queue.ledger
        is_in_use = len(self._queue) or ledger.held or ledger.held_by_server or self._state.own_in_flight
        return RENEW_SECONDS if is_in_use and (self._queue.terms.rules or self._queue.decode_queues) else None

    async def _call(self, claims: Sequence[Waiter], *, is_leaving: bool = False) -> list[bool] | None:
        """Report to Redis, and return which claims it grants; None if it cannot be used."""
        if self._script is None:
            return None
        queue = self._queue
        rules = queue.terms.round_rules
        queue_prefix = "" if rules.queue is None else self._keys.queue(rules.queue).prefix
        row = "" if is_leaving else self._row(claims)
        arguments = [self.id, row, int(self._has_freed_permit), queue.terms.limit or 0, queue_prefix]
        self._has_freed_permit = False
        ledger = queue.ledger
        if departed := ledger.count_departed():
            arguments += [departed, rules.max_limit or MAX_SLOTS]
        try:
            async with asyncio.timeout(self.call_seconds):
                reply = await self._script(keys=[self._keys.admission], args=arguments)
            flags, own_slots, protects, servers, jobs, verdicts, *models = reply
            ledger.adopt_verdicts(verdicts, self._clock.monotonic())
            if models:
                self._models_read_at = self._clock.monotonic()
                record_uses(queue.pool, json.loads(models[0]), self._models_read_at)
            granted_elsewhere = json.loads(servers) or {}
        except Exception as error:  # noqa: BLE001 - requests must be decided whatever the client raises
            self._on_failure(error)
            return None
        self._outage_log.succeeded("%s: admission control is shared through Redis again", self._keys.policy)
        self.error = ""
        self._has_row = True
        ledger.own_slots = None if own_slots < 0 else own_slots
        ledger.protects_elsewhere = bool(protects)
        queue.jobs.running_elsewhere = jobs
        if queue.ledger.record_other_gateways(granted_elsewhere) and queue.waiters:
            self._wake.set()
        return [flag == "1" for flag in flags]

    def _row(self, claims: Sequence[Waiter]) -> str:
        """Serialize this gateway's state for the script.

        Counts are sent once, even if the call fails: saved up, they would reach the controller as a surge.
        """
        now = self._clock.monotonic()
        queue = self._queue
        totals = queue.counters.totals()
        counts = {name: total - self._reported[name] for name, total in totals.items() if total > self._reported[name]}
        self._reported = totals
        low_priority_waiting, low_priority_in_flight = queue.tally.low_priority_requests
        may_hold_slots = queue.ledger.held or queue.tally.requests_from_queues or queue.ledger.counts_learned_slots
        granted = queue.ledger.granted if may_hold_slots else {}
        without_demand = low_priority_in_flight + queue.tally.requests_from_queues + len(queue.meter.downloads)
        row = {
            "held": {SLOTS: queue.ledger.held},
            "servers": granted | queue.ledger.task_slots | queue.ledger.held_by_server,
            "claims": [self._describe_claim(waiter, now) for waiter in claims],
            "waiting": queue.waiting_for_servers,
            "in_flight": max(round(self._state.own_in_flight) - without_demand, 0),
            "jobs": queue.jobs.on_serving,
            "low_priority": (low_priority_waiting, low_priority_in_flight),
            "protects": queue.protects_requests(now),
            "counts": counts,
        }
        if may_hold_slots and (verdicts := queue.ledger.encode_verdicts()):
            row["verdicts"] = verdicts
        if shares_models(queue.pool):
            row["models"] = list_uses(queue.pool, now)
        return json.dumps(row, separators=(",", ":"))

    def _describe_claim(self, waiter: Waiter, now: float) -> list[object]:
        """Return a claim's rank and kind, and for a prediction its engine and limits. See `permits.lua`."""
        traffic = waiter.traffic
        kind = (traffic.yields or not traffic.is_demand) if traffic.has_caller else "job"
        claim: list[object] = [round(1000 * (waiter.slot_rank - now)), kind]
        if waiter.is_prediction:
            engine = self._queue.ledger.claims.get(waiter)
            limits = self._queue.ledger.limits_for(waiter)
            on_engine, in_total = (min(slots, MAX_SLOTS) for slots in limits)
            # Without an engine, a claim only keeps its place, which one outside of the limit would not.
            takes_limit = traffic.takes_limit if engine is None else waiter.takes_limit
            claim += [
                "" if engine is None else engine.name,
                on_engine,
                in_total if takes_limit else LEASED,
            ]
            if engine is not None and holds_submission(self._queue.pool, waiter.request):
                slots = engine.state.capacity.task_slots(self._queue.ledger.slots, is_job=not traffic.has_caller)
                claim.append(min(slots, MAX_SLOTS))
        return claim

    def _on_failure(self, error: Exception) -> None:
        """Switch to local decisions."""
        self._queue.ledger.record_other_gateways({})
        self._queue.jobs.running_elsewhere = 0
        cause = f"no reply within {self.call_seconds:g} s" if isinstance(error, TimeoutError) else explain_error(error)
        self._outage_log.failed(
            "%s: admission control cannot use Redis, so this gateway keeps to its own share of the limit: %s",
            self._keys.policy,
            cause,
        )
        self.error = cause or type(error).__name__
        self._has_failed.set()

    async def _probe_after_failures(self) -> None:
        """After a failure, report to Redis without claims until it answers, so that no request waits for it."""
        while not is_cancelled():
            await self._has_failed.wait()
            await asyncio.sleep(RENEW_SECONDS)
            self._has_failed.clear()
            await self._call([])

    async def _listen(self) -> None:
        """Run a round whenever another gateway frees a permit. The subscription starts with the first wait."""
        await self._has_waited.wait()
        channels = [self._keys.admission_changed]
        outage_log = OutageLog(log)
        while not is_cancelled():
            try:
                async with aclosing(AsyncSubscription(self._redis, channels, log, self._clock.monotonic)) as channel:
                    while not is_cancelled():
                        message = await channel.receive(PROBE_AFTER_SECONDS)
                        if message is not None:
                            outage_log.succeeded("subscribed to %s again", self._keys.admission_changed)
                        is_waiting = self._queue.is_backed_up or self._queue.jobs.waiting
                        if message is not None and message["data"] != self.id and is_waiting:
                            self._wake.set()
            except Exception as error:  # noqa: BLE001 - the periodic rounds still find free permits
                outage_log.failed(
                    "cannot subscribe to %s, so waiting requests poll for permits until that succeeds: %s",
                    self._keys.admission_changed,
                    explain_error(error),
                )
            await asyncio.sleep(0 if is_cancelled() else RENEW_SECONDS)
