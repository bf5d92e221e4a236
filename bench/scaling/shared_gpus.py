"""Judge a GPU pool beside independent autoscalers, PriorityClasses and a fixed split, on random groups of models.

Each seed gives 2 to 8 models whose loads peak at different times. They run on 1.15, 0.8 and 3 times their highest
total need. On 0.8 times, one model has a higher priority.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from math import ceil, sin, sqrt, tau
from random import Random
from statistics import fmean, stdev

from bench.report import Report
from bench.scaling.cases import ALLOWED_VIOLATION_RATIO
from bench.scaling.controls import INITIAL_UTILISATION, measure_capacity_rps
from bench.scaling.gpu_cluster import (
    Model,
    ModelResult,
    fixed_replicas,
    independent_autoscalers,
    pooled_autoscalers,
    schedule_by_priority,
    simulate_cluster,
)
from bench.scaling.profiles import PROFILES, WORK_UNITS, batching_server, gpu_web_server, job_server
from bench.scaling.runner import CONTROLLER_PATH, make_parser, run_all
from bench.scaling.scene import HOUR, Load, Mix, Scene, tick_times
from lab.sim.profile import ServerProfile

SCENE_SECONDS = 1.25 * HOUR
TIGHT, SHORT, AMPLE = 1.15, 0.8, 3.0
"""The pool's sizes, as multiples of the highest total need."""
LARGER_SPLIT = TIGHT / 0.75
"""The size of which the tight pool is a quarter less. Only the fixed split runs on it."""
POOL, INDEPENDENT, PRIORITY_CLASSES, FIXED_SPLIT = "GPU pool", "independent", "PriorityClasses", "fixed split"
MAX_MISSING_PERCENT = 10.0
MIN_PRIORITY_PERCENT = 90.0
NOISE_STANDARD_ERRORS = 2.0
"""A mean difference between paired runs is noise up to this many standard errors."""
NEGLIGIBLE_MISS_RATIO, NEGLIGIBLE_HOURS_SHARE = 0.001, 0.01
"""Smaller mean differences count as equal, also when nearly identical runs leave no noise to compare with."""


def _llm_server(name: str) -> ServerProfile:
    """Return an LLM profile with the SLO of these scenes."""
    return replace(PROFILES[name], ttft_slo_seconds=5.0, itl_slo_seconds=0.25, queue_timeout_seconds=60.0)


_ONE_JOB = Mix(0.0, WORK_UNITS)
SERVERS = (
    (_llm_server("few"), Mix(1000.0, 900.0)),
    (_llm_server("cache"), Mix(3000.0, 1200.0)),
    (_llm_server("slots"), Mix(1000.0, 3000.0)),
    (replace(job_server(10.0, 40.0), queue_timeout_seconds=120.0), _ONE_JOB),
    (replace(gpu_web_server(6.0, 25.0, 2, 0.1), queue_timeout_seconds=120.0), _ONE_JOB),
    (replace(batching_server(8.0, 50.0, 8, 24.0), queue_timeout_seconds=120.0), _ONE_JOB),
)
"""Three LLMs and three other models. Their requests are long, because a run's CPU time grows with their number."""

Runs = dict[tuple[float, str], list[ModelResult]]
"""One seed's results, by the pool's size and the way of sharing it."""


def draw_models(seed: int) -> list[Model]:
    """Return models whose loads follow waves of one period, with their peaks spread over it."""
    rng = Random(f"shared:{seed}")
    count = rng.randint(2, 8)
    period = rng.uniform(2.0, 2.5) * HOUR
    shift = rng.uniform(0.0, tau)
    models = []
    for index in range(count):
        profile, mix = rng.choice(SERVERS)
        size = rng.uniform(3.0, 7.0)
        swing = rng.uniform(0.4, 0.7)
        phase = shift + tau * index / count + rng.uniform(-0.6, 0.6)
        needed = [size * (1.0 + swing * sin(phase + tau * at / period)) for at in tick_times(SCENE_SECONDS)]
        capacity_rps = measure_capacity_rps(profile, mix)
        loads = [Load(capacity_rps * replicas, mix) for replicas in needed]
        scene = Scene(profile, loads, 1, rng.choice((60.0, 120.0, 180.0)), 10 * seed + index, needed_replicas=needed)
        models.append(Model(scene, rng.choice((1, 1, 2, 4, 8)), stop_seconds=rng.choice((15.0, 60.0, 120.0))))
    rng.shuffle(models)
    return models


def highest_total_need(models: Sequence[Model]) -> int:
    """Return the most GPUs that the models need at one time, in whole replicas."""
    needs = ([model.gpus_per_replica * ceil(n) for n in model.scene.needed_replicas] for model in models)
    return max(map(sum, zip(*needs, strict=True)))


