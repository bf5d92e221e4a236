"""Draw a fleet of plain servers and its traffic from a seed. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from statistics import fmean
from typing import Literal, NamedTuple

JOB_SECONDS = (0.05, 3.0)
"""The range of a scene's mean job length, which is drawn on a logarithmic scale."""
MAX_RPS = 30.0
"""A higher rate allows large fleets with short jobs, but then the machine's CPU would decide the latency."""
MAX_BURST_SIZE = 48
"""A larger burst would measure how fast the benchmark itself can send it."""
MIN_BURSTS_PER_SECOND = 0.2
"""Bursts shrink until they are this frequent, so that a short run has enough of them."""
FULL_BATCH_SLOWDOWN = 1.5
"""How much longer a full batch takes than its longest job alone."""
BATCH_WINDOW_SHARE = 0.05
"""How long a server waits for a batch to fill, as a share of the mean job length."""
MIN_BATCH_WINDOW_SECONDS = 0.01
"""In a shorter window, a proxy that limits the requests in flight could not refill a batch."""
SLOW_SERVER_SLOWDOWN = 4.0
CAPACITY_SAMPLES = 500
"""Batches that are drawn to estimate a batching server's capacity."""
PATIENT_SECONDS = 120.0
"""When a patient client gives up. A longer timeout distinguishes more among bad results, and prolongs their runs."""
IMPATIENT_JOBS = (2.0, 10.0)
"""The range of an impatient client's timeout, in mean job lengths on the slowest server."""
MAX_IMPATIENT_SECONDS = 20.0
"""With a longer timeout, few clients would leave during a run."""

Fault = Literal["none", "slow", "failing", "hanging"]
FAULTS: tuple[Fault, ...] = ("none", "none", "slow", "failing")


class Job(NamedTuple):
    """A request: when it is sent, and how long it takes alone on a server of speed 1."""

    at_seconds: float
    seconds: float


@dataclass(frozen=True, slots=True)
class Scene:
    """A fleet and its traffic.

    Attributes:
        speeds: each server's speed, of which the highest is 1.
        slots: the jobs that a server runs at once, or its batch size.
        job_seconds: the mean job length at speed 1.
        job_sigma: the sigma of the log-normal job lengths; 0 makes them constant.
        load: the request rate as a share of the fleet's capacity after the fault.
        max_burst_size: requests arrive in groups of 1 to this many; 1 means Poisson arrivals.
        fault_at_share: when the fault starts, as a share of the run. It lasts until the end.
        has_batch_window: whether a batch may wait to fill. If not, the server runs whatever waits in one pass.
        is_refusing: whether a server answers 409 while its slots are busy.
        stops_on_disconnect: whether a server drops a job whose client has left.
        patience_seconds: when a client gives up.
    """

    seed: int
    speeds: tuple[float, ...] = (1.0, 1.0)
    slots: int = 1
    is_batching: bool = False
    job_seconds: float = 1.0
    job_sigma: float = 0.0
    load: float = 0.5
    max_burst_size: int = 1
    fault: Fault = "none"
    faulty_server: int = 0
    fault_at_share: float = 0.0
    has_batch_window: bool = True
    is_refusing: bool = False
    stops_on_disconnect: bool = False
    patience_seconds: float = PATIENT_SECONDS

    @property
    def batch_window_seconds(self) -> float:
        """How long a batching server waits for a batch to fill."""
        if not self.has_batch_window:
            return 0.0
        return max(BATCH_WINDOW_SHARE * self.job_seconds, MIN_BATCH_WINDOW_SECONDS)

    def batch_seconds(self, jobs_seconds: Sequence[float]) -> float:
        """Return how long a batch of these jobs takes at speed 1."""
        fullness = (len(jobs_seconds) - 1) / (self.slots - 1)
        return max(jobs_seconds) * (1.0 + (FULL_BATCH_SLOWDOWN - 1.0) * fullness)

    def speed_after_fault(self, server: int) -> float:
        """Return a server's speed once the fault has started, which is 0 if it fails or hangs."""
        if server != self.faulty_server or self.fault == "none":
            return self.speeds[server]
        return self.speeds[server] / SLOW_SERVER_SLOWDOWN if self.fault == "slow" else 0.0

    def rate_rps(self) -> float:
        """Return the mean request rate."""
        slot_seconds = self.job_seconds
        if self.is_batching:
            random = Random(0)
            batches = ([self._draw_job_seconds(random) for _ in range(self.slots)] for _ in range(CAPACITY_SAMPLES))
            slot_seconds = fmean(map(self.batch_seconds, batches))
        total_speed = sum(map(self.speed_after_fault, range(len(self.speeds))))
        return self.load * total_speed * self.slots / slot_seconds

    def draw_jobs(self, seconds: float) -> list[Job]:
        """Draw a run's requests, in order. Their number is fixed, so that a short run also has the scene's load."""
        random = Random(f"jobs {self.seed}")
        count = max(round(self.rate_rps() * seconds), 1)
        jobs: list[Job] = []
        while len(jobs) < count:
            at_seconds = random.uniform(0.0, seconds)
            burst_size = min(random.randint(1, self.max_burst_size), count - len(jobs))
            jobs += [Job(at_seconds, self._draw_job_seconds(random)) for _ in range(burst_size)]
        return sorted(jobs, key=lambda job: job.at_seconds)

    def describe(self) -> str:
        """Summarize the scene in one line."""
        traits = [f"{len(self.speeds)}x{self.slots}", f"{self.job_seconds:.2g}s", f"{self.load:.0%}"]
        optional = {
            "batching" if self.has_batch_window else "one-pass": self.is_batching,
            "409": self.is_refusing,
            "impatient": self.patience_seconds < PATIENT_SECONDS,
            "stopping": self.stops_on_disconnect,
            "unequal": len(set(self.speeds)) > 1,
            "varying": self.job_sigma > 0.0,
            "bursts": self.max_burst_size > 1,
            self.fault: self.fault != "none",
        }
        return " ".join(traits + [name for name, applies in optional.items() if applies])

    def _draw_job_seconds(self, random: Random) -> float:
        return self.job_seconds * random.lognormvariate(-(self.job_sigma**2) / 2.0, self.job_sigma)


