"""Models that share the GPUs of a simulated cluster."""

from dataclasses import replace

import pytest
from support.scenes import gpu_cluster
from support.scenes.gpu_cluster import (
    Model,
    independent_autoscalers,
    pooled_autoscalers,
    simulate_cluster,
)

from lab.simulations.scaling.controls import Schedule
from lab.simulations.scaling.profiles import PROFILES, WORK_UNITS, gpu_web_server
from lab.simulations.scaling.scene import HOUR, Load, Mix, Scene, ramp, tick_times
from trimtab_controller.model.reason import Code

pytestmark = pytest.mark.slow


SERVER = replace(PROFILES["few"], ttft_slo_seconds=5.0, itl_slo_seconds=0.25, queue_timeout_seconds=60.0)
MIX = Mix(1000.0, 900.0)
REPLICA_RPS = 0.365


def ramping(before, after, replicas, seed, hours=2.0):
    need = [before + (after - before) * ramp(at, HOUR / 2, HOUR) for at in tick_times(hours * HOUR)]
    return Model(Scene(SERVER, [Load(REPLICA_RPS * n, MIX) for n in need], replicas, 180.0, seed))


def test_gpus_follow_the_load_from_one_model_to_another(monkeypatch):
    monkeypatch.setattr(gpu_cluster, "INTERVAL_SECONDS", 15.0)  # the default of a policy
    models = [ramping(10.0, 3.0, 11, 1), ramping(3.0, 10.0, 4, 2)]
    pooled = simulate_cluster(models, 15, pooled_autoscalers(models, 15))
    assert max(result.miss_ratio for result in pooled) <= 0.05
    assert max(result.miss_ratio for result in simulate_cluster(models, 15, independent_autoscalers(models))) > 0.15


@pytest.mark.parametrize(
    ("first_replicas", "stop_seconds", "ticks_with_gpu"),
    [
        pytest.param(2, 0.0, 0, id="a pod stays Pending in a full cluster"),
        pytest.param(1, 0.0, 19, id="it gets a GPU that is released"),
        pytest.param(1, 120.0, 11, id="only once the other pod has stopped"),
    ],
)
def test_a_pod_starts_only_on_free_gpus(first_replicas, stop_seconds, ticks_with_gpu):
    first = replace(ramping(0.0, 0.0, 2, 1, hours=20 / 240), stop_seconds=stop_seconds)
    second = replace(ramping(0.0, 0.0, 1, 2, hours=20 / 240), priority=1)
    scalers = [Schedule([first_replicas]), Schedule([2])]
    _, result = simulate_cluster([first, second], 3, lambda *_: scalers)
    assert result.gpu_hours * 240 == pytest.approx(20 + ticks_with_gpu)


def test_a_starved_model_does_not_conclude_that_replicas_are_useless_or_stuck():
    # This server has no queue gauge, so an overload starts a trial.
    server = replace(gpu_web_server(6.0, 25.0, 2, 0.1), queue_timeout_seconds=120.0)
    models = [Model(Scene(server, [Load(1.0, Mix(0.0, WORK_UNITS))] * 100, 2, 60.0))]
    pooled = pooled_autoscalers(models, 2)
    seen = set()

    def record_holds(workloads, at):
        (member,) = pooled(workloads, at)
        seen.update(hold.reason.code for hold in member.plan.holds)
        return [member]

    simulate_cluster(models, 2, record_holds)
    assert Code.GpuPoolFull in seen
    assert seen.isdisjoint({Code.ReplicasDoNotHelp, Code.PodsStuck, Code.PodsNotCreated, Code.AtMaxReplicas})
