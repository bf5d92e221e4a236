"""The stated slots of each server, which all gateways share. This module does no I/O.

In a round, a prediction claims a slot on the server that this gateway believes to be free. Redis grants the claim only
if that is true, and returns what the other gateways hold, so that a denied request can choose again at once.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil, inf

from trimtab.contract import Admission
from trimtab_gateway.admission.room import job_capacity
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.pool.pool import Engine, Pool


def slots_per_server(pool: Pool, rules: Admission) -> float:
    """Return the most predictions that one engine may have: its share of the limit, and no more than its slots."""
    share = ceil(pool.limit / max(len(pool.serving_engines()), 1)) if rules.queue and pool.limit else inf
    return min(share, rules.slots or inf)


class ServerSlots:
    """One service's claims, and the slots that are held.

    Attributes:
        claims: the engine on which each prediction of the current round asks for a slot.
        slots: those of each engine in that round; infinity if there is no limit at present.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._granted_elsewhere: Mapping[str, int] = {}
        self.claims: dict[Waiter, Engine] = {}
        self.slots = inf

    @property
    def granted(self) -> dict[str, int]:
        """The slots that this gateway holds, by the engine's name."""
        return {engine.name: count for engine in self._pool.engines if (count := engine.state.predictions.granted)}

    def limits_for(self, waiter: Waiter) -> tuple[float, float]:
        """Return the slots that may be held with a claim: on its engine, and on all engines together.

        The second number keeps a job from taking a slot for which a request waits at another gateway.
        """
        if waiter.traffic.may_queue:
            return self.slots, inf
        engine = self.claims.get(waiter)
        on_engine = self.slots if engine is None else job_capacity(engine.state, self.slots, is_prediction=True)
        return on_engine, self.slots * max(len(self._pool.serving_engines()), 1)

    def claim(self, waiter: Waiter, engine: Engine) -> None:
        """Keep a slot for a request until the round ends."""
        self.claims[waiter] = engine
        engine.state.predictions.claimed += 1

    def end_round(self) -> Mapping[Waiter, Engine]:
        """Withdraw all claims, and return them."""
        claims, self.claims = self.claims, {}
        for engine in claims.values():
            engine.state.predictions.claimed -= 1
        return claims

    def record_other_gateways(self, granted: Mapping[str, int]) -> bool:
        """Note the slots that the other gateways hold, by the engine's name, and return whether they have changed."""
        if not (granted or self._granted_elsewhere):
            return False
        for engine in self._pool.engines:
            engine.state.predictions.granted_elsewhere = granted.get(engine.name, 0)
        has_changed = granted != self._granted_elsewhere
        self._granted_elsewhere = granted
        return has_changed