def draw_scene(seed: int) -> Scene:
    """Draw a scene. Its fleet is redrawn until it needs at most `MAX_RPS`, so short jobs get small fleets."""
    random = Random(f"scene {seed}")
    shortest, longest = JOB_SECONDS
    traffic = Scene(
        seed,
        job_seconds=math.exp(random.uniform(math.log(shortest), math.log(longest))),
        job_sigma=random.choice((0.0, 0.4, 0.8)),
        fault=random.choice(FAULTS),
        fault_at_share=random.uniform(0.0, 0.5),
    )
    scene = _draw_fleet(traffic, random)
    while scene.rate_rps() > MAX_RPS:
        scene = _draw_fleet(traffic, random)
    if random.random() < 0.6:
        return scene
    largest_frequent_burst = round(2.0 * scene.rate_rps() / MIN_BURSTS_PER_SECOND)
    burst_size = min(4 * len(scene.speeds) * scene.slots, largest_frequent_burst, MAX_BURST_SIZE)
    return replace(scene, max_burst_size=max(burst_size, 2))


def draw_hard_scene(seed: int) -> Scene:
    """Draw the scene of `draw_scene`, and add further kinds of servers, hangs and impatient clients."""
    random = Random(f"hard scene {seed}")
    scene = draw_scene(seed)
    if scene.is_batching:
        scene = replace(scene, has_batch_window=random.random() < 0.5)
    else:
        scene = replace(scene, is_refusing=random.random() < 0.3)
    if random.random() < 0.25:
        scene = replace(scene, fault="hanging")
    elif random.random() < 0.4:
        return scene
    patience_seconds = min(
        random.uniform(*IMPATIENT_JOBS) * scene.job_seconds / min(scene.speeds), MAX_IMPATIENT_SECONDS
    )
    return replace(scene, patience_seconds=patience_seconds, stops_on_disconnect=random.random() < 0.4)


def _draw_fleet(traffic: Scene, random: Random) -> Scene:
    """Return the scene with random servers and a random load."""
    count = random.randint(2, 8)
    slowest = random.choice((1.0, 1.0, 0.5, 0.25))
    speeds = [1.0, *(random.uniform(slowest, 1.0) for _ in range(count - 1))]
    random.shuffle(speeds)  # the peers break ties by the servers' order
    is_batching = random.random() < 0.3
    return replace(
        traffic,
        speeds=tuple(speeds),
        slots=random.choice((2, 4, 8) if is_batching else (1, 1, 1, 2, 3, 4, 8)),
        is_batching=is_batching,
        load=random.uniform(0.5, 0.9),
        faulty_server=random.randrange(count),
    )
