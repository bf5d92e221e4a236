"""The scalers of a day, and the search for the settings that are chosen in hindsight."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import cache
from math import inf
from typing import NamedTuple

from bench.scaling.days.simulation import Simulation, TunableRun
from bench.scaling.scene import Result

KEDA_DEFAULT_PERCENT = 70
KEDA_PERCENTS = range(30, 202, 2)
"""The targets to search. They exceed 100 because an HPA rounds up, and holds the peak of five minutes."""
KEDA_FAILURES_TO_STOP = 3
"""A higher target can miss less by chance, so the search ends only after this many fail in a row."""


class Run(NamedTuple):
    """One scaler's day, and its setting if that was chosen in hindsight."""

    result: Result
    setting: str | None = None


def find_cheapest(
    simulation: Simulation, run: TunableRun, settings: Sequence[int], failures_to_stop: int = 1
) -> tuple[int, Result]:
    """Search settings, given from the safest on, for the fewest hours within the SLO. If all fail, take the safest."""
    within_slo: dict[int, Result] = {}

    @cache
    def try_setting(setting: int) -> bool:
        result = run(setting, simulation.allowed_violations)
        if simulation.meets_slo(result):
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


def _run_smallest_fixed(simulation: Simulation) -> Run:
    sizes = range(simulation.scene.max_replicas, simulation.scene.min_replicas - 1, -1)
    replicas, result = find_cheapest(simulation, simulation.run_fixed, sizes)
    return Run(result, f"{replicas} replicas")


def _run_tuned_keda(simulation: Simulation) -> Run:
    runs = []
    for signal, trigger in simulation.keda_triggers().items():
        percent, result = find_cheapest(simulation, trigger, KEDA_PERCENTS, KEDA_FAILURES_TO_STOP)
        runs.append(Run(result, f"{signal} {percent} %"))
    return min(runs, key=lambda run: (not simulation.meets_slo(run.result), run.result.hours))


SCALERS: dict[str, Callable[[Simulation], Run]] = {
    "trimtab": lambda simulation: Run(simulation.run_trimtab()),
    "fixed": _run_smallest_fixed,
    "hpa": lambda simulation: Run(simulation.run_hpa()),
    "keda-70": lambda simulation: Run(simulation.run_keda_on_rate(KEDA_DEFAULT_PERCENT)),
    "keda-tuned": _run_tuned_keda,
}
