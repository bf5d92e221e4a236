"""Pick a router's best setting for a workload, and find its capacity with few runs."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from bench.capacity import dynamo
from bench.capacity.routers import DYNAMO, ENVOY, SMG, VLLM_ROUTER
from bench.capacity.runs import Job
from bench.capacity.setups import DEFAULT, MESH, Setup
from lab.simulations.llm_fleets.results import RunResult
from lab.simulations.llm_fleets.workloads import WORKLOADS, generate_agents, generate_burst, generate_system_prompts

TARGET_ATTAINMENT = 0.95
STEP_FACTOR = 1.1
"""The loads are a workload's own times a whole power of this factor. That power is called the step."""
MIN_STEP = -15
MAX_STEP = 9
MAX_STRIDE = 4
GENTLE_SLOPE = 0.06
"""Attainments that differ by less are interpolated over up to `MAX_STRIDE` steps, which saves runs."""
RETUNE_STEPS = 4
RETUNED_SETTINGS = 3
"""The best few settings are compared again if the capacity lies this far from the load at which they were compared."""
TIED_ATTAINMENT = 0.99
"""They are also compared again if two reach this share, because that load was too low to tell them apart."""
CLOSE_ATTAINMENT = 0.05
"""One seed cannot rule out a runner-up that is this close to the best setting."""
CHART_STEPS = 3
"""The first seed also runs this far above the capacity, to show how a router degrades."""
ENVOY_FIRST_STEP = -4
"""Saves runs, because Envoy ignores the caches. The result does not depend on it."""

_SMG_ALWAYS = ("cache_aware", "cache_aware+unprotected", "manual", MESH)
_SMG_BY_SESSION = ("consistent_hashing", "manual+min_group", "manual+min_group+unprotected")
_FOR_SESSIONS = {
    DYNAMO: tuple(dynamo.SETTINGS),
    VLLM_ROUTER: ("cache_aware", "consistent_hash", "sticky_least_loaded"),
    SMG: (*_SMG_ALWAYS, *_SMG_BY_SESSION, "cache_aware+sticky"),
}
_FOR_PROMPTS = {**_FOR_SESSIONS, SMG: (*_SMG_ALWAYS, *_SMG_BY_SESSION, "prefix_hash")}
_FOR_LITTLE_SHARING = {
    DYNAMO: tuple(dynamo.SETTINGS),
    VLLM_ROUTER: ("cache_aware", "cache_aware+balanced", "consistent_hash", "sticky_least_loaded", "power_of_two"),
    SMG: (*_SMG_ALWAYS, "cache_aware+balanced", "cache_aware+sticky", "prefix_hash", "least_load"),
}
CANDIDATES = {generate_agents: _FOR_SESSIONS, generate_system_prompts: _FOR_PROMPTS, generate_burst: _FOR_PROMPTS}
"""The settings to try, by traffic. All other traffic gets `_FOR_LITTLE_SHARING`."""

type Measure = Callable[[Sequence[Job]], list[RunResult]]
"""Returns the results of some runs, which it may measure side by side."""


class Capacity(NamedTuple):
    """The highest load within the SLO. `bound` is `<` or `>` if it lies beyond the loads that are searched."""

    load: float
    rps: float
    bound: str = ""


class Tuning(NamedTuple):
    """The best setting, and the results of all from the best to the worst, at the step at which they were compared."""

    setup: Setup
    step: int
    results: dict[str, RunResult]
    earlier: Tuning | None = None

    def finalists(self) -> list[Setup]:
        """Return the settings whose capacity is measured: the winner of each comparison, and a close runner-up."""
        setups = [self.setup]
        for name, result in list(self.results.items())[1:2]:
            if self.results[self.setup.setting].attainment - result.attainment < CLOSE_ATTAINMENT:
                setups.append(self.setup._replace(setting=name))
        if self.earlier and self.earlier.setup not in setups:
            setups.append(self.earlier.setup)
        return setups


