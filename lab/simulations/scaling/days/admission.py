"""A fleet behind the gateway's admission control, whose real detector decides when the queue is an overload."""

from collections import deque
from collections.abc import Collection
from math import inf
from typing import NamedTuple, cast

from lab.models.servers.server import Request
from lab.simulations.scaling.peers.fleet import Fleet, Pod
from lab.simulations.scaling.scene import Scene
from trimtab_controller.model.snapshot import AdmissionCounters
from trimtab_gateway.admission.hold_queue import MEMORY_SECONDS
from trimtab_gateway.admission.refusal import LASTING_SHARE, WAIT_SHARE, StandingQueue
from trimtab_gateway.admission.waiter import Gate, Waiter
from trimtab_gateway.runtime.averages import DecayingRatio

RECHECK_SECONDS = 0.25
"""How often overdue requests are checked for an overload. The gateway's 50 ms would cost more CPU time."""
TIMER_DELAY_SECONDS = 1e-6
"""A timer fires this long after its threshold, so that rounding cannot put it before."""


class _Held(NamedTuple):
    """A waiting request, with the fields of a `Waiter` that `StandingQueue` reads."""

    request: Request
    arrived_at: float
    slack_seconds: float
    gate: Gate = Gate.BATCH_SLOTS

    @property
    def deadline(self) -> float:
        return self.arrived_at + self.slack_seconds


class AdmissionFleet(Fleet):
    """Refuses the requests that outlast their slack while the queue stands. No client retries."""

    def __init__(self, slot_scene: tuple[Scene, int, bool], *, grace_seconds: float) -> None:
        super().__init__(slot_scene, grace_seconds=grace_seconds)
        self._slo_seconds = self.scene.profile.latency_slo_seconds
        self._response_seconds = DecayingRatio(MEMORY_SECONDS)
        self._standing_queue = StandingQueue()
        self._held: deque[_Held] = deque()
        self._next_round_at = -inf
        self._late_by_wait = 0

    @property
    def counters(self) -> AdmissionCounters:
        """What the gateway reports to the controller."""
        return AdmissionCounters(
            since=0.0,
            arrived=self.arrived,
            admitted=self.arrived - self.refused - len(self.waiting),
            refused=self.refused,
            late=self._late_by_wait,
            waiting=len(self.waiting),
            in_flight=self.running,
        )

    def _dispatch(self) -> None:
        had_waiters = bool(self._held)
        super()._dispatch()
        if len(self.waiting) > len(self._held):
            self._held.append(_Held(self.waiting[-1], self.at, self._slack_seconds()))
        if had_waiters or self._held:
            self._refuse_overdue()
        if self._held:
            self._schedule_round()

    def _send(self, request: Request, pod: Pod) -> None:
        if self._held:
            self._held.popleft()
        super()._send(request, pod)

    def _record_completion(self, request: Request, server_seconds: float) -> None:
        super()._record_completion(request, server_seconds)
        self._response_seconds.add(server_seconds, 1.0, self.at)
        self._late_by_wait += server_seconds <= self._slo_seconds < self.at - request.at

    def _slack_seconds(self) -> float:
        """Return how long a new request may wait during an overload."""
        spare_seconds = self._slo_seconds - self._response_seconds.value
        return WAIT_SHARE * (spare_seconds if spare_seconds > 0.0 else self._slo_seconds)

    def _refuse_overdue(self) -> None:
        self._update_standing_queue()
        if not self._standing_queue.is_overloaded:
            return
        kept = deque(each for each in self._held if each.deadline > self.at)
        if refused := len(self._held) - len(kept):
            self.refused += refused
            self._held = kept
            self.waiting = deque(each.request for each in kept)
            self._update_standing_queue()

    def _update_standing_queue(self) -> None:
        self._standing_queue.update(cast("Collection[Waiter]", self._held), self.at)

    def _schedule_round(self) -> None:
        """Wake up when a wait next crosses one of the detector's thresholds."""
        at = min(each.deadline for each in self._held)
        if at <= self.at:
            at = self.at + RECHECK_SECONDS
        elif self._standing_queue.is_overloaded:
            lasting_at = min(each.arrived_at + LASTING_SHARE * each.slack_seconds for each in self._held)
            at = lasting_at if lasting_at > self.at else at
        at += TIMER_DELAY_SECONDS
        if not self.at < self._next_round_at <= at:
            self._next_round_at = at
            self._schedule(at, lambda: None)  # every event ends with a dispatch
