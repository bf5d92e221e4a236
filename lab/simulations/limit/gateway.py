"""A gateway's admission control for predictions, with its real detectors of saturation and of overloads."""

from collections import defaultdict, deque
from dataclasses import dataclass
from functools import partial
from math import ceil, inf
from typing import cast

from lab.simulations.limit.ledger import Ledger
from lab.simulations.limit.policy import write_policy
from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.servers import OK, Call, Pool, Request, Server
from lab.simulations.limit.timeline import EPOCH, Timeline
from trimtab_controller.model.snapshot import AdmissionCounters
from trimtab_gateway.admission.hold_queue import MEMORY_SECONDS
from trimtab_gateway.admission.refusal import WAIT_SHARE, StandingQueue
from trimtab_gateway.admission.waiter import Gate, Waiter
from trimtab_gateway.capacity.estimate import Sample
from trimtab_gateway.capacity.learner import Learner
from trimtab_gateway.engines.predictions import TARGET_SHARE, Predictions
from trimtab_gateway.runtime.averages import DecayingRatio


@dataclass(slots=True, eq=False)
class _Held:
    """A waiting request, with the attributes of `Waiter` that `StandingQueue` reads."""

    request: Request
    arrived_at: float
    slack_seconds: float
    gate: Gate = Gate.BATCH_SLOTS
    is_admitted: bool = False


class _Engine:
    """What the real gateway learns of one server, which includes the requests with which it meets the SLO."""

    def __init__(self) -> None:
        self.learner = Learner()
        self.predictions = Predictions(self.learner)

    def record_sent(self, now: float) -> Sample:
        self.predictions.record_sent(now)
        return self.learner.record_sent(now)

    def record_end(self, sample: Sample, now: float, *, succeeded: bool, slo_seconds: float | None) -> None:
        self.learner.record_end(sample, now, succeeded=succeeded)
        self.predictions.record_end(sample, now, succeeded=succeeded, slo_seconds=slo_seconds)

    def has_room(self, slots: int) -> bool:
        return self.predictions.in_flight < min(slots, self.predictions.limit)


class Gateway:
    """Holds requests until the limit and a server have room, and refuses those that would miss a stated SLO.

    Attributes:
        has_reached_limit: set whenever a request fills the limit, or a server's share of it.
    """

    def __init__(self, scene: LimitScene, timeline: Timeline, pool: Pool, ledger: Ledger) -> None:
        self.limit = scene.configured_limit
        self.has_reached_limit = False
        self._scene = scene
        self._timeline = timeline
        self._pool = pool
        self._ledger = ledger
        self._has_stated_slots = write_policy(scene).spec.stated_slots is not None
        self._waiting: deque[_Held] = deque()
        self._overdue: deque[_Held] = deque()
        self._standing_queue = StandingQueue()
        self._engines = defaultdict[Server, _Engine](_Engine)
        self._response_seconds = DecayingRatio(MEMORY_SECONDS)
        self._admitted = self._refused = self._late = self._in_flight = 0

    def report(self) -> AdmissionCounters:
        """Return what the controller reads."""
        waiting = len(self._waiting) + len(self._overdue)
        arrived = self._admitted + self._refused + waiting
        return AdmissionCounters(EPOCH, arrived, self._admitted, self._refused, self._late, waiting, self._in_flight)

    def submit(self, request: Request) -> None:
        """Admit or hold a request."""
        held = _Held(request, request.enqueued_at, self._slack_seconds())
        self._waiting.append(held)
        self.dispatch()
        if not held.is_admitted and held.slack_seconds < inf:
            self._timeline.call_later(held.slack_seconds, self._expire, held)

    def dispatch(self) -> None:
        """Admit requests while there is room, overdue ones last. Only a wait for a stated slot survives a burst."""
        servers: list[Server] = []
        while (line := self._waiting or self._overdue) and (servers := self._find_room()):
            if self._in_flight >= self.limit:
                break
            self._admit(line.popleft(), self._pool.pick(servers))
        awaits_slot = self._has_stated_slots and not servers
        oldest = [cast("Waiter", line[0]) for line in (self._overdue, self._waiting) if line and awaits_slot]
        self._standing_queue.update(oldest, self._timeline.now)
        while self._overdue and (self._standing_queue.is_overloaded or not awaits_slot):
            self._refused += 1
            self._ledger.lose(self._overdue.popleft().request)

    @property
    def _slots(self) -> int:
        """Each server's share of the limit."""
        return ceil(self.limit / len(self._pool.ready))

    def _find_room(self) -> list[Server]:
        slots = self._slots
        return [server for server in self._pool.ready if self._engines[server].has_room(slots)]

    def _slack_seconds(self) -> float:
        slo_seconds = self._ledger.slo_seconds
        is_saturated = any(self._engines[server].predictions.limit < inf for server in self._pool.ready)
        server_seconds = TARGET_SHARE * slo_seconds if is_saturated else self._response_seconds.value
        return WAIT_SHARE * (slo_seconds - server_seconds if server_seconds < slo_seconds else slo_seconds)

    def _expire(self, held: _Held) -> None:
        if not held.is_admitted:
            held.slack_seconds = self._timeline.now - held.arrived_at  # the same, but for rounding
            self._waiting.remove(held)
            self._overdue.append(held)
            self.dispatch()

    def _admit(self, held: _Held, server: Server) -> None:
        now = held.request.started_at = self._timeline.now
        held.is_admitted = True
        self._admitted += 1
        self._in_flight += 1
        engine = self._engines[server]
        sample = engine.record_sent(now)
        self.has_reached_limit |= self._in_flight >= self.limit or engine.predictions.in_flight >= self._slots
        server.accept(Call(held.request, now, partial(self._respond, engine, sample)))

    def _respond(self, engine: _Engine, sample: Sample, call: Call) -> None:
        now = self._timeline.now
        self._in_flight -= 1
        engine.record_end(sample, now, succeeded=call.status == OK, slo_seconds=self._scene.slo_seconds or None)
        if call.status == OK:
            slo_seconds = self._ledger.slo_seconds
            self._response_seconds.add(call.seconds, 1.0, now)
            self._late += call.seconds <= slo_seconds < now - call.request.enqueued_at
            self._ledger.complete(call.request, now)
        else:
            self._ledger.lose(call.request)
        self.dispatch()
