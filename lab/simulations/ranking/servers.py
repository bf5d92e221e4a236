"""Model servers that queue, batch or share a GPU. Work is measured in seconds at speed 1."""

from abc import ABC, abstractmethod
from collections import deque
from dataclasses import dataclass
from heapq import heappop, heappush
from statistics import fmean

FIXED_BATCH_SHARE = 0.6
"""The share of a full batch's time that does not depend on its size."""
FAILURE_SECONDS = 0.005


@dataclass(slots=True)
class Counters:
    """A server's totals. `finished` includes 4xx and 5xx, and `busy_seconds` is the time with any request."""

    finished: int = 0
    failed: int = 0
    rejected: int = 0
    latency_seconds: float = 0.0
    busy_seconds: float = 0.0
    slot_seconds: float = 0.0


class Server(ABC):
    """A server that completes `speed * slots` of work per second when it is full. At speed 0 it is paused."""

    def __init__(self, speed: float, slots: int) -> None:
        self.speed = speed
        self.slots = slots
        self.in_flight = 0
        self.counters = Counters()
        self.responses: list[tuple[float, float]] = []
        """The arrival time and latency of each success."""
        self._now = 0.0
        self._progress = 0.0
        self._running: list[tuple[float, float]] = []
        """A heap of the progress at which each request ends, with its arrival time."""
        self._waiting: deque[tuple[float, float]] = deque()

    def submit(self, now: float, work: float) -> None:
        """Accept a request."""
        self.advance(now)
        self.in_flight += 1
        self._waiting.append((work, now))
        self._start_waiting()

    def fail(self) -> None:
        """Answer a request with an error at once."""
        self.counters.finished += 1
        self.counters.failed += 1
        self.counters.latency_seconds += FAILURE_SECONDS

    def reject(self) -> None:
        """Answer a request with a 4xx at once."""
        self.counters.finished += 1
        self.counters.rejected += 1
        self.counters.latency_seconds += FAILURE_SECONDS

    def advance(self, now: float) -> None:
        """Work until this time."""
        running, counters = self._running, self.counters
        while running and self.speed:
            used_slots = min(len(running), self.slots)
            pace = self.speed * used_slots / len(running)
            seconds_to_end = (running[0][0] - self._progress) / pace
            seconds = min(seconds_to_end, now - self._now)
            self._now += seconds
            self._progress += seconds * pace
            counters.busy_seconds += seconds
            counters.slot_seconds += seconds * used_slots
            if seconds < seconds_to_end:
                break
            arrived_at = heappop(running)[1]
            self.in_flight -= 1
            self.responses.append((arrived_at, self._now - arrived_at))
            counters.finished += 1
            counters.latency_seconds += self._now - arrived_at
            if self._waiting:
                self._start_waiting()
        self._now = now

    @abstractmethod
    def _start_waiting(self) -> None:
        """Start the waiting requests that there is room for."""

    def _start(self, work: float, arrived_at: float) -> None:
        heappush(self._running, (self._progress + work, arrived_at))


class QueueingServer(Server):
    """Runs one request in each slot, in order of arrival."""

    def _start_waiting(self) -> None:
        if len(self._running) < self.slots:
            self._start(*self._waiting.popleft())


class BatchingServer(Server):
    """Runs the waiting requests as one batch, like Triton's dynamic batcher."""

    def _start_waiting(self) -> None:
        if self._running:
            return
        batch = [self._waiting.popleft() for _ in range(min(self.slots, len(self._waiting)))]
        size_factor = FIXED_BATCH_SHARE + (1.0 - FIXED_BATCH_SHARE) * len(batch) / self.slots
        batch_work = size_factor * fmean([work for work, _ in batch])
        for _, arrived_at in batch:
            self._start(batch_work, arrived_at)


class SharingServer(Server):
    """Runs all requests at once. Beyond its slots, they slow each other down."""

    def _start_waiting(self) -> None:
        self._start(*self._waiting.popleft())


KINDS: dict[str, type[Server]] = {"queue": QueueingServer, "batch": BatchingServer, "share": SharingServer}
