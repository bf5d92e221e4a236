"""A GPU pool beside independent autoscalers, on random models that compete for too few GPUs.

Every setup gets the same requests, policies and initial replicas. Kubernetes can also favour a model without a pool, so
the autoscalers run both with and without a preempting PriorityClass. Run with `-s` to see the figures.
"""

from dataclasses import replace
from math import ceil, sin, tau
from random import Random
from statistics import fmean

import pytest
from support.scenes.gpu_cluster import (
    Model,
    independent_autoscalers,
    pooled_autoscalers,
    schedule_by_priority,
    simulate_cluster,
)

from lab.simulations.scaling.controls import INITIAL_UTILISATION, measure_capacity_rps
from lab.simulations.scaling.profiles import PROFILES, WORK_UNITS, gpu_web_server, job_server
from lab.simulations.scaling.scene import HOUR, Load, Mix, Scene, tick_times

pytestmark = pytest.mark.release


SEEDS = range(1000, 1013)
TIE_MISS_RATIO = 0.05
"""So few scenes cannot tell setups apart whose mean miss ratios are closer than this."""
LLM = replace(PROFILES["few"], ttft_slo_seconds=5.0, itl_slo_seconds=0.25, queue_timeout_seconds=60.0)
SERVERS = (
    (LLM, Mix(1000.0, 900.0)),
    (replace(job_server(10.0, 40.0), queue_timeout_seconds=120.0), Mix(0.0, WORK_UNITS)),
    (replace(gpu_web_server(6.0, 25.0, 2, 0.1), queue_timeout_seconds=120.0), Mix(0.0, WORK_UNITS)),
)
"""Their requests are long, because a run's CPU time grows with their number."""


def draw_model(rng, phase):
    """Return a model whose load follows half a period of a wave."""
    profile, mix = rng.choice(SERVERS)
    size = rng.uniform(3.0, 6.0)
    swing = rng.uniform(0.4, 0.7)
    needed = [size * (1.0 + swing * sin(phase + tau * at / (2.0 * HOUR))) for at in tick_times(HOUR)]
    capacity_rps = measure_capacity_rps(profile, mix)
    loads = [Load(capacity_rps * replicas, mix) for replicas in needed]
    scene = Scene(profile, loads, 1, rng.choice((60.0, 120.0, 180.0)), rng.getrandbits(32), needed_replicas=needed)
    return Model(scene, gpus_per_replica=rng.choice((1, 1, 2, 4)), stop_seconds=rng.choice((15.0, 60.0, 120.0)))


def draw_cluster(seed):
    """Return two to four models, one with a higher priority, and 80 to 100 % of the GPUs that their peak needs."""
    rng = Random(seed)
    count = rng.randint(2, 4)
    shift = rng.uniform(0.0, tau)
    models = [draw_model(rng, shift + tau * index / count + rng.uniform(-0.6, 0.6)) for index in range(count)]
    favoured = rng.choice(models)
    models = [replace(model, priority=int(model is favoured)) for model in models]
    needs = ([model.gpus_per_replica * ceil(need) for need in model.scene.needed_replicas] for model in models)
    gpus = int(rng.uniform(0.8, 1.0) * max(map(sum, zip(*needs, strict=True))))
    return with_initial_replicas(models, gpus), gpus


def with_initial_replicas(models, gpus):
    """Give one replica after another to the fullest model, until all have a margin or the GPUs are taken."""
    replicas = [1] * len(models)
    free_gpus = gpus - sum(model.gpus_per_replica for model in models)

    def utilisation(index):
        return models[index].scene.needed_replicas[0] / replicas[index]

    while fitting := [index for index, model in enumerate(models) if model.gpus_per_replica <= free_gpus]:
        fullest = max(fitting, key=utilisation)
        if utilisation(fullest) <= INITIAL_UTILISATION:
            break
        replicas[fullest] += 1
        free_gpus -= models[fullest].gpus_per_replica
    return [replace(m, scene=replace(m.scene, initial_replicas=n)) for m, n in zip(models, replicas, strict=True)]


def run_pool(models, gpus):
    return simulate_cluster(models, gpus, pooled_autoscalers(models, gpus))


def run_independent(models, gpus):
    return simulate_cluster(models, gpus, independent_autoscalers(models))


def run_priority_class(models, gpus):
    return simulate_cluster(models, gpus, independent_autoscalers(models), schedule_by_priority)


def measure_misses(run, clusters):
    """Return the mean miss ratio of the models with the highest priority, and that of all models."""
    pairs = [pair for models, gpus in clusters for pair in zip(models, run(models, gpus), strict=True)]
    of_priority = fmean(result.miss_ratio for model, result in pairs if model.priority)
    of_all = fmean(result.miss_ratio for _, result in pairs)
    figures = f"{of_priority:.1%} missed at the highest priority, {of_all:.1%} in all {len(pairs)} models"
    print(f"{run.__name__}: {figures}")  # noqa: T201  docs/results.md quotes these
    return of_priority, of_all


def test_a_pool_protects_the_highest_priority_and_does_no_worse_overall():
    clusters = [draw_cluster(seed) for seed in SEEDS]
    pool_priority, pool_all = measure_misses(run_pool, clusters)
    independent_priority, independent_all = measure_misses(run_independent, clusters)
    preempting_priority, preempting_all = measure_misses(run_priority_class, clusters)
    assert pool_priority < 0.5 * independent_priority
    assert pool_priority < preempting_priority + TIE_MISS_RATIO
    assert pool_all < min(independent_all, preempting_all) + TIE_MISS_RATIO
