"""The whole scaling loop on the simulator's scenes, and the simulator's own ability to find faults."""

import asyncio
from collections import Counter
from dataclasses import replace
from statistics import fmean

import pytest

from lab.clock import loop
from lab.models.servers.calls import Call
from lab.simulations.__main__ import main
from lab.simulations.scaling.loop.checks import Outcome, check_all
from lab.simulations.scaling.loop.deployment import Deployment
from lab.simulations.scaling.loop.player import play
from lab.simulations.scaling.loop.scenes import ScalingScene, draw_scene

SHORT = ScalingScene(load_seconds=300, peak_replicas=2, work_seconds=40)
IDLE = replace(SHORT, shape="none", cpu_request=0.05, has_polling_core=True, memory_percent=93)
GOOD = Outcome(SHORT, Counter({"on time": 100}), 3.0, 3, final_replicas=1, has_idle_growth=False, names_target=False)


@pytest.mark.release
def test_random_fleets_follow_their_load():
    outcomes = [play(draw_scene(seed)) for seed in range(15)]
    *invariants, _ = check_all(outcomes)  # the median of the hours needs more scenes
    assert [check.text for check in invariants if not check.is_met] == []
    assert [each.describe() for each in outcomes if each.scene.states_slots and "slo" in each.faults] == []


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, {"kind": "comfyui"}, {"has_sessions": True}], ids=str)
def test_pods_that_request_only_a_gpu_serve_their_load_and_return_to_the_minimum(fields):
    scene = replace(SHORT, **fields)
    outcome = play(scene)
    assert outcome.endings == {"on time": len(scene.draw_calls())}
    assert (scene.initial_replicas, outcome.final_replicas) == (3, 1)


@pytest.mark.slow
def test_slow_uploads_add_no_replicas():
    scene = ScalingScene(work_seconds=5, load_seconds=900, slots=4, states_slo=False)
    assert play(replace(scene, upload_seconds=30)).mean_replicas == pytest.approx(play(scene).mean_replicas, rel=0.1)


def test_new_comfyui_sessions_do_not_queue_beside_idle_pods():
    scene = replace(SHORT, kind="comfyui", min_replicas=7, slo=1.4)  # at most seven tasks overlap
    assert play(scene).endings == {"on time": len(scene.draw_calls())}


def ready_pods_by_second(scene):
    """Play a scene, and return its outcome and the pods that are ready and not terminating at each tick."""
    lines = []
    outcome = play(scene, lines.append)
    return outcome, {int(line.split()[0]): int(line.split()[2]) for line in lines[1:]}


@pytest.mark.slow
def test_batches_start_no_replicas_under_a_constant_load():
    outcome = play(ScalingScene(seed=2, kind="dynamic-batch", slots=8, work_seconds=120, peak_replicas=3, slo=5))
    assert outcome.mean_replicas <= 6.5
    assert outcome.faults == []


@pytest.mark.slow
def test_batching_servers_whose_sleep_covers_their_requests_shrink_after_a_peak():
    load = ScalingScene(seed=1, kind="dynamic-batch", slots=8, work_seconds=160, shape="fall", peak_replicas=6, slo=5)
    outcome, ready = ready_pods_by_second(
        replace(load, pre_stop_seconds=900, grace_seconds=1200, exits_on_sigterm=True)
    )
    assert fmean(pods for second, pods in ready.items() if 3000 <= second < 3600) <= 7.5
    assert (outcome.endings["cut"], outcome.faults) == (0, [])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["task", "comfyui"])
@pytest.mark.parametrize(("pre_stop_seconds", "is_cut"), [(0, True), (150, False)])
def test_tasks_are_fetched_from_a_terminating_pod_during_its_sleep(monkeypatch, kind, pre_stop_seconds, is_cut):
    create = Deployment.__init__

    def replace_all_pods_later(deployment, scene):
        create(deployment, scene)
        old_pods = list(deployment.pods.values())
        asyncio.get_running_loop().call_later(60, deployment.scale, 2 * len(old_pods))
        for pod in old_pods:
            asyncio.get_running_loop().call_later(150, deployment.delete, pod)

    monkeypatch.setattr(Deployment, "__init__", replace_all_pods_later)
    scene = replace(SHORT, kind=kind, pre_stop_seconds=pre_stop_seconds, grace_seconds=180, exits_on_sigterm=True)
    assert bool(play(scene).endings["cut"]) is is_cut


@pytest.mark.parametrize(
    ("fields", "work_seconds", "pod_seconds"),
    [
        pytest.param({"pre_stop_seconds": 100}, 0, 101, id="an idle pod sleeps too"),
        pytest.param({"pre_stop_seconds": 500}, 0, 201, id="the grace period ends the sleep"),
        pytest.param({}, 49.5, 50, id="a server finishes its request"),
        pytest.param({"exits_on_sigterm": True}, 49.5, 1, id="a server exits at SIGTERM"),
    ],
)
def test_a_terminating_pod_counts_until_it_exits(fields, work_seconds, pod_seconds):
    async def stop_one_pod():
        deployment = Deployment(replace(IDLE, grace_seconds=200, **fields))
        await asyncio.sleep(1)
        (pod,) = deployment.pods.values()
        pod.server.submit(Call(seconds=work_seconds))
        deployment.scale(0)
        await asyncio.sleep(1000)
        return deployment.count_pod_seconds(pod.deleted_at, pod.deleted_at + 1000)

    assert loop.run(stop_one_pod(), 0) == pytest.approx(pod_seconds)


@pytest.mark.slow
def test_a_polling_core_and_full_memory_add_no_replicas():
    assert play(IDLE).mean_replicas == pytest.approx(1)


@pytest.mark.slow
def test_an_adopted_target_that_grows_an_idle_fleet_is_named():
    outcome = play(replace(IDLE, adopted_metrics="memory"))
    assert (outcome.names_target, outcome.final_replicas, outcome.faults) == (True, 10, [])


@pytest.mark.slow
def test_growth_without_a_named_target_is_reported(monkeypatch):
    monkeypatch.setattr("lab.simulations.scaling.loop.player.names_target", lambda *_: False)
    assert play(replace(IDLE, adopted_metrics="memory")).faults == ["stuck", "grew"]


@pytest.mark.slow
def test_a_fleet_that_cannot_shrink_is_reported(monkeypatch):
    monkeypatch.setattr(Deployment, "scale", lambda *_: None)
    assert play(SHORT).faults == ["stuck"]


@pytest.mark.parametrize(
    ("fields", "failing"),
    [
        ({}, []),
        ({"final_replicas": 2}, [0]),
        ({"has_idle_growth": True}, [1]),
        ({"endings": Counter({"on time": 98, "cut": 2})}, [2]),
        ({"endings": Counter({"on time": 94, "refused": 6})}, [3]),
        ({"mean_replicas": 4.0}, [3]),
    ],
)
def test_each_fault_fails_its_own_check(fields, failing):
    checks = check_all([replace(GOOD, **fields)])
    assert [number for number, check in enumerate(checks) if not check.is_met] == failing


def test_an_unmet_goal_for_the_hours_is_only_printed():
    *_, check = check_all([replace(GOOD, mean_replicas=3.7)])
    assert check.is_met
    assert "unmet goal: 1.2" in check.text


def test_an_empty_range_of_seeds_is_an_error(capsys):
    assert main(["scaling", "5", "5"]) == 2
    assert "widen the range" in capsys.readouterr().err
