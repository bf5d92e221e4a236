"""The cluster of `python -m bench scaling-shared`, and a GPU pool in it."""

from dataclasses import replace

import pytest

from bench.scaling import gpu_cluster, shared_gpus
from bench.scaling.controls import Schedule
from bench.scaling.gpu_cluster import (
    Model,
    pooled_autoscalers,
    schedule_by_priority,
    schedule_oldest_first,
    simulate_cluster,
)
from bench.scaling.scene import HOUR, Load, Scene, ramp, tick_times
from trimtab_controller.model.reason import Code

SERVER, MIX = shared_gpus.SERVERS[0]
REPLICA_RPS = 0.365


def ramping(before, after, replicas, seed, hours=2.0):
    need = [before + (after - before) * ramp(at, HOUR / 2, HOUR) for at in tick_times(hours * HOUR)]
    return Model(Scene(SERVER, [Load(REPLICA_RPS * n, MIX) for n in need], replicas, 180.0, seed))


@pytest.mark.slow
def test_gpus_follow_the_load_from_one_model_to_another(monkeypatch):
    monkeypatch.setattr(gpu_cluster, "INTERVAL_SECONDS", 15.0)  # the default of a policy
    models = [ramping(10.0, 3.0, 11, 1), ramping(3.0, 10.0, 4, 2)]
    pooled = shared_gpus.run_pool(models, 15)
    assert max(result.miss_ratio for result in pooled) <= 0.05
    assert max(result.miss_ratio for result in shared_gpus.run_independent(models, 15)) > 0.15


@pytest.mark.parametrize(
    ("schedule", "first_replicas", "stop_seconds", "ticks_with_gpu"),
    [
        pytest.param(schedule_oldest_first, 2, 0.0, 0, id="a pod stays Pending in a full cluster"),
        pytest.param(schedule_oldest_first, 1, 0.0, 19, id="it gets a GPU that is released"),
        pytest.param(schedule_oldest_first, 1, 120.0, 11, id="only once the other pod has stopped"),
        pytest.param(schedule_by_priority, 2, 120.0, 11, id="a PriorityClass preempts, and waits as long"),
    ],
)
def test_a_pod_starts_only_on_free_gpus(schedule, first_replicas, stop_seconds, ticks_with_gpu):
    first = replace(ramping(0.0, 0.0, 2, 1, hours=20 / 240), stop_seconds=stop_seconds)
    second = replace(ramping(0.0, 0.0, 1, 2, hours=20 / 240), priority=1)
    scalers = [Schedule([first_replicas]), Schedule([2])]
    _, result = simulate_cluster([first, second], 3, lambda *_: scalers, schedule)
    assert result.gpu_hours * 240 == pytest.approx(20 + ticks_with_gpu)


def test_the_fixed_split_uses_the_peaks_and_respects_a_priority():
    models = [replace(ramping(0.0, 0.0, 1, 1), gpus_per_replica=2), ramping(0.0, 0.0, 1, 2)]

    def replicas(models):
        return [model.scene.initial_replicas for model in shared_gpus.split_gpus(models, 12, [3.4, 3.4])]

    assert replicas(models) == [4, 4]
    assert replicas([replace(models[0], priority=1), models[1]]) == [5, 2]


def test_a_starved_model_does_not_conclude_that_replicas_are_useless_or_stuck():
    server, mix = shared_gpus.SERVERS[4]  # it has no queue gauge, so an overload starts a trial
    models = [Model(Scene(server, [Load(1.0, mix)] * 100, 2, 60.0))]
    pooled = pooled_autoscalers(models, 2)
    seen = set()

    def record_holds(workloads, at):
        (member,) = pooled(workloads, at)
        seen.update(hold.reason.code for hold in member.plan.holds)
        return [member]

    simulate_cluster(models, 2, record_holds)
    assert Code.GpuPoolFull in seen
    assert seen.isdisjoint({Code.ReplicasDoNotHelp, Code.PodsStuck, Code.PodsNotCreated, Code.AtMaxReplicas})