def with_one_priority(models: Sequence[Model], gpus: int) -> list[Model]:
    """Raise the priority of the first model whose peak fits beside the others' minimums, if there is one."""
    spare_gpus = gpus - sum(model.gpus_per_replica for model in models)
    fitting = (m for m in models if m.gpus_per_replica * (ceil(max(m.scene.needed_replicas)) - 1) <= spare_gpus)
    chosen = next(fitting, None)
    return [replace(model, priority=int(model is chosen)) for model in models]


def split_gpus(models: Sequence[Model], gpus: int, needs: Sequence[float], utilisation: float = 0.0) -> list[Model]:
    """Return the models with initial replicas: a priority's with its margin, then evenly down to `utilisation`."""
    counts = [1] * len(models)
    free_gpus = gpus - sum(model.gpus_per_replica for model in models)

    def urgency(index: int) -> tuple[int, float]:
        fullness = needs[index] / counts[index]
        return (models[index].priority if fullness > INITIAL_UTILISATION else 0), fullness

    while takers := [
        index
        for index, model in enumerate(models)
        if model.gpus_per_replica <= free_gpus and needs[index] > utilisation * counts[index]
    ]:
        taker = max(takers, key=urgency)
        counts[taker] += 1
        free_gpus -= models[taker].gpus_per_replica
    return [replace(m, scene=replace(m.scene, initial_replicas=n)) for m, n in zip(models, counts, strict=True)]


def prepare(seed: int, size: float) -> tuple[list[Model], int]:
    """Return a seed's models as they start in a pool of this size, and its GPUs."""
    models = draw_models(seed)
    gpus = round(size * highest_total_need(models))
    if size < 1.0:
        models = with_one_priority(models, gpus)
    return split_gpus(models, gpus, [model.scene.needed_replicas[0] for model in models], INITIAL_UTILISATION), gpus


def run_fixed_split(models: Sequence[Model], gpus: int) -> list[ModelResult]:
    """Run the models on fixed shares of all GPUs, chosen in hindsight from their peaks."""
    fixed = split_gpus(models, gpus, [max(model.scene.needed_replicas) for model in models])
    return simulate_cluster(fixed, gpus, fixed_replicas(fixed))


def run_priority_classes(models: Sequence[Model], gpus: int) -> list[ModelResult]:
    """Run independent autoscalers with a PriorityClass each. Among equals, larger replicas come first."""
    order = sorted(models, key=lambda model: (model.priority, model.gpus_per_replica))
    ranked = [replace(model, priority=order.index(model)) for model in models]
    return simulate_cluster(ranked, gpus, independent_autoscalers(ranked), schedule_by_priority)


def run_pool(models: Sequence[Model], gpus: int) -> list[ModelResult]:
    """Run the models as members of one GPU pool."""
    return simulate_cluster(models, gpus, pooled_autoscalers(models, gpus))


def run_independent(models: Sequence[Model], gpus: int) -> list[ModelResult]:
    """Run an autoscaler for each model, whose pods get GPUs in the order of their creation."""
    return simulate_cluster(models, gpus, independent_autoscalers(models))


SHARING = {
    POOL: run_pool,
    INDEPENDENT: run_independent,
    PRIORITY_CLASSES: run_priority_classes,
    FIXED_SPLIT: run_fixed_split,
}
DEFAULT_SETUPS = (
    *((TIGHT, sharing) for sharing in SHARING),
    (LARGER_SPLIT, FIXED_SPLIT),
    (SHORT, POOL),
    (AMPLE, POOL),
    (AMPLE, INDEPENDENT),
)
"""The pool's size and the way of sharing it. The other combinations enter no check, and add half to the CPU time."""


def run_setup(task: tuple[int, float, str]) -> list[ModelResult]:
    """Run one seed's models in one size of pool, with one way of sharing it."""
    seed, size, sharing = task
    return SHARING[sharing](*prepare(seed, size))


def _missing_percent(results: Sequence[ModelResult]) -> float:
    return 100.0 * fmean(result.miss_ratio > ALLOWED_VIOLATION_RATIO for result in results)


def _of_priority_models(by_seed: dict[int, Runs], sharing: str) -> list[ModelResult]:
    """Return the results of the models with a higher priority in the pool that is too small."""
    return [
        result
        for seed, runs in by_seed.items()
        for model, result in zip(prepare(seed, SHORT)[0], runs[SHORT, sharing], strict=True)
        if model.priority
    ]


