"""All claims on a service's concurrency limit and on its servers' slots. This module does no I/O.

In a round, a prediction claims a slot on the server that this gateway believes to be free. Redis grants the claim only
if that is true, and returns what the other gateways hold, so that a denied request can choose again at once.

The limit is derived from the servers that serve. A request on any other server, such as one that drains or is down,
therefore extends the limit by its own slot, up to the policy's `concurrency.max`.
"""

import json
from collections.abc import Iterable, Mapping
from math import inf

from trimtab_gateway.admission.holding import holds_tasks, is_task_job
from trimtab_gateway.admission.waiter import PredictionLimits, Waiter
from trimtab_gateway.capacity.learner import Verdict
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine

SLOTS = ""
"""The name of the concurrency limit in the gateways' rows in Redis."""
TASKS = " tasks"
"""Follows an engine's name in those rows, for the slots that its tasks take."""
LIMIT = " limit"
"""Follows a server's endpoint in those rows, for the slots of the concurrency limit that its requests hold."""
CLAIMS_PER_ROUND = 32
"""Bounds the work of one call of the script in Redis."""


class Ledger:
    """One service's claims, and the slots that are held.

    Attributes:
        is_shared: whether there is a Redis, through which other gateways may hold slots.
        held: this gateway's slots of the concurrency limit.
        held_by_server: where those slots and its workers' leases are in use, by their names in Redis.
        own_slots: those that it may use while it cannot reach Redis; None if that is not known.
        protects_elsewhere: whether another gateway has recently had a request that is not of low priority.
        has_task_jobs: whether a job has ever taken a slot for a task.
        claims: the engine on which each prediction of the current round asks for a slot.
        slots: the stated ones of each engine in that round; infinity if there is no limit at present.
        predictions: this gateway's requests that hold a slot of an engine.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._granted_elsewhere: Mapping[str, int] = {}
        self.claims: dict[Waiter, Engine] = {}
        self._limits: dict[Waiter, PredictionLimits] = {}
        self.is_shared = False
        self.slots = inf
        self.held = self.predictions = 0
        self.held_by_server: dict[str, int] = {}
        self.own_slots: int | None = None
        self.protects_elsewhere = False
        self.has_task_jobs = False

    @property
    def counts_learned_slots(self) -> bool:
        """Whether predictions take slots although none are stated. Gateways need each other's counts to learn them."""
        return self._pool.has_inferred_slots or (self.is_shared and self._pool.has_recent_refusal)

    @property
    def granted(self) -> dict[str, int]:
        """The slots that this gateway holds, by the engine's name."""
        return {
            engine.name: count
            for engine in self._pool.members.all_engines
            if (count := engine.state.capacity.claims.granted)
        }

    @property
    def task_slots(self) -> dict[str, int]:
        """The slots that this gateway's tasks take, by their names in Redis."""
        are_shared = self.has_task_jobs or (holds_tasks(self._pool) and not self._pool.settings.llm)
        engines = self._pool.engines if are_shared else ()
        return {engine.name + TASKS: count for engine in engines if (count := engine.state.tasks.own_slots)}

    @property
    def has_slots_elsewhere(self) -> bool:
        """Whether other gateways held any slot in the last round. Only another round shows that they have freed it."""
        return any(self._granted_elsewhere.values())

    def count_departed(self) -> int:
        """Return the slots of the limit that any gateway's requests hold on servers that do not serve."""
        if not (self.held_by_server or self._granted_elsewhere):
            return 0
        serving = self._pool.health.serving_endpoints()
        return sum(
            count
            for counts in (self.held_by_server, self._granted_elsewhere)
            for name, count in counts.items()
            if name.endswith(LIMIT) and name[: -len(LIMIT)] not in serving
        )

    def limits_for(self, waiter: Waiter) -> tuple[float, float]:
        """Return the slots that may be held with a claim: on its engine, and on all engines together.

        The second number keeps it from taking a slot for which a request ahead of it waits at another gateway.
        """
        if waiter not in self.claims:
            return self.slots, inf
        limits = self._limits[waiter]
        on_engine = _slots_under(limits, self.claims[waiter])
        if limits.slots < inf and limits.forbids_queue:
            return on_engine, limits.slots * max(len(self._pool.health.serving_engines()), 1) + self.count_departed()
        return on_engine, self._learned_total() if limits.uses_inferred_slots else inf

    def _learned_total(self) -> float:
        """Return the learned slots that are free, plus all that are held, even on a server that hangs or has left."""
        capacities = (engine.state.capacity for engine in self._pool.health.serving_engines())
        free = sum(max(each.learner.load_bound(is_backlog=False) - each.claims.held, 0) for each in capacities)
        elsewhere = sum(count for name, count in self._granted_elsewhere.items() if not name.endswith((TASKS, LIMIT)))
        return max(free, 1) + self.held + elsewhere  # a follow-up may claim a slot on a draining server

    def claim(self, waiter: Waiter, engine: Engine, limits: PredictionLimits) -> None:
        """Keep a slot for a request until the round ends."""
        self.claims[waiter] = engine
        self._limits[waiter] = limits
        engine.state.capacity.claims.pending += 1

    def end_round(self) -> Mapping[Waiter, Engine]:
        """Withdraw all claims, and return them."""
        claims, self.claims = self.claims, {}
        self._limits.clear()
        for engine in claims.values():
            engine.state.capacity.claims.pending -= 1
        return claims

    def grant_locally(self, claims: int, limit: int | None, max_limit: int | None = None) -> list[bool]:
        """Decide on a number of claims without Redis, from this gateway's last share of the limit."""
        slots = limit if self.own_slots is None else self.own_slots
        if not (slots and claims):
            return [True] * claims
        extension = min(self.count_departed(), max((max_limit or inf) - (limit or slots), 0))
        return [self.held + position < slots + extension for position in range(claims)]

    def take(self, waiter: Waiter) -> None:
        """Count the slots of a request that has just got its permit. The caller must call `free`."""
        self._count(waiter, 1)
        self.has_task_jobs |= is_task_job(self._pool, waiter.request)

    def record_route(self, waiter: Waiter, endpoint: str) -> None:
        """Note the server to which a request has been sent. One whose combined call has failed is sent twice."""
        self._forget_route(waiter)
        waiter.endpoint = endpoint
        if waiter.has_slot and not waiter.bypasses_limit:
            name = endpoint + LIMIT
            self.held_by_server[name] = self.held_by_server.get(name, 0) + 1

    def free(self, waiter: Waiter) -> None:
        """Give a request's slots back."""
        self._count(waiter, -1)
        self._forget_route(waiter)

    def _forget_route(self, waiter: Waiter) -> None:
        if waiter.endpoint and waiter.has_slot and not waiter.bypasses_limit:
            name = waiter.endpoint + LIMIT
            self.held_by_server[name] -= 1
            if not self.held_by_server[name]:
                del self.held_by_server[name]

    def _count(self, waiter: Waiter, change: int) -> None:
        self.held += change * waiter.holds_limit_slot
        if waiter.permit is not None and waiter.permit.engine is not None:
            waiter.permit.engine.state.capacity.claims.granted += change
            self.predictions += change

    def encode_verdicts(self) -> str:
        """Serialize what refusals have shown about each engine; empty if they have shown nothing."""
        verdicts = {
            engine.name: verdict
            for engine in self._pool.engines
            if (verdict := engine.state.capacity.learner.verdict).revision
        }
        return json.dumps(verdicts, separators=(",", ":")) if verdicts else ""

    def adopt_verdicts(self, encoded: Iterable[str], now: float) -> None:
        """Pass what the other gateways have encoded to the engines' learners."""
        for text in encoded:
            for name, fields in json.loads(text).items():
                if engine := self._pool.members.engine(name):
                    verdict = Verdict(*fields[: len(Verdict._fields)])  # a later release may add some
                    engine.state.capacity.learner.adopt(verdict, now)

    def record_other_gateways(self, granted: Mapping[str, int]) -> bool:
        """Note the slots that the other gateways hold, by the engine's name, and return whether they have changed."""
        if not (granted or self._granted_elsewhere):
            return False
        for engine in self._pool.members.all_engines:
            engine.state.capacity.claims.elsewhere = granted.get(engine.name, 0)
            engine.state.capacity.claims.tasks_elsewhere = granted.get(engine.name + TASKS, 0)
        has_changed = granted != self._granted_elsewhere
        self._granted_elsewhere = granted
        return has_changed


def _slots_under(limits: PredictionLimits, engine: Engine) -> float:
    """Return the slots that all gateways together may hold on an engine, whether stated or learned."""
    capacity = engine.state.capacity
    slots = limits.slots
    if limits.forbids_queue:
        slots = capacity.backlog_slots(slots, has_foreground=limits.has_foreground)
    if limits.uses_inferred_slots:
        slots = min(slots, capacity.learner.load_bound(is_backlog=limits.forbids_queue))
    return slots
