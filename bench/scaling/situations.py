"""Judge the autoscaler in situations that mislead a capacity estimate, each beside a fixed fleet."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from bench.report import Report
from bench.scaling.cases import ALLOWED_VIOLATION_RATIO
from bench.scaling.controls import run_fixed
from bench.scaling.init_situations import INIT_SITUATIONS, Check, InitSituation
from bench.scaling.profiles import CACHE_BOUND, WORK_UNITS, job_server
from bench.scaling.runner import CONTROLLER_PATH, make_parser, run_all
from bench.scaling.scene import HOUR, Load, Mix, Result, Scene, ramp, tick_times

RELAXED_ITL = replace(CACHE_BOUND, itl_slo_seconds=0.25)
"""A server whose ITL target allows for a full prefill chunk in a step."""


@dataclass(frozen=True)
class Situation:
    """A scene and its expected result. Each limit applies to the mean of the seeds.

    Args:
        fixed_replicas: the size of the control, which was chosen in hindsight.
        max_hours_ratio: the most replica-hours, relative to the control's.
        max_miss_ratio: None if no fleet can meet the SLO.
        measure_from: the time before which nothing counts.
    """

    scene: Scene
    fixed_replicas: int
    max_hours_ratio: float
    max_miss_ratio: float | None = ALLOWED_VIOLATION_RATIO
    measure_from: float = 0.0
    seeds: tuple[int, ...] = (1,)

    def run(self, seed: int = 1, *, is_control: bool = False) -> Result:
        """Return the measured part of a run under Trimtab, or on the fixed fleet."""
        scene = replace(self.scene, seed=seed)
        result = run_fixed(scene, self.fixed_replicas) if is_control else scene.run(scene.trimtab())
        return result.between(self.measure_from)

    def hours_ratio(self, result: Result) -> float:
        """Return a run's replica-hours relative to the control's."""
        return fmean(result.replicas) / self.fixed_replicas

    def checks(self, results: Sequence[Result]) -> list[Check]:
        """Compare Trimtab's runs with the limits."""
        checks = []
        if self.max_miss_ratio is not None:
            miss_ratio = fmean(result.miss_ratio for result in results)
            checks.append(Check("miss_%", 100.0 * miss_ratio, 100.0 * self.max_miss_ratio))
        hours_ratio = fmean(map(self.hours_ratio, results))
        return [*checks, Check("hours relative to the fixed fleet", hours_ratio, self.max_hours_ratio)]


def steady(rps: float, mix: Mix, hours: float) -> list[Load]:
    """Return the ticks of a constant load."""
    return [Load(rps, mix) for _ in tick_times(hours * HOUR)]


def stuck_in_overload() -> Situation:
    """Replace chats with summaries at the same rate, which is more work but fewer output tokens."""
    loads = steady(20.0, Mix(600.0, 300.0), 2.0) + steady(20.0, Mix(4000.0, 60.0), 3.0)
    scene = Scene(replace(RELAXED_ITL, queue_timeout_seconds=60.0), loads, initial_replicas=6)
    return Situation(scene, fixed_replicas=16, max_hours_ratio=1.5, measure_from=2.5 * HOUR)


def long_answers() -> Situation:
    """Serve answers of two minutes, so that each replica's quantiles rest on a few requests."""
    scene = Scene(CACHE_BOUND, steady(0.4, Mix(1000.0, 6000.0), 6.0), initial_replicas=12, startup_seconds=600.0)
    return Situation(scene, fixed_replicas=12, max_hours_ratio=1.7, seeds=(1, 2))


def prompts_grow() -> Situation:
    """Lengthen the prompts fivefold within an hour, while a replica takes ten minutes to start."""
    loads = [Load(20.0, Mix(600.0 + 2400.0 * ramp(at, 2.0 * HOUR, HOUR), 200.0)) for at in tick_times(4.0 * HOUR)]
    scene = Scene(RELAXED_ITL, loads, initial_replicas=6, startup_seconds=600.0)
    return Situation(
        scene, fixed_replicas=14, max_hours_ratio=1.25, max_miss_ratio=0.1, measure_from=2.0 * HOUR, seeds=(1, 2, 3)
    )


def unreachable_slo() -> Situation:
    """Send prompts of which over 5 % miss the TTFT target even on an idle replica."""
    profile = replace(RELAXED_ITL, kv_cache_tokens=400_000.0)
    scene = Scene(profile, steady(2.0, Mix(10_000.0, 300.0), 12.0), initial_replicas=5)
    return Situation(scene, fixed_replicas=5, max_hours_ratio=2.2, max_miss_ratio=None)


def minute_long_jobs() -> Situation:
    """Run jobs that take as long as the rate window, so that each replica's rate is mostly noise."""
    scene = Scene(job_server(60.0, 180.0), steady(0.1, Mix(0.0, WORK_UNITS), 8.0), initial_replicas=9, min_replicas=2)
    return Situation(scene, fixed_replicas=9, max_hours_ratio=1.3, measure_from=HOUR, seeds=(1, 2, 3))


def hourly_job() -> Situation:
    """Triple the load for six minutes of every hour. The first three peaks do not count."""
    mix = Mix(1150.0, 210.0)
    hour = steady(10.0, mix, 0.5) + steady(30.0, mix, 0.1) + steady(10.0, mix, 0.4)
    scene = Scene(CACHE_BOUND, 10 * hour, initial_replicas=4)
    return Situation(scene, fixed_replicas=10, max_hours_ratio=1.3, measure_from=3.0 * HOUR)


SITUATIONS = {
    make.__name__.replace("_", "-"): make()
    for make in (stuck_in_overload, long_answers, prompts_grow, unreachable_slo, minute_long_jobs, hourly_job)
}
ALL_SITUATIONS: dict[str, Situation | InitSituation] = {**SITUATIONS, **INIT_SITUATIONS}


def _run(task: tuple[str, int, str]) -> Result:
    name, seed, scaler = task
    return ALL_SITUATIONS[name].run(seed, is_control=scaler == "fixed")


def main(argv: list[str]) -> int:
    """Run the situations, and return the exit code."""
    parser = make_parser("scaling-situations", __doc__)
    parser.add_argument("--situations", nargs="+", choices=ALL_SITUATIONS, default=list(ALL_SITUATIONS))
    parser.add_argument("--seeds", nargs="+", type=int, metavar="N", help="default: one to three for each situation")
    options = parser.parse_args(argv)
    own_results: dict[str, list[Result]] = {name: [] for name in options.situations}
    tasks = [
        (name, seed, scaler)
        for name in own_results
        for seed in options.seeds or ALL_SITUATIONS[name].seeds
        for scaler in ("trimtab", "fixed")
    ]
    report = Report(f"situations, with {CONTROLLER_PATH}")
    for (name, seed, scaler), result in zip(tasks, run_all(_run, tasks, options.processes), strict=True):
        report.row(situation=name, seed=seed, scaler=scaler, **result.cells())
        if scaler == "trimtab":
            own_results[name].append(result)
    for name, results in own_results.items():
        for check in ALL_SITUATIONS[name].checks(results):
            report.check(f"{name}: {check.name}", check.value, f"<= {check.limit:g}", check.value <= check.limit)
    return report.finish()