def load_at(workload: str, step: int) -> float:
    """Return the load at a step, as a whole number of agents or as requests per second."""
    return WORKLOADS[workload].scaled_load(STEP_FACTOR**step)


class Search:
    """The search for one router's capacity under one workload. The same results always lead to the same runs."""

    def __init__(self, workload: str, router: str, instances: int, measure: Measure) -> None:
        self.workload = workload
        self.router = router
        self.instances = instances
        self._measure = measure

    def tune(self, seed: int) -> Tuning:
        """Compare the settings at a load near the capacity of the best."""
        settings_by_router = CANDIDATES.get(WORKLOADS[self.workload].generator, _FOR_LITTLE_SHARING)
        settings = settings_by_router.get(self.router)
        if settings is None:
            return Tuning(Setup(self.router, self.instances, DEFAULT), ENVOY_FIRST_STEP * (self.router == ENVOY), {})
        settings = [setting for setting in settings if setting != MESH or self.instances > 1]
        tuning = self._compare(settings, 0, seed)
        step = last_passing_step(self.bracket(tuning.setup, seed, 0, stride=2)) + 1
        is_tied = list(tuning.results.values())[1].attainment >= TIED_ATTAINMENT
        if step == 0 or (abs(step) < RETUNE_STEPS and not is_tied):
            return tuning
        finalists = list(tuning.results)[:RETUNED_SETTINGS]
        return self._compare(finalists, step, seed)._replace(earlier=tuning)

    def _compare(self, settings: Sequence[str], step: int, seed: int) -> Tuning:
        setups = [Setup(self.router, self.instances, setting) for setting in settings]
        results = dict(zip(settings, self._measure([self.job(setup, step, seed) for setup in setups]), strict=True))
        ranked = sorted(settings, key=lambda name: (-results[name].attainment, results[name].mean_ttft_seconds))
        return Tuning(Setup(self.router, self.instances, ranked[0]), step, {name: results[name] for name in ranked})

    def job(self, setup: Setup, step: int, seed: int) -> Job:
        """Return the run at a step."""
        return Job(self.workload, setup, load_at(self.workload, step), seed)

    def bracket(self, setup: Setup, seed: int, step: int, *, stride: int) -> dict[int, RunResult]:
        """Run steps until two close ones lie on either side of the target, and return all results by step."""
        results: dict[int, RunResult] = {}
        while True:
            (results[step],) = self._measure([self.job(setup, step, seed)])
            low = last_passing_step(results)
            high = min((step for step in results if step > low), default=None)
            if high is None:
                step = min(low + stride, MAX_STEP)
            elif low not in results:
                step = max(high - stride, MIN_STEP)
            elif results[low].attainment - results[high].attainment < GENTLE_SLOPE:
                return results
            else:
                step = (low + high) // 2
            if step in results:
                return results
            stride = min(2 * stride, MAX_STRIDE)

    def interpolate(self, results: dict[int, RunResult]) -> Capacity:
        """Interpolate linearly between the two steps on either side of the target."""
        low = last_passing_step(results)
        high = min((step for step in results if step > low), default=None)
        if high is None:
            return Capacity(load_at(self.workload, low), results[low].offered_rps, ">")
        if low not in results:
            return Capacity(load_at(self.workload, high), results[high].offered_rps, "<")
        share = (results[low].attainment - TARGET_ATTAINMENT) / (results[low].attainment - results[high].attainment)
        load = (1 - share) * load_at(self.workload, low) + share * load_at(self.workload, high)
        if not WORKLOADS[self.workload].has_agents:
            return Capacity(load, load)
        return Capacity(load, (1 - share) * results[low].offered_rps + share * results[high].offered_rps)


def last_passing_step(results: dict[int, RunResult]) -> int:
    """Return the highest step that met the target, or the step below all others if none did."""
    passing = [step for step, result in results.items() if result.attainment >= TARGET_ATTAINMENT]
    return max(passing, default=min(results) - 1)
