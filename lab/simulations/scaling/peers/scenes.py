"""Random scenes for servers with slots: waves, short startups, surges, low traffic and long jobs."""

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from math import exp, log, sin, tau
from random import Random
from typing import NamedTuple

from lab.simulations.scaling.profiles import WORK_UNITS, gpu_web_server
from lab.simulations.scaling.random.command import draw_scene
from lab.simulations.scaling.scene import HOUR, Load, Mix, Scene, tick_times
from lab.simulations.scaling.service import SYNC_SECONDS
from trimtab_controller.decide.replicas.methods.slots.queueing import late_share

KINDS = ("gpu-fastapi", "jobs", "cpu", "embeddings", "batching-triton")
MAX_REPLICAS = 30
EVENT_SPACING_SECONDS = 3300.0


class SlotScene(NamedTuple):
    """A scene, the slots of one server, and whether its requests are stored jobs, which run again if they are cut."""

    scene: Scene
    slots: int
    are_jobs: bool = False


def build_scene(
    rps: Callable[[float], float],
    request_seconds: float,
    slo_seconds: float,
    *,
    startup_seconds: float = 40.0,
    hours: float = 3.0,
    slots: int = 1,
    are_jobs: bool = False,
    seed: int = 1,
) -> SlotScene:
    """Return a scene on GPU web servers, which begins with enough replicas for its first load."""
    loads = [Load(rps(at), Mix(0.0, WORK_UNITS)) for at in tick_times(hours * HOUR)]
    slack = max(slo_seconds / request_seconds - 1.4, 0.0)
    replicas = next(n for n in count(1) if late_share(n * slots, rps(0.0) * request_seconds, slack) < 0.025)
    profile = gpu_web_server(request_seconds, slo_seconds, slots, 0.1)
    return SlotScene(Scene(profile, loads, replicas, startup_seconds, seed, max_replicas=MAX_REPLICAS), slots, are_jobs)


def _log_uniform(rng: Random, low: float, high: float) -> float:
    return exp(rng.uniform(log(low), log(high)))


def _wave(rng: Random, mean_rps: float) -> Callable[[float], float]:
    phase = rng.uniform(0.0, tau)
    return lambda at: mean_rps * (1.0 + 0.6 * sin(phase + tau * at / 9000.0))


def _startup(rng: Random) -> float:
    return rng.choice((rng.uniform(20.0, 60.0), rng.uniform(20.0, 60.0), 180.0))


def _web_slo(request_seconds: float) -> float:
    """Return a target at the end of one of FastAPI's buckets, which its histogram can judge."""
    return 30.0 if request_seconds < 9.0 else 59.0


def _waves(_: Random, seed: int) -> SlotScene:
    """Take a scene of `scaling-random`. A batching server gets the largest batch that takes half of the target."""
    kind = KINDS[seed % len(KINDS)]
    scene = draw_scene(kind, seed)
    profile = scene.profile
    work = max(load.mix.output_tokens for load in scene.loads)
    longest_step = max(profile.latency_slo_seconds / 2.0 / work, 1.001 * profile.step_seconds[1])
    batch_size = max(n for n in range(1, profile.max_batch_size + 1) if profile.step_seconds[n] <= longest_step)
    return SlotScene(scene, profile.cpu_cores if kind == "cpu" else batch_size)


def _short_startup(rng: Random, seed: int) -> SlotScene:
    scene, slots, _ = _waves(rng, seed)
    return SlotScene(replace(scene, startup_seconds=rng.uniform(20.0, 60.0)), slots)


def _surges(rng: Random, seed: int) -> SlotScene:
    """Draw three surges of 2 to 5 times the load, for 5 to 20 minutes."""
    slots = rng.choice((1, 1, 2))
    seconds = _log_uniform(rng, 4.0, 15.0)
    base_rps = rng.uniform(1.0, 3.0) * slots / seconds
    starts = [EVENT_SPACING_SECONDS * n + rng.uniform(1200.0, 2400.0) for n in range(3)]
    surges = [(start, start + rng.uniform(300.0, 1200.0), rng.uniform(2.0, 5.0)) for start in starts]

    def rps(at: float) -> float:
        return base_rps * max((factor for start, end, factor in surges if start <= at < end), default=1.0)

    return build_scene(rps, seconds, _web_slo(seconds), startup_seconds=_startup(rng), slots=slots, seed=seed)


def _low_traffic(rng: Random, seed: int) -> SlotScene:
    """Draw 1 to 6 requests a minute."""
    seconds = _log_uniform(rng, 5.0, 18.0)
    rps = _wave(rng, rng.uniform(1.0, 6.0) / 60.0)
    return build_scene(rps, seconds, _web_slo(seconds), startup_seconds=_startup(rng), seed=seed)


def _long_jobs(rng: Random, seed: int) -> SlotScene:
    """Draw jobs of 2 to 7 minutes, which keep 2 to 8 replicas busy."""
    seconds = _log_uniform(rng, 120.0, 420.0)
    rps = _wave(rng, rng.uniform(2.0, 8.0) / seconds)
    slo_seconds = round(seconds * rng.uniform(3.0, 5.0))
    return build_scene(rps, seconds, slo_seconds, startup_seconds=_startup(rng), hours=4.0, are_jobs=True, seed=seed)


def _job_bursts(rng: Random, seed: int) -> SlotScene:
    """Draw a trickle of jobs, and three times 10 to 40 at once."""
    seconds = _log_uniform(rng, 30.0, 300.0)
    starts = [EVENT_SPACING_SECONDS * n + rng.uniform(900.0, 2100.0) for n in range(3)]
    bursts = {start // SYNC_SECONDS: rng.uniform(10.0, 40.0) / SYNC_SECONDS for start in starts}
    slo_seconds = round(max(seconds * rng.uniform(3.0, 5.0), 600.0))

    def rps(at: float) -> float:
        return bursts.get(at // SYNC_SECONDS, 0.3 / seconds)

    return build_scene(rps, seconds, slo_seconds, startup_seconds=_startup(rng), are_jobs=True, seed=seed)


FAMILIES: dict[str, Callable[[Random, int], SlotScene]] = {
    "waves": _waves,
    "short-startup": _short_startup,
    "surges": _surges,
    "low-traffic": _low_traffic,
    "long-jobs": _long_jobs,
    "job-bursts": _job_bursts,
}


def draw(family: str, seed: int) -> SlotScene:
    """Return a family's scene for a seed."""
    return FAMILIES[family](Random(f"{family}:{seed}"), seed)
