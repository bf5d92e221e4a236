"""A discrete-event model of a queue and its workers, which run the real `OutageBackoff`."""

import heapq
import itertools
import math
import random
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field, replace

from trimtab.queue.job import Job
from trimtab.queue.outage import OutageBackoff
from trimtab.queue.protocol import Settings
from trimtab.queue.worker import PAUSE_CHECK_SECONDS

DEFAULTS = Settings(5, 10.0, None, 3, 600.0, 30.0, 1.0, 5.0, 10_000, 604_800.0)
ROUND_TRIP_SECONDS = 0.0005
IDLE = math.inf
"""What a thread yields to wait for a request."""


@dataclass(frozen=True)
class Scene:
    """Requests, workers and faults. The concurrency limit is never reached.

    Attributes:
        requests: each one's arrival time, and whether it is good.
        broken: how many of the workers always fail.
        outages: the (start, end) times between which all jobs fail.
        refused: whether an outage shows as a refused connection.
    """

    requests: Sequence[tuple[float, bool]]
    workers: int = 1
    threads: int = 1
    broken: int = 0
    job_seconds: float = 0.2
    failure_seconds: float = 0.005
    outages: Sequence[tuple[float, float]] = ()
    refused: bool = False


@dataclass
class Result:
    """When each request was done or became a dead letter, by its index, and how many jobs failed."""

    done_at: dict[int, float] = field(default_factory=dict)
    dead_at: dict[int, float] = field(default_factory=dict)
    failures: int = 0


def simulate(scene: Scene, outage_seconds: float = DEFAULTS.outage_seconds, seed: int = 0) -> Result:
    """Run a scene until every request has ended, or for a day. An `outage_seconds` of 0 turns the backoff off."""
    return _Simulation(scene, replace(DEFAULTS, outage_seconds=outage_seconds), seed).run()


class _Simulation:
    """The state of one run."""

    def __init__(self, scene: Scene, settings: Settings, seed: int) -> None:
        self.scene = scene
        self.settings = settings
        self.random = random.Random(seed)
        self.now = 0.0
        self.events: list[tuple[float, int, Callable[[], None]]] = []
        self.sequence = itertools.count()
        self.waiting: list[int] = []
        self.idle: list[Generator[float]] = []
        self.attempts = [1] * len(scene.requests)
        self.result = Result()

    def run(self) -> Result:
        """Process the events in order of time."""
        for index, (at, _) in enumerate(self.scene.requests):
            self._enqueue_after(at, index)
        for worker in range(self.scene.workers):
            backoff = OutageBackoff(self.settings)
            self.idle += [self._work(backoff, worker < self.scene.broken) for _ in range(self.scene.threads)]
        self.random.shuffle(self.idle)
        while self.events and self.now < 86_400:
            self.now, _, event = heapq.heappop(self.events)
            event()
        return self.result

    def _after(self, seconds: float, event: Callable[[], None]) -> None:
        heapq.heappush(self.events, (self.now + seconds, next(self.sequence), event))

    def _enqueue_after(self, seconds: float, index: int) -> None:
        def enqueue() -> None:
            heapq.heappush(self.waiting, index)
            if self.idle:
                self._resume(self.idle.pop(0))

        self._after(seconds, enqueue)

    def _resume(self, thread: Generator[float]) -> None:
        seconds = next(thread)
        if seconds == IDLE:
            self.idle.append(thread)
        else:
            self._after(seconds, lambda: self._resume(thread))

    def _work(self, backoff: OutageBackoff, is_broken: bool) -> Generator[float]:
        """Act as one thread of a worker, yielding the seconds that each step takes."""
        while True:
            if not self.waiting:
                yield IDLE
                continue
            index = heapq.heappop(self.waiting)
            arrived_at, is_good = self.scene.requests[index]
            started_at = self.now
            lease = b"%d:n:1:0:0:%d:0:1:0:0:%d:0:0:%d"
            job = Job(lease % (started_at * 1e6, self.attempts[index], arrived_at * 1e6, index), b"")
            seconds = self.scene.job_seconds * self.random.uniform(0.5, 1.5)
            down_at = min((start for start, end in self.scene.outages if end > started_at), default=math.inf)
            if is_good and not is_broken and started_at + seconds < down_at:
                yield seconds + ROUND_TRIP_SECONDS
                backoff.record_success(job, self.now)
                self.result.done_at[index] = self.now
                continue
            is_cut_off = is_good and not is_broken and down_at > started_at
            yield (down_at - started_at if is_cut_off else self.scene.failure_seconds) + ROUND_TRIP_SECONDS
            error = ConnectionRefusedError() if self.scene.refused and down_at <= started_at else RuntimeError()
            if self._fail(backoff, job, self.now - started_at, error):
                if backoff.claim_progress_check(self.now):
                    backoff.record_completions(len(self.result.done_at), self.now)
                while seconds := backoff.claim_turn(self.now):
                    yield min(seconds, PAUSE_CHECK_SECONDS) + 1e-9

    def _fail(self, backoff: OutageBackoff, job: Job, seconds: float, error: Exception) -> bool:
        """Settle a failed job as the queue does, and return whether it keeps its attempt."""
        self.result.failures += 1
        index = int(job.id)
        delay = self.settings.backoff_seconds * 2 ** (job.attempt - 1) * self.random.uniform(0.5, 1.5)
        verb, _, value = backoff.record_failure(
            (b"retry", job, b"%d:failed" % (delay * 1000)), seconds, self.now, error
        )
        if verb == b"back":
            self._enqueue_after(int(value) / 1000, index)
        elif job.attempt < self.settings.max_attempts:
            self.attempts[index] += 1
            self._enqueue_after(delay, index)
        else:
            self.result.dead_at[index] = self.now
        return verb == b"back"
