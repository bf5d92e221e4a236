"""The controls of a scene: a fixed fleet, and a clairvoyant schedule that knows the load and the capacity."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from math import ceil, inf, sqrt

from lab.models.servers.profile import ServerProfile
from lab.simulations.scaling.scene import Load, Mix, Result, Scene
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO, SYNC_SECONDS, Observation
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Metric, Read

INITIAL_UTILISATION = 0.7
"""The load of a scene's first replicas, as a share of their capacity."""
LOAD_TEST_REPLICAS = 6
LOAD_TEST_REQUESTS = 1000
LOAD_TEST_LATENCIES = 25.0
"""A load test lasts at least this many request durations, so that an overload has time to show."""
LOAD_TEST_PRECISION = 1.04
MIN_CONCURRENCY = 0.05
"""The lightest load that is tested, in requests in flight per replica."""


@dataclass(frozen=True)
class Schedule:
    """A scaler that sets given replicas for each tick, and then keeps the last count."""

    replicas: Sequence[int]

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]:
        count = self.replicas[min(round(observation.at / SYNC_SECONDS), len(self.replicas) - 1)]
        return count, count, AverageValue(1000), 1000 * count


def run_fixed(scene: Scene, replicas: int, max_violations: float = inf) -> Result:
    """Run a scene on a fleet that has this size from the start."""
    return replace(scene, initial_replicas=replicas).run(Schedule([replicas]), max_violations)


def clairvoyant(scene: Scene, utilisation: float) -> Schedule:
    """Return the schedule that starts each replica just in time to keep the load below this share of the capacity."""
    ticks_ahead = ceil(1.1 * scene.startup_seconds / SYNC_SECONDS) + 1
    peaks = (max(scene.needed_replicas[tick : tick + ticks_ahead]) for tick in range(len(scene.loads)))
    return Schedule([min(max(ceil(peak / utilisation), scene.min_replicas), scene.max_replicas) for peak in peaks])


def sized_scene(
    profile: ServerProfile,
    loads: Sequence[Load],
    needed_replicas: Sequence[float],
    scale: float,
    *,
    startup_seconds: float,
    seed: int,
) -> Scene:
    """Return a scene with `scale` times these loads, enough replicas at its start, and ample room to grow."""
    needed = [scale * replicas for replicas in needed_replicas]
    scaled_loads = [Load(scale * rps, mix) for rps, mix in loads]
    initial_replicas = max(ceil(needed[0] / INITIAL_UTILISATION), 1)
    scene = Scene(profile, scaled_loads, initial_replicas, startup_seconds, seed, needed_replicas=needed)
    return replace(scene, max_replicas=max(scene.max_replicas, ceil(4.0 * max(needed))))


@cache
def measure_capacity_rps(profile: ServerProfile, mix: Mix) -> float:
    """Find the highest rate per replica within the SLO by bisection; the lowest rate tested if there is none."""
    prefill_seconds = mix.input_tokens * (1.0 - mix.hit_rate) * profile.prefill_seconds_per_token
    idle_latency = prefill_seconds + mix.output_tokens * profile.step_seconds[1]
    min_seconds = LOAD_TEST_LATENCIES * max(idle_latency, min(profile.ttft_slo_seconds, profile.latency_slo_seconds))
    best_token_seconds = min(seconds / size for size, seconds in enumerate(profile.step_seconds) if size)
    low = MIN_CONCURRENCY / idle_latency
    high = 1.0 / (prefill_seconds + mix.output_tokens * best_token_seconds)
    while high > LOAD_TEST_PRECISION * low:
        rps = sqrt(low * high)
        if _meets_slo(profile, Load(LOAD_TEST_REPLICAS * rps, mix), min_seconds):
            low = rps
        else:
            high = rps
    return low


def _meets_slo(profile: ServerProfile, load: Load, min_seconds: float) -> bool:
    """Run one load test, whose first fifth is a warm-up."""
    ticks = ceil(max(min_seconds, LOAD_TEST_REQUESTS / load.rps) / SYNC_SECONDS)
    seconds = ticks * SYNC_SECONDS
    scene = Scene(profile, [load] * ticks, LOAD_TEST_REPLICAS)
    result = run_fixed(scene, LOAD_TEST_REPLICAS, ALLOWED_VIOLATION_RATIO * load.rps * seconds)
    return len(result.replicas) == ticks and result.between(seconds / 5.0).miss_ratio <= ALLOWED_VIOLATION_RATIO
