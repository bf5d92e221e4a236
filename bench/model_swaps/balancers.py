"""A scene in virtual time, behind the gateway's own admission and routing, one FIFO queue, or a hash."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Self
from zlib import crc32

from bench.model_swaps.scenes import Call, Scene, touch
from bench.simulated_gateway.gateways import Timeline
from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Admission
from trimtab_gateway.admission.exchange import RECHECK_SECONDS
from trimtab_gateway.pool.membership import Member, StaticMembership
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.traffic import INTERACTIVE, TrafficClass
from trimtab_gateway.services.service import Service, Shared


class Gpu:
    """Starts its requests in order. A load waits until those for the model that it evicts have ended."""

    def __init__(self, timeline: Timeline, scene: Scene) -> None:
        self._timeline = timeline
        self._scene = scene
        self._waiting: deque[tuple[Call, Callable[[], None]]] = deque()
        self._running: list[str] = []
        self._loaded_at = 0.0
        self.held: deque[str] = deque(maxlen=scene.held_models)
        self.loads = 0

    def submit(self, call: Call, on_end: Callable[[], None]) -> None:
        self._waiting.append((call, on_end))
        self._start()

    def _start(self) -> None:
        now = self._timeline.monotonic()
        while self._waiting and len(self._running) < self._scene.slots:
            call, on_end = self._waiting[0]
            evicts = call.model not in self.held and 0 < len(self.held) == self.held.maxlen
            if evicts and self.held[0] in self._running:
                return
            self._waiting.popleft()
            if touch(self.held, call.model):
                self.loads += 1
                self._loaded_at = max(self._loaded_at, now) + self._scene.load_seconds
            self._running.append(call.model)
            self._timeline.call_later(max(self._loaded_at - now, 0.0) + call.seconds, partial(self._end, call, on_end))

    def _end(self, call: Call, on_end: Callable[[], None]) -> None:
        self._running.remove(call.model)
        self._start()
        on_end()


class ByHash:
    """Sends each model to one server. The other balancers replace `send`."""

    def __init__(self, scene: Scene) -> None:
        self.timeline = Timeline()
        self.scene = scene
        self.gpus = [Gpu(self.timeline, scene) for _ in range(scene.servers)]
        self.latencies: dict[Call, float] = {}  # of the calls that were answered, in the order of their ends

    def play(self) -> Self:
        for call in self.scene.calls:
            self.timeline.call_later(call.at_seconds, partial(self.send, call))
        self.timeline.run()
        return self

    def send(self, call: Call) -> None:
        self.gpus[crc32(call.model.encode()) % len(self.gpus)].submit(call, partial(self.record, call))

    def record(self, call: Call) -> None:
        self.latencies[call] = self.timeline.monotonic() - call.at_seconds


class Fifo(ByHash):
    """Gives the oldest request to the slot that has been free longest, as HAProxy with `maxconn` does."""

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._free = deque(self.gpus * scene.slots)
        self._waiting: deque[Call] = deque()

    def send(self, call: Call) -> None:
        self._waiting.append(call)
        self._dispatch()

    def _dispatch(self) -> None:
        while self._waiting and self._free:
            call = self._waiting.popleft()
            gpu = self._free.popleft()
            gpu.submit(call, partial(self._end, call, gpu))

    def _end(self, call: Call, gpu: Gpu) -> None:
        self.record(call)
        self._free.append(gpu)
        self._dispatch()


class Gateway(ByHash):
    """One gateway, which starts without any knowledge of the servers."""

    def __init__(self, scene: Scene, rules: Admission | None = None) -> None:
        super().__init__(scene)
        self.by_address = {f"127.0.0.{number}:80": gpu for number, gpu in enumerate(self.gpus, 1)}
        state = SharedState("models/images", clock=self.timeline)
        state._selector._random = Random(1).random  # noqa: SLF001 - for repeatable results
        self.service = service = Service(state, None, Shared(clock=self.timeline, random=Random(0)))
        service.pool.sources = (StaticMembership("the scene", [Member(f"http://{each}") for each in self.by_address]),)
        service.pool.policy_settings = ServiceSettings(admission=rules)
        service.pool.update()
        self._rounds_due: set[float] = set()
        service.hold_queue.on_change = lambda _: self._schedule_round(0.0)

    def send(self, call: Call) -> None:
        HeldCall(self, call)

    def _schedule_round(self, seconds: float) -> None:
        if seconds not in self._rounds_due:
            self._rounds_due.add(seconds)
            self.timeline.call_later(seconds, partial(self._run_round, seconds))

    def _run_round(self, delay_seconds: float) -> None:
        self._rounds_due.remove(delay_seconds)
        queue = self.service.hold_queue
        claims = queue.start_round()
        queue.settle(claims, queue.grant_locally(claims), self.timeline.monotonic())
        if queue.waiters:  # fewer rounds without an event than the gateway runs, which saves most of the CPU time
            self._schedule_round(0.0 if queue.needs_another_round else 10 * RECHECK_SECONDS)


class HeldCall:
    """One request's way through the gateway."""

    def __init__(self, gateway: Gateway, call: Call, traffic: TrafficClass = INTERACTIVE) -> None:
        self._gateway = gateway
        self._call = call
        self._queue = queue = gateway.service.hold_queue
        headers = {":method": "POST", ":path": "/generate", **dict(call.headers)}
        self._request = Request(headers, has_body=True, traffic=traffic, checkpoint=call.model)
        self._waiter = queue.arrive(self, self._request)
        queue.admit(self._waiter, queue.need_of(self._waiter, sees_first_token=True), None)

    def on_admitted(self, endpoint: str) -> None:
        self._assignment = self._gateway.service.scheduler.assign(self._request, {}, endpoint=endpoint)
        self._gateway.by_address[self._assignment.address].submit(self._call, self._on_response)

    def on_refused(self, *_: object) -> None:
        self._queue.leave(self._waiter, succeeded=False)

    def _on_response(self) -> None:
        self._assignment.on_response(200, "", 1)
        self._assignment.finish()
        self._queue.leave(self._waiter, succeeded=True)
        self._gateway.record(self._call)
