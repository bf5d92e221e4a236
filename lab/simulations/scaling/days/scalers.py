"""The scalers of a day, and the search for the settings that are chosen in hindsight."""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import cache
from math import inf
from typing import NamedTuple

from lab.simulations.scaling.days.simulation import Simulation, TunableRun
from lab.simulations.scaling.scene import Result
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO

KEDA_PERCENTS = range(30, 202, 2)
"""The targets to search. They exceed 100 because an HPA rounds up, and holds the peak of five minutes."""
KEDA_FAILURES_TO_STOP = 3
"""A higher target can miss less by chance, so the search ends only after this many fail in a row."""


class Run(NamedTuple):
    """One scaler's day, and its setting if that was searched for."""

    result: Result
    setting: str | None = None


def find_cheapest(
    simulation: Simulation,
    run: TunableRun,
    settings: Sequence[int],
    failures_to_stop: int = 1,
    max_miss_ratio: float = ALLOWED_VIOLATION_RATIO,
) -> tuple[int, Result]:
    """Search settings, given from the safest on, for the fewest hours at these misses. If all fail, take the safest."""
    within_slo: dict[int, Result] = {}

    @cache
    def try_setting(setting: int) -> bool:
        result = simulation.try_setting(run, setting, max_miss_ratio)
        if simulation.meets_slo(result, max_miss_ratio):
            within_slo[setting] = result
        return setting in within_slo

    first_failure = bisect_left(settings, True, key=lambda setting: not try_setting(setting))
    failures = 0
    for setting in settings[first_failure:]:
        failures = 0 if try_setting(setting) else failures + 1
        if failures == failures_to_stop:
            break
    if not within_slo:
        return settings[0], run(settings[0], inf)
    return min(within_slo.items(), key=lambda item: item[1].hours)


def _run_smallest_fixed(simulation: Simulation, max_miss_ratio: float = ALLOWED_VIOLATION_RATIO) -> Run:
    sizes = range(simulation.scene.max_replicas, simulation.scene.min_replicas - 1, -1)
    replicas, result = find_cheapest(simulation, simulation.run_fixed, sizes, max_miss_ratio=max_miss_ratio)
    return Run(result, f"{replicas} replicas")


class _KedaTuning(NamedTuple):
    signal: str
    percent: int
    result: Result


def _tune_keda(simulation: Simulation, max_miss_ratio: float) -> _KedaTuning:
    tunings = [
        _KedaTuning(signal, *find_cheapest(simulation, trigger, KEDA_PERCENTS, KEDA_FAILURES_TO_STOP, max_miss_ratio))
        for signal, trigger in simulation.keda_triggers().items()
    ]
    return min(tunings, key=lambda each: (not simulation.meets_slo(each.result, max_miss_ratio), each.result.hours))


def _run_tuned_keda(simulation: Simulation, max_miss_ratio: float = ALLOWED_VIOLATION_RATIO) -> Run:
    signal, percent, result = _tune_keda(simulation, max_miss_ratio)
    return Run(result, f"{signal} {percent} %")


def _run_keda_tuned_yesterday(simulation: Simulation) -> Run:
    signal, percent, _ = _tune_keda(simulation.previous_day(), ALLOWED_VIOLATION_RATIO)
    return Run(simulation.keda_triggers()[signal](percent, inf), f"{signal} {percent} %")


SCALERS: dict[str, Callable[[Simulation], Run]] = {
    "trimtab": lambda simulation: Run(simulation.trimtab_result),
    "fixed": _run_smallest_fixed,
    "fixed-equal": lambda simulation: _run_smallest_fixed(simulation, simulation.trimtab_result.miss_ratio),
    "hpa": lambda simulation: Run(simulation.run_hpa()),
    "keda-capacity": lambda simulation: Run(simulation.run_keda_on_rate(100)),
    "keda-tuned": _run_tuned_keda,
    "keda-equal": lambda simulation: _run_tuned_keda(simulation, simulation.trimtab_result.miss_ratio),
    "keda-yesterday": _run_keda_tuned_yesterday,
}
