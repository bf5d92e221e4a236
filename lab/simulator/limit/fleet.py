"""The request queue, its workers and the servers, in virtual time."""

from __future__ import annotations

from collections import Counter, deque
from heapq import heappop, heappush
from math import ceil, inf, log2
from typing import NamedTuple

from lab.simulator.limit.scenes import Job, LimitScene
from trimtab.queue import Counters, Inspection


class Response(NamedTuple):
    """When a job ended, and how long it was on its server."""

    at: float
    seconds: float


class Server:
    """Runs its requests at one common speed, which depends on their number."""

    def __init__(self, scene: LimitScene) -> None:
        self.responses: list[Response] = []
        self.in_flight = 0
        self.next_end = inf
        self._scene = scene
        self._waiting: deque[tuple[float, float]] = deque()
        self._running: list[tuple[float, float]] = []
        self._progress = 0.0
        self._speed = 0.0
        self._at = 0.0

    def accept(self, work_seconds: float, now: float) -> None:
        """Start or queue a request."""
        self.in_flight += 1
        self._waiting.append((work_seconds, now))
        self._reschedule(now)

    def finish(self) -> Response:
        """End the request that is due at `next_end`."""
        _, accepted_at = heappop(self._running)
        self.in_flight -= 1
        self.responses.append(Response(self.next_end, self.next_end - accepted_at))
        self._reschedule(self.next_end)
        return self.responses[-1]

    def _reschedule(self, now: float) -> None:
        self._progress += self._speed * (now - self._at)
        self._at = now
        if len(self._running) < self._scene.count_running(self.in_flight):
            work_seconds, accepted_at = self._waiting.popleft()
            heappush(self._running, (self._progress + work_seconds, accepted_at))
        self.next_end = inf
        if self._running:
            self._speed = self._scene.speed(len(self._running))
            self.next_end = now + (self._running[0][0] - self._progress) / self._speed


class Fleet:
    """Workers take jobs up to `limit`, and send each to the server with the fewest in flight."""

    def __init__(self, scene: LimitScene, jobs: list[Job]) -> None:
        self.servers = [Server(scene) for _ in range(scene.servers)]
        self.limit = scene.configured_limit
        self.now = 0.0
        self._slowdown = scene.slowdown
        self._slow_from = 0.2 * scene.seconds
        self._slow_until = 0.3 * scene.seconds
        self._future = deque(jobs)
        self._waiting: deque[Job] = deque()
        self._in_flight = 0
        self._in_flight_seconds = 0.0
        self._histogram = Counter[int]()

    @property
    def is_done(self) -> bool:
        """Whether every job has ended."""
        return not (self._future or self._waiting or self._in_flight)

    def run_until(self, end: float) -> None:
        """Play the arrivals and the responses up to a time."""
        while self.now < end and not self.is_done:
            self._start_jobs()
            server = min(self.servers, key=lambda server: server.next_end)
            arrival_at = self._future[0].at if self._future else inf
            at = min(server.next_end, arrival_at, end)
            self._in_flight_seconds += self._in_flight * (at - self.now)
            self.now = at
            if at == arrival_at:
                self._waiting.append(self._future.popleft())
            elif at == server.next_end:
                self._in_flight -= 1
                bucket = ceil(4 * log2(1000 * server.finish().seconds))  # inverts `bucket_bound_seconds`
                self._histogram[bucket] += 1

    def inspect(self) -> Inspection:
        """Return what the controller reads of the queue in Redis."""
        counters = Counters(
            at=self.now,
            completions=self._histogram.total(),
            inflight_seconds=self._in_flight_seconds,
            slots_seconds=self._in_flight_seconds,
            service=dict(self._histogram),
        )
        waiting = len(self._waiting)
        return Inspection(self.now, self.limit, waiting, 0, self._in_flight, self._in_flight, 0, 0.0, counters)

    def _start_jobs(self) -> None:
        slowdown = self._slowdown if self._slow_from <= self.now < self._slow_until else 1.0
        while self._waiting and self._in_flight < self.limit:
            self._in_flight += 1
            server = min(self.servers, key=lambda server: (server.in_flight, len(server.responses)))
            server.accept(slowdown * self._waiting.popleft().work_seconds, self.now)
