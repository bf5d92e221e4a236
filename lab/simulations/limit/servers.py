"""The model servers, and the load balancer in front of them."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from math import inf
from operator import attrgetter
from random import Random
from typing import NamedTuple

from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.timeline import Timeline

OK = 200
UNAVAILABLE = 503
REFUSAL_SECONDS = 0.002
"""How long a refusal takes in a server's metrics."""
MIN_ROUND_TRIP_SECONDS = 0.02
ROUND_TRIP_SHARE = 0.1
"""A refusal occupies its caller for this share of a mean request. Less is more realistic, and costs CPU time."""
PREFILL_STEPS = 5
"""A prompt takes as long as this many output tokens."""
_IN_FLIGHT = attrgetter("in_flight")


@dataclass(slots=True, eq=False)
class Request:
    """A job or a client's request. It has the attributes of `trimtab.queue.Job` that `OutageBackoff` reads."""

    id: int
    enqueued_at: float
    work_seconds: float
    is_bad: bool = False
    started_at: float = 0.0
    attempt: int = 1
    cancelled: bool = False


@dataclass(slots=True, eq=False)
class Call:
    """One attempt at a request. `status` is 0, and `ended_at` infinite, until its server has answered."""

    request: Request
    sent_at: float
    on_response: Callable[[Call], None]
    running_at: float = inf
    ended_at: float = inf
    status: int = 0
    was_refused: bool = False
    ttft_seconds: float = 0.0
    itl_seconds: float = 0.0

    @property
    def seconds(self) -> float:
        """The latency that its server measures."""
        return REFUSAL_SECONDS if self.was_refused else self.ended_at - self.sent_at


class Stretch(NamedTuple):
    """A time in which an LLM server's batch did not change."""

    ended_at: float
    itl_seconds: float
    tokens: float
    in_flight: int


class Server:
    """Runs its requests at one common speed, which depends on their number.

    Attributes:
        responses: the answered calls, in order.
        started: an LLM's calls, in the order in which they joined the batch.
    """

    def __init__(self, scene: LimitScene, timeline: Timeline, number: int) -> None:
        self.name = f"s{number}"
        self.created_at = self.ready_at = -3600.0
        self.speed = 1.0 if number else scene.first_server_speed
        self.in_flight = 0
        self.responses: list[Call] = []
        self.started: list[Call] = []
        self.stretches: list[Stretch] = []
        self._scene = scene
        self._timeline = timeline
        self._max_running = inf if scene.kind in {"share", "thrash"} else scene.slots
        self._waiting: deque[Call] = deque()
        self._running: list[tuple[float, int, Call]] = []
        self._progress = self._updated_at = self._busy_slot_seconds = 0.0
        self._pace = self.speed
        self._version = 0

    @property
    def busy_seconds(self) -> float:
        """The integral of the share of its slots in use."""
        slots = self._scene.slots
        recent_slot_seconds = min(self.in_flight, slots) * (self._timeline.now - self._updated_at)
        return (self._busy_slot_seconds + recent_slot_seconds) / slots

    def accept(self, call: Call) -> None:
        """Start, queue or refuse a call."""
        scene = self._scene
        if scene.is_down_at(call.sent_at):
            self._refuse(call, UNAVAILABLE)
        elif scene.kind == "refuse" and self.in_flight >= scene.slots:
            self._refuse(call, scene.refusal_status)
        else:
            self._advance()
            self.in_flight += 1
            self._waiting.append(call)
            if len(self._running) < self._max_running:
                self._reschedule()

    def _refuse(self, call: Call, status: int) -> None:
        call.status = status
        call.was_refused = True
        call.ended_at = call.sent_at
        self.responses.append(call)
        seconds = max(MIN_ROUND_TRIP_SECONDS, ROUND_TRIP_SHARE * self._scene.work_seconds)
        self._timeline.call_later(seconds, call.on_response, call)

    def _finish(self, version: int) -> None:
        if version != self._version:
            return
        self._advance()
        _, _, call = heappop(self._running)
        self.in_flight -= 1
        call.ended_at = self._timeline.now
        call.status = self._scene.bad_status if call.request.is_bad else OK
        if token_seconds := self._scene.token_seconds:
            work_seconds = call.request.work_seconds * self._scene.work_factor_at(call.sent_at)
            call.itl_seconds = token_seconds * (call.ended_at - call.running_at) / work_seconds
        self.responses.append(call)
        self._reschedule()
        call.on_response(call)

    def _advance(self) -> None:
        """Account for the time since the requests last changed."""
        now = self._timeline.now
        if not (seconds := now - self._updated_at):
            return
        self._updated_at = now
        self._progress += self._pace * seconds
        self._busy_slot_seconds += min(self.in_flight, self._scene.slots) * seconds
        if itl_seconds := self._scene.token_seconds / self._pace:
            self.stretches.append(Stretch(now, itl_seconds, len(self._running) * seconds / itl_seconds, self.in_flight))

    def _reschedule(self) -> None:
        """Fill a free place, and replace the timer of the next response."""
        scene = self._scene
        self._version += 1
        if self._waiting:
            call = self._waiting.popleft()
            call.running_at = self._timeline.now
            work_seconds = call.request.work_seconds * scene.work_factor_at(call.sent_at)
            heappush(self._running, (self._progress + work_seconds, self._version, call))
            if scene.token_seconds:
                call.ttft_seconds = call.running_at - call.sent_at + PREFILL_STEPS * scene.token_seconds / self._pace
                self.started.append(call)
        if self._running:
            self._pace = self.speed * scene.speed(len(self._running))
            seconds = (self._running[0][0] - self._progress) / self._pace
            self._timeline.call_later(max(seconds, 0.0), self._finish, self._version)


class Pool:
    """All servers that have existed, and those that are ready. One that is removed still finishes its requests."""

    def __init__(self, scene: LimitScene, timeline: Timeline) -> None:
        self.servers = [Server(scene, timeline, number) for number in range(scene.servers)]
        self.ready = list(self.servers)
        self.starting: list[Server] = []
        self._scene = scene
        self._timeline = timeline
        self._rng = Random(f"routing {scene.seed}")

    @property
    def replicas(self) -> int:
        """The servers that are ready or starting."""
        return len(self.ready) + len(self.starting)

    def scale(self, replicas: int, startup_seconds: float = 0.0) -> None:
        """Add servers or remove the newest, and let those serve that have started."""
        now = self._timeline.now
        while self.replicas < replicas:
            server = Server(self._scene, self._timeline, len(self.servers))
            server.created_at = now
            server.ready_at = now + startup_seconds
            self.servers.append(server)
            self.starting.append(server)
        while self.replicas > replicas:
            (self.starting or self.ready).pop()
        while self.starting and self.starting[0].ready_at <= now:
            self.ready.append(self.starting.pop(0))

    def pick(self, servers: list[Server]) -> Server:
        """Choose the server with the fewest requests in flight, unless the scene routes at random."""
        first = int(self._rng.random() * len(servers))
        if self._scene.routes_at_random:
            return servers[first]
        return min(servers[first:] + servers[:first], key=_IN_FLIGHT)