def _add_rows(report: Report, by_seed: dict[int, Runs]) -> dict[tuple[float, str], float]:
    """Add a row for each size and way of sharing, and return the percentages of the models that miss the SLO."""
    missing = {}
    for size, sharing in next(iter(by_seed.values())):
        results = [result for runs in by_seed.values() for result in runs[size, sharing]]
        missing[size, sharing] = _missing_percent(results)
        favoured = _of_priority_models(by_seed, sharing) if size == SHORT else []
        report.row(
            size=size,
            sharing=sharing,
            models=len(results),
            **{
                "outside_slo_%": missing[size, sharing],
                "mean_miss_%": 100.0 * fmean(result.miss_ratio for result in results),
                "priority_within_slo_%": 100.0 - _missing_percent(favoured) if favoured else None,
            },
            gpu_hours=sum(result.gpu_hours for result in results),
            starts=sum(result.starts for result in results),
        )
    return missing


def _check_equal(report: Report, name: str, differences: Sequence[float], negligible: float) -> None:
    """Check that the differences between paired runs are noise around zero."""
    error = stdev(differences) / sqrt(len(differences)) if len(differences) > 1 else 0.0
    limit = 100.0 * max(NOISE_STANDARD_ERRORS * error, negligible)
    mean = 100.0 * fmean(differences)
    report.check(f"{AMPLE:g} x: {name}", mean, f"within {limit:.2g} of 0", abs(mean) <= limit)


def _add_checks(report: Report, by_seed: dict[int, Runs], missing: dict[tuple[float, str], float]) -> None:
    """Check the pool against the baselines, at each size that has run."""
    if (percent := missing.get((TIGHT, POOL))) is not None:
        name = f"{TIGHT:g} x: outside_slo_%"
        report.check(name, percent, f"<= {MAX_MISSING_PERCENT:g}", percent <= MAX_MISSING_PERCENT)
        for baseline in (INDEPENDENT, PRIORITY_CLASSES, FIXED_SPLIT):
            other = missing[TIGHT, baseline]
            report.check(name, percent, f"< {other:.3g} ({baseline})", percent < other)
    if (SHORT, POOL) in missing and (favoured := _of_priority_models(by_seed, POOL)):
        within = 100.0 - _missing_percent(favoured)
        name = f"{SHORT:g} x: priority_within_slo_% of {len(favoured)} scenes"
        report.check(name, within, f">= {MIN_PRIORITY_PERCENT:g}", within >= MIN_PRIORITY_PERCENT)
    if (AMPLE, POOL) in missing:
        pairs = [p for runs in by_seed.values() for p in zip(runs[AMPLE, POOL], runs[AMPLE, INDEPENDENT], strict=True)]
        misses = [pooled.miss_ratio - alone.miss_ratio for pooled, alone in pairs]
        hours = [pooled.gpu_hours / alone.gpu_hours - 1.0 for pooled, alone in pairs]
        _check_equal(report, "extra miss_% with a pool", misses, NEGLIGIBLE_MISS_RATIO)
        _check_equal(report, "extra hours_% with a pool", hours, NEGLIGIBLE_HOURS_SHARE)


def main(argv: list[str]) -> int:
    """Run the scenes of a range of seeds, and return the exit code."""
    parser = make_parser("scaling-shared", __doc__)
    parser.add_argument(
        "--seeds",
        nargs=2,
        type=int,
        default=(100, 130),
        metavar=("FIRST", "END"),
        help="END is excluded; default: 100 130",
    )
    parser.add_argument("--sizes", nargs="+", type=float, choices=(TIGHT, SHORT, AMPLE), default=(TIGHT, SHORT, AMPLE))
    parser.add_argument("--all-baselines", action="store_true", help="run every baseline at every size")
    options = parser.parse_args(argv)
    seeds = range(*options.seeds)
    if not seeds:
        parser.error("--seeds: END must be above FIRST")
    report = Report(f"models that share GPUs, with {CONTROLLER_PATH}")
    sizes = {*options.sizes, LARGER_SPLIT} if TIGHT in options.sizes else set(options.sizes)
    setups = [setup for setup in DEFAULT_SETUPS if setup[0] in sizes]
    if options.all_baselines:
        setups += [setup for setup in product(options.sizes, SHARING) if setup not in setups]
    by_seed: dict[int, Runs] = {seed: {} for seed in seeds}
    tasks = [(seed, size, sharing) for seed in seeds for size, sharing in setups]
    for (seed, size, sharing), results in zip(tasks, run_all(run_setup, tasks, options.processes), strict=True):
        by_seed[seed][size, sharing] = results
        misses = " ".join(f"{100.0 * result.miss_ratio:5.1f}" for result in results)
        print(f"{seed:4} {size:4.3g} x {sharing:15} miss % {misses}", flush=True)
    _add_checks(report, by_seed, _add_rows(report, by_seed))
    return report.finish()
