"""Draw the workers and the tasks of a backlog scene from its seed."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import pairwise
from math import ceil, pi, sin
from random import Random

from lab.simulations.scaling.random.command import log_uniform

SCENE_SECONDS = 6 * 3600.0
WARM_UP_SECONDS = 1800.0
"""The first part of a scene, which is not judged."""
MAX_RPS = 15.0
"""Bounds the run time."""
TARGETS_SECONDS = (10, 30, 60, 120, 300, 900, 1800, 3600)
PREFETCH_BY_BROKER = {"list": 0, "rq": 0, "celery": 4, "dramatiq": 1}
"""The tasks that a worker takes in advance for each of its threads, by default."""
HIGH_SECONDS = 7200.0
"""How long a step, or a period of slower tasks, lasts."""
BURST_SECONDS = 300.0
DEPENDENCY_PEAK_SECONDS = 2400.0
DEPENDENCY_SHARE = 0.65
"""The share of the peak that a dependency passes."""
SLOWER_FACTOR = 2.5
BATCH_GAP_SECONDS = 5000.0
TRAIT_SHARE = 0.5
"""The share of the scenes that get each trait of real workers, among those that can have it."""


class Load(StrEnum):
    """The shape of the load."""

    STEADY = "steady"
    DAILY = "daily"
    STEP = "step"
    BURST = "burst"
    BATCH = "batch"
    SLOWER = "slower"
    DEPENDENCY = "dependency"


@dataclass(frozen=True)
class BacklogScene:
    """Six hours of tasks. Every scaler gets the same ones.

    Args:
        threads: the tasks that one replica runs at once.
        dependency_slots: the tasks that all replicas together can run at once; 0 without such a limit.
        arrivals: the time of each task, in order.
        durations: the seconds that each takes.
        load_seconds: the time from a pod's readiness until it takes tasks.
        late_multiplier: Celery's prefetch multiplier if it acknowledges a task at its end; otherwise 0.
        has_one_batch: whether the first batch is also the last.
    """

    seed: int
    load: Load
    broker: str
    threads: int
    startup_seconds: float
    target_seconds: int
    first_replicas: int
    max_replicas: int
    dependency_slots: int
    arrivals: list[float]
    durations: list[float]
    load_seconds: float = 0.0
    late_multiplier: int = 0
    has_one_batch: bool = False

    @property
    def prefetch(self) -> int:
        """The tasks that one replica holds beside those that it runs."""
        per_thread = self.late_multiplier - 1 if self.late_multiplier else PREFETCH_BY_BROKER[self.broker]
        return per_thread * self.threads

    @property
    def labels(self) -> tuple[str, ...]:
        """The scene's value in each dimension."""
        is_tight = self.target_seconds < 2.0 * (self.startup_seconds + self.load_seconds)
        target = f"target {'under' if is_tight else 'over'} two startups"
        traits = {
            "loads a model": self.load_seconds,
            "acks late": self.late_multiplier,
            "one batch": self.has_one_batch,
        }
        return (self.load.value, self.broker, target, *(label for label, value in traits.items() if value))


def draw_scene(seed: int) -> BacklogScene:
    """Return a seed's scene with some of the traits of real workers. Each trait has its own random stream."""
    late, model, batch = (Random(f"{seed} {trait}") for trait in ("late", "model", "batch"))
    scene = draw_plain_scene(seed)
    if scene.broker == "celery" and late.random() < TRAIT_SHARE:
        scene = replace(scene, late_multiplier=late.choice((1, PREFETCH_BY_BROKER["celery"])))
    if model.random() < TRAIT_SHARE:
        scene = replace(scene, load_seconds=model.uniform(30.0, 120.0))
    if scene.load is Load.BATCH and batch.random() < TRAIT_SHARE:
        scene = _without_later_batches(scene)
    return scene


def _without_later_batches(scene: BacklogScene) -> BacklogScene:
    _, *later_times = sorted({at for at, next_at in pairwise(scene.arrivals) if at == next_at}) or [0.0]
    kept = [number for number, at in enumerate(scene.arrivals) if at not in later_times]
    arrivals = [scene.arrivals[number] for number in kept]
    durations = [scene.durations[number] for number in kept]
    return replace(scene, arrivals=arrivals, durations=durations, has_one_batch=True)


