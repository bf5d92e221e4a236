"""A scene's calls as stored jobs: the forwarder's own choice in front of the hold queue, with lists for Redis."""

from __future__ import annotations

from collections import Counter, deque
from functools import partial
from math import inf

from bench.model_swaps.balancers import Gateway, HeldCall
from bench.model_swaps.scenes import Call, Scene
from trimtab.contract import Admission
from trimtab.queue.lanes import Backlog, LaneState
from trimtab_gateway.jobs.lanes import Lane, parse_lane
from trimtab_gateway.jobs.services import Services
from trimtab_gateway.jobs.window import Window
from trimtab_gateway.request.headers import TENANT_HEADER
from trimtab_gateway.request.traffic import JOB
from trimtab_gateway.services.jobs import describe_swapping

REPORT_SECONDS = 0.2
"""The interval at which the forwarder reads the picker's report."""
TRANSIT_SECONDS = 0.003
"""From the choice of a job to its arrival in the hold queue. FIFO is charged no such time."""


class StoredJobs(Gateway):
    """One gateway with its forwarder."""

    def __init__(self, scene: Scene, rules: Admission | None = None) -> None:
        super().__init__(scene, rules)
        self._services = Services(is_standalone=True)
        self._window = Window(self.service.policy, self._services)
        self._lanes: dict[str, deque[Call]] = {}
        self._sent_at: dict[Call, float] = {}
        self._give_up_at = scene.calls[-1].at_seconds + 2 * sum(c.seconds + scene.load_seconds for c in scene.calls)
        self.timeline.call_later(0.0, self._read_report)

    def send(self, call: Call) -> None:
        self._lanes.setdefault(_lane_of(call).name, deque()).append(call)
        self._take()

    def record(self, call: Call) -> None:
        super().record(call)
        self._window.open_jobs -= Counter([_lane_of(call)])
        self._window.record_success(self._sent_at.pop(call), self.timeline.monotonic())
        self._take()

    def _read_report(self) -> None:
        report = {
            "policy": self.service.policy,
            "accepts_jobs": True,
            "models": [],
            "servers": len(self.gpus),
            "healthy_servers": len(self.gpus),
            "job_slots": self.service.hold_queue.job_slots,
            "swapping": describe_swapping(self.service),
        }
        self._services.update([report])
        self._take()
        if len(self.latencies) < len(self.scene.calls) and self.timeline.monotonic() < self._give_up_at:
            self.timeline.call_later(REPORT_SECONDS, self._read_report)

    def _take(self) -> None:
        now = self.timeline.monotonic()
        lanes = [LaneState(name, len(calls), calls[0].at_seconds - now) for name, calls in self._lanes.items() if calls]
        starts = self._window.plan_starts(Backlog(tuple(lanes)), {lane.name: inf for lane in lanes}, now)
        for name in Counter(starts).elements():
            call = self._lanes[name].popleft()
            self._window.open_jobs[parse_lane(name)] += 1
            self._sent_at[call] = now
            self.timeline.call_later(TRANSIT_SECONDS, partial(self._forward, call))

    def _forward(self, call: Call) -> None:
        HeldCall(self, call, JOB)


def _lane_of(call: Call) -> Lane:
    return Lane(dict(call.headers).get(TENANT_HEADER, ""), call.model)
