"""Adapters that run the simulated model server on the routing benchmark's event loop.

One token stands for one second of work on a server of speed 1.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from math import inf, nextafter
from statistics import median

from bench.routing.event_loop import EventLoop
from lab.sim import server as sim
from lab.sim.profile import ServerProfile

MEAN_SECONDS = 0.5
"""Mean service time of a request that runs alone on a server of speed 1."""
SLOTS = 4
"""Requests that a server runs at full speed."""
BATCH = 16
"""Maximum batch size of a batching server. Its throughput stops growing at `SLOTS` requests."""
FAIL_SECONDS = 0.005
"""How long a failing server takes to return its error."""
FAILING_DELAY_SECONDS = 1e9
"""The expected delay of a failing server, which makes the oracle avoid it."""
PROBE_SAMPLES = 8
"""Recent latencies that a server keeps for each in-flight count, to answer Prequal's probes."""


class Job:
    """One request. `work` is in seconds on a server of speed 1, and `token` is for the balancer's own use."""

    __slots__ = ("arrived", "client", "in_flight_on_arrival", "server", "token", "work")

    def __init__(self, arrived: float, work: float, client: int) -> None:
        self.arrived = arrived
        self.work = work
        self.client = client
        self.token: object = None
        self.server = -1
        self.in_flight_on_arrival = 0


class Server:
    """A simulated server as balancers and Prometheus see it. Its counters include failed requests."""

    profile: ServerProfile

    def __init__(self, loop: EventLoop, index: int, speed: float, on_finished: Callable[[Job, bool], None]) -> None:
        self.loop = loop
        self.index = index
        self.name = f"s{index}"
        self.speed = speed
        self.speed_factor = 1.0
        self.active = True
        self.in_flight = 0
        self.completed = 0
        self.failed = 0
        self.latency_seconds_sum = 0.0
        self.engine = sim.Server(self.profile, on_finish=self._on_engine_finish)
        self._on_finished = on_finished
        self._jobs: dict[int, Job] = {}  # by the id of the engine's request
        self._wakeup_at = inf
        self._recent_latencies: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=PROBE_SAMPLES))

    @property
    def current_speed(self) -> float:
        """The nominal speed, including any slowdown."""
        return self.speed * self.speed_factor

    def accept(self, job: Job) -> None:
        """Submit a job to the engine. If the engine rejects it, the job fails after `FAIL_SECONDS`."""
        job.server = self.index
        job.in_flight_on_arrival = self.in_flight
        self.in_flight += 1
        tokens = self._tokens_for(job)
        request = sim.Request(job.arrived, 0.0, tokens, tokens)
        self.engine.advance_to(self.loop.now)
        if self.engine.submit(request):
            self._jobs[id(request)] = job
        else:
            self.loop.call_at(self.loop.now + FAIL_SECONDS, self._complete, job, False)
        self._schedule_wakeup()

    def set_speed_factor(self, factor: float) -> None:
        """Run at this fraction of the nominal speed from now on."""
        self.engine.advance_to(self.loop.now)
        self.speed_factor = factor
        self._apply_speed()
        self._schedule_wakeup()

    def busy_seconds(self) -> float:
        """Return the integral of the utilisation so far, where a full batch is a utilisation of 1."""
        self.engine.advance_to(self.loop.now)
        return self.engine.cpu_seconds / self.profile.cpu_cores

    def expected_seconds(self) -> float:
        """Return the mean latency that one more request would have, which only the oracle can know."""
        return FAILING_DELAY_SECONDS if self.engine.failing else self._expected_latency()

    def latency_at_load(self) -> float | None:
        """Answer a Prequal probe: the median recent latency at the in-flight count nearest to the current one."""
        if not self._recent_latencies:
            return None
        in_flight = self.in_flight
        if in_flight not in self._recent_latencies:
            in_flight = min(self._recent_latencies, key=lambda known: abs(known - self.in_flight))
        return median(self._recent_latencies[in_flight])

    def _tokens_for(self, job: Job) -> float:
        raise NotImplementedError

    def _apply_speed(self) -> None:
        raise NotImplementedError

    def _expected_latency(self) -> float:
        raise NotImplementedError

    def _schedule_wakeup(self) -> None:
        """Make sure that the event loop advances the engine no later than its next event."""
        # Rounding can put the event at the present instant, to which the engine has already advanced.
        event_at = max(self.engine.predict_next_event(), nextafter(self.loop.now, inf))
        if event_at < self._wakeup_at:
            self._wakeup_at = event_at
            self.loop.call_at(event_at, self._wake_up)

    def _wake_up(self) -> None:
        if self.loop.now != self._wakeup_at:
            return  # superseded by an earlier wakeup
        self._wakeup_at = inf
        self.engine.advance_to(self.loop.now)
        self._schedule_wakeup()

    def _on_engine_finish(self, request: sim.Request) -> None:
        self._complete(self._jobs.pop(id(request)), ok=True)

    def _complete(self, job: Job, ok: bool) -> None:
        """Record the job's outcome, and report it to the client."""
        latency = self.loop.now - job.arrived
        self.in_flight -= 1
        self.completed += 1
        self.failed += not ok
        self.latency_seconds_sum += latency
        self._recent_latencies[job.in_flight_on_arrival].append(latency)
        self._on_finished(job, ok)


class SlotServer(Server):
    """Runs `SLOTS` requests at a time behind a FIFO queue.

    A request keeps the speed at which it started, so the speed scales its work rather than the engine's steps.
    """

    profile = ServerProfile(((1, 1.0), (SLOTS, 1.0)), max_batch_size=SLOTS, cpu_cores=SLOTS)

    def _tokens_for(self, job: Job) -> float:
        return job.work / self.current_speed

    def _apply_speed(self) -> None:
        for request in self.engine.queue:
            request.remaining_tokens = self._tokens_for(self._jobs[id(request)])

    def _expected_latency(self) -> float:
        service_seconds = MEAN_SECONDS / self.current_speed
        queue_position = len(self.engine.queue) + 1 if self.engine.batch_size >= SLOTS else 0
        return service_seconds * (1.0 + queue_position / SLOTS)


class BatchServer(Server):
    """Runs up to `BATCH` requests together: at full speed up to `SLOTS` of them, and by processor sharing beyond."""

    profile = ServerProfile(((1, 1.0), (SLOTS, 1.0), (BATCH, BATCH / SLOTS)), max_batch_size=BATCH, cpu_cores=BATCH)

    def __init__(self, loop: EventLoop, index: int, speed: float, on_finished: Callable[[Job, bool], None]) -> None:
        super().__init__(loop, index, speed, on_finished)
        self._apply_speed()

    def _tokens_for(self, job: Job) -> float:
        return job.work

    def _apply_speed(self) -> None:
        self.engine.speed = self.current_speed

    def _expected_latency(self) -> float:
        batch_size = min(self.engine.batch_size + 1, BATCH)
        service_seconds = MEAN_SECONDS / (self.current_speed * min(1.0, SLOTS / batch_size))
        queue_seconds = len(self.engine.queue) * MEAN_SECONDS / (SLOTS * self.current_speed)
        return service_seconds + queue_seconds