def draw_plain_scene(seed: int) -> BacklogScene:
    """Return a seed's scene without those traits. Any 28 consecutive seeds cross the load and the broker."""
    rng = Random(seed)
    load = list(Load)[seed % len(Load)]
    broker = list(PREFETCH_BY_BROKER)[seed // len(Load) % len(PREFETCH_BY_BROKER)]
    task_seconds = log_uniform(rng, 0.2, 120.0)
    startup_seconds = log_uniform(rng, 20.0, 300.0)
    peak_replicas = log_uniform(rng, 2.0, 20.0)
    threads = 1 if broker == "rq" else rng.choice((1, 2, 4, 8))
    while threads > 1 and peak_replicas * threads / task_seconds > MAX_RPS:
        threads //= 2
    peak_replicas = min(peak_replicas, MAX_RPS * task_seconds / threads)
    peak_rps = peak_replicas * threads / task_seconds

    draw_size = _choose_sizes(rng)
    p95_seconds = task_seconds * sorted(draw_size() for _ in range(400))[380]
    p95_seconds *= SLOWER_FACTOR if load is Load.SLOWER else 1.0
    target_seconds = rng.choice([seconds for seconds in TARGETS_SECONDS if seconds >= 2.0 * p95_seconds][:4])

    event_at = rng.uniform(3600.0, 9000.0)
    share_at = _draw_shape(rng, load, event_at)
    arrivals = _draw_arrivals(rng, peak_rps, share_at)
    if load is Load.BATCH:  # each takes the peak fleet about one or two targets
        for number in range(3):
            arrivals += [event_at + number * BATCH_GAP_SECONDS] * ceil(peak_rps * target_seconds * rng.uniform(0.7, 2))
        arrivals.sort()
    slow_until = event_at + HIGH_SECONDS if load is Load.SLOWER else event_at
    durations = [task_seconds * draw_size() * (SLOWER_FACTOR if event_at < at < slow_until else 1.0) for at in arrivals]
    return BacklogScene(
        seed,
        load,
        broker,
        threads,
        startup_seconds,
        target_seconds,
        first_replicas=ceil(1.3 * peak_replicas * share_at(0.0)),
        max_replicas=max(10, 4 * ceil(peak_replicas)),
        dependency_slots=ceil(DEPENDENCY_SHARE * peak_replicas * threads) if load is Load.DEPENDENCY else 0,
        arrivals=arrivals,
        durations=durations,
    )


def _choose_sizes(rng: Random) -> Callable[[], float]:
    """Return one of four distributions of a task's time, each with a mean of 1."""
    return rng.choice(
        (
            lambda: rng.uniform(0.8, 1.2),
            lambda: rng.expovariate(1.0),
            lambda: rng.lognormvariate(-0.125, 0.5),
            lambda: 5.5 if rng.random() < 0.1 else 0.5,
        )
    )


def _draw_shape(rng: Random, load: Load, event_at: float) -> Callable[[float], float]:
    """Return the load at a time, as a share of the peak."""
    low = 1.0 / rng.uniform(2.0, 5.0)
    period_seconds = rng.uniform(1800.0, 4000.0)
    shapes: dict[Load, Callable[[float], float]] = {
        Load.STEADY: lambda _: 1.0,
        Load.DAILY: lambda at: 0.6 + 0.4 * sin(2.0 * pi * (at + 3.0 * event_at) / SCENE_SECONDS),
        Load.STEP: lambda at: 1.0 if event_at < at < event_at + HIGH_SECONDS else low,
        Load.BURST: lambda at: 1.0 if at % period_seconds > period_seconds - BURST_SECONDS else low,
        Load.BATCH: lambda _: 0.15,
        Load.SLOWER: lambda _: 1.0 / SLOWER_FACTOR,
        Load.DEPENDENCY: lambda at: 1.0 if event_at < at < event_at + DEPENDENCY_PEAK_SECONDS else 0.4,
    }
    return shapes[load]


def _draw_arrivals(rng: Random, peak_rps: float, share_at: Callable[[float], float]) -> list[float]:
    """Return Poisson arrivals, by thinning those of the peak rate."""
    arrivals = []
    at = 0.0
    while (at := at + rng.expovariate(peak_rps)) < SCENE_SECONDS:
        if rng.random() < share_at(at):
            arrivals.append(at)
    return arrivals
