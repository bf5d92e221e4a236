"""The request queue's state in Redis, and the counters that its scripts keep."""

from collections import Counter, deque
from collections.abc import Callable
from heapq import heappop, heappush
from math import ceil, log2

from lab.simulations.limit.servers import Request
from lab.simulations.limit.timeline import EPOCH, Timeline
from trimtab.queue import Counters, Inspection
from trimtab.queue.counters import BUCKETS_PER_OCTAVE
from trimtab.queue.protocol import Settings

DEFAULT_SETTINGS = Settings(
    default_limit=5,
    lease_seconds=10.0,
    max_length=10_000,
    max_attempts=3,
    result_ttl_seconds=600.0,
    priority_seconds=30.0,
    backoff_seconds=1.0,
    timeout_seconds=5.0,
    max_dead_letters=10_000,
    dead_letter_ttl_seconds=604_800.0,
)
LAST_BUCKET = 80


class QueueModel:
    """Jobs start in order, and a returned one regains its place after its delay, at which `on_due` is called."""

    def __init__(self, timeline: Timeline, on_due: Callable[[], None]) -> None:
        self.waiting = self.in_flight = 0
        self._timeline = timeline
        self._on_due = on_due
        self._new: deque[Request] = deque()
        self._returned: list[tuple[int, Request]] = []
        self._arrivals = self._starts = self._failures = self._released = self._retries = self._dead = 0
        self._delayed = 0
        self._in_flight_seconds = self._waited_seconds = self._service_seconds = self._updated_at = 0.0
        self._histogram = Counter[int]()

    def enqueue(self, job: Request) -> None:
        """Add a job to the backlog."""
        self._arrivals += 1
        self.waiting += 1
        self._new.append(job)

    def take(self) -> Request:
        """Start the first waiting job."""
        job = heappop(self._returned)[1] if self._returned else self._new.popleft()
        job.started_at = self._timeline.now
        self.waiting -= 1
        self._starts += 1
        self._waited_seconds += job.started_at - job.enqueued_at
        self._add_in_flight(1)
        return job

    def complete(self, job: Request) -> None:
        """Settle a job that has succeeded."""
        self._add_in_flight(-1)
        seconds = self._timeline.now - job.started_at
        self._service_seconds += seconds
        bucket = ceil(BUCKETS_PER_OCTAVE * log2(max(1000 * seconds, 1.0)))
        self._histogram[min(bucket, LAST_BUCKET)] += 1

    def fail(self, job: Request, retry_seconds: float | None) -> bool:
        """Settle a failed attempt, or with None a rejected job. Return whether it has become a dead letter."""
        self._add_in_flight(-1)
        self._failures += 1
        if retry_seconds is None or job.attempt >= DEFAULT_SETTINGS.max_attempts:
            self._dead += 1
            return True
        self._retries += 1
        job.attempt += 1
        self._delay(job, retry_seconds)
        return False

    def release(self, job: Request, seconds: float) -> None:
        """Return a job without using its attempt, as a worker does in an outage. This counts as no failure."""
        self._add_in_flight(-1)
        self._released += 1
        self._delay(job, seconds)

    def inspect(self, limit: int) -> Inspection:
        """Return what the controller reads."""
        now = self._timeline.now
        in_flight = self.in_flight
        in_flight_seconds = self._in_flight_seconds + in_flight * (now - self._updated_at)
        counters = Counters(
            arrivals=self._arrivals,
            starts=self._starts,
            completions=self._histogram.total(),
            failures=self._failures,
            released=self._released,
            retries=self._retries,
            dead=self._dead,
            inflight_seconds=in_flight_seconds,
            slots_seconds=in_flight_seconds,
            waited_seconds=self._waited_seconds,
            service_seconds=self._service_seconds,
            at=EPOCH + now if self._starts else 0.0,
            since=EPOCH if self._arrivals else 0.0,
            service=dict(self._histogram),
        )
        first = self._returned[0][1] if self._returned else next(iter(self._new), None)
        oldest_seconds = now - first.enqueued_at if first else 0.0
        return Inspection(
            EPOCH + now, limit, self.waiting, self._delayed, in_flight, in_flight, self._dead, oldest_seconds, counters
        )

    def _add_in_flight(self, change: int) -> None:
        now = self._timeline.now
        self._in_flight_seconds += self.in_flight * (now - self._updated_at)
        self._updated_at = now
        self.in_flight += change

    def _delay(self, job: Request, seconds: float) -> None:
        self._delayed += 1
        self._timeline.call_later(seconds, self._requeue, job)

    def _requeue(self, job: Request) -> None:
        self._delayed -= 1
        self.waiting += 1
        heappush(self._returned, (job.id, job))
        self._on_due()
