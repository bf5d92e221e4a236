"""Applies the passing of time to a pool, so that its readers need not."""

import asyncio
from math import inf
from typing import Protocol

from trimtab._clock import Clock
from trimtab.balancer.shared_state import REFRESH_SECONDS, SharedState
from trimtab.contract import Admission
from trimtab_gateway.engines.predictions import compare_speeds
from trimtab_gateway.pool.fleet_health import FleetHealth
from trimtab_gateway.pool.members import Members
from trimtab_gateway.pool.poll_schedule import ACTIVE_SECONDS, is_in_use
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.runtime.tasks import is_cancelled, wait_for_event

HANG_CHECK_SECONDS = 1.0
"""The least time between two looks for a hang. Less costs CPU time, and more learns of the servers' output later."""


class MaintainedPool(Protocol):
    """What the upkeep reads and writes of its pool."""

    state: SharedState
    settings: ServiceSettings
    members: Members
    health: FleetHealth
    has_inferred_slots: bool
    has_recent_refusal: bool

    @property
    def target_seconds(self) -> float:
        """The stated latency target of a whole response; infinity if there is none."""

    def stated_slots(self, rules: Admission) -> float:
        """Return the most predictions that one engine may have by these rules."""


class Upkeep:
    """The one owner of a pool's derived state: its statistics, tiers, capacities, and what has expired.

    A pool in use is refreshed on a short timer. An unused one is refreshed rarely, because a gateway may have hundreds,
    and at once when its servers change or a request needs one.
    """

    def __init__(self, pool: MaintainedPool, clock: Clock) -> None:
        self._pool = pool
        self._clock = clock
        self._demanded_at = self._hang_check_at = -inf
        self._wake = asyncio.Event()

    def on_change(self) -> None:
        """Note that the servers or the settings have changed."""
        self._wake.set()

    def on_demand(self, now: float) -> None:
        """Note that a request needs a server. Its choice cannot wait for the timer."""
        self._demanded_at = now
        self._wake.set()
        self.refresh(now)

    async def run(self) -> None:
        """Keep the pool current, until cancelled."""
        members = self._pool.members
        while not is_cancelled():
            now = self._clock.monotonic()
            members.check_sleep()
            self.refresh(now)
            if members.is_scaling_to_zero or is_in_use(members, self._demanded_at, now):
                await asyncio.sleep(REFRESH_SECONDS)
            else:
                await wait_for_event(self._wake, self._seconds_until_deadline(now))

    def _seconds_until_deadline(self, now: float) -> float:
        """Return how long an unused pool can wait for its next refresh."""
        expires_at = min((engine.state.reading_expires_at for engine in self._pool.members.all_engines), default=inf)
        return min(max(expires_at - now, 0.0) + REFRESH_SECONDS, ACTIVE_SECONDS)

    def refresh(self, now: float) -> None:
        """Bring the statistics and the health of all servers up to date, if that is due."""
        pool = self._pool
        if not pool.state.refresh_if_due(now):
            return
        pool.health.check_servers(now)
        for engine in pool.members.all_engines:
            engine.state.refresh(now)
        pool.health.check_stalls(now)
        if now >= self._hang_check_at:
            self._hang_check_at = now + HANG_CHECK_SECONDS
            pool.health.check_hang(pool.target_seconds, now)
        predictions = [] if pool.settings.llm else [engine.state.predictions for engine in pool.members.engines]
        compare_speeds(predictions, now)
        self._update_capacities(now)

    def _update_capacities(self, now: float) -> None:
        """Record the stated slots, and whether a wait in the gateway would avoid a server's refusal."""
        pool = self._pool
        settings = pool.settings
        stated = pool.stated_slots(settings.limits.servers)
        is_worth_waiting = has_refused = False
        for engine in pool.members.engines:
            capacity = engine.state.capacity
            runs_predictions = capacity.runs_predictions or not settings.llm
            capacity.stated = stated if runs_predictions else inf
            reader = engine.server.profile.reader
            capacity.has_no_queue = reader.refuses_when_busy
            capacity.reported = reader.slots or capacity.reported
            is_worth_waiting |= runs_predictions and capacity.learner.refuses_when_busy
            has_refused |= capacity.learner.has_refused_recently(now)
        pool.has_inferred_slots = settings.may_infer_slots and is_worth_waiting
        pool.has_recent_refusal = settings.may_infer_slots and has_refused and not settings.llm
