"""The controller's limit in a closed loop, beside the configured limit held fixed."""

from dataclasses import replace

import pytest

from lab.simulations.__main__ import main
from lab.simulations.limit.player import play
from lab.simulations.limit.scenes import LimitScene

SCENE = LimitScene(seconds=600.0)


def test_a_slow_model_without_an_slo_keeps_its_throughput():
    outcome = play(SCENE)
    assert outcome.controlled.limits == [15]
    assert outcome.controlled == outcome.fixed


@pytest.mark.parametrize("is_adaptive", [False, True], ids=["plain", "adaptive"])
def test_a_minimum_keeps_the_throughput_under_an_unattainable_slo(is_adaptive):
    outcome = play(replace(SCENE, slo_seconds=2.0, is_adaptive=is_adaptive, min_limit=15))
    assert not outcome.is_attainable
    assert outcome.controlled.rps == pytest.approx(outcome.fixed.rps, rel=0.02)


def test_a_configured_slo_relieves_servers_that_thrash():
    outcome = play(replace(SCENE, kind="thrash", slots=2, per_instance=8, work_seconds=1.0, slo_seconds=6.0))
    assert outcome.is_helped
    assert outcome.controlled.slo_share > outcome.fixed.slo_share + 0.1


@pytest.mark.parametrize("client", ["workers", "bullmq"])
def test_a_lower_limit_ends_the_dead_letters_of_servers_that_refuse(client):
    outcome = play(replace(SCENE, seconds=1800.0, kind="refuse", slots=4, work_seconds=1.0, client=client))
    assert outcome.controlled.dead_letters < outcome.fixed.dead_letters / 4


def test_the_search_leaves_no_dead_letter_on_servers_that_refuse():
    outcome = play(replace(SCENE, kind="refuse", slots=4, per_instance=2, work_seconds=0.3, is_adaptive=True))
    assert max(outcome.controlled.limits) > 12
    assert outcome.controlled.dead_letters == 0


@pytest.mark.parametrize("client", ["workers", "bullmq"])
def test_an_outage_does_not_lower_the_limit(client):
    assert play(replace(SCENE, work_seconds=1.0, outage_seconds=70.0, client=client)).controlled.limits == [15]


def test_an_adaptive_limit_finds_unused_slots():
    outcome = play(replace(SCENE, slots=8, per_instance=2, slo_seconds=15.0, is_adaptive=True))
    assert outcome.controlled.rps > 1.5 * outcome.fixed.rps
    assert outcome.best.limits == [24]


def test_an_adaptive_limit_relieves_servers_that_thrash_behind_a_gateway():
    scene = replace(SCENE, kind="thrash", servers=2, slots=4, work_seconds=2.0, per_instance=12, is_adaptive=True)
    outcome = play(replace(scene, client="gateway", rps=5.5, slo_seconds=6.0))
    assert max(outcome.controlled.limits) == 24
    assert outcome.controlled.slo_share > outcome.fixed.slo_share + 0.05


@pytest.mark.parametrize("cpu_target", [0, 70], ids=["gpu", "cpu"])
def test_an_overloaded_fleet_with_an_adaptive_limit_gets_replicas(cpu_target):
    scene = replace(SCENE, servers=1, rps=2.0, slo_seconds=15.0, is_adaptive=True)
    result = play(replace(scene, max_replicas=6, cpu_target=cpu_target)).controlled
    assert result.steps[-1].servers >= 2
    assert result.rps == pytest.approx(scene.rps, rel=0.05)


def test_a_backlog_behind_an_adaptive_limit_shows_the_capacity_of_a_replica():
    scene = replace(SCENE, slots=1, work_seconds=0.5, rps=7.0, slo_seconds=17.0, is_adaptive=True, max_replicas=6)
    outcome = play(scene)
    scale_up = next(plan for plan in outcome.plans if plan.desired_replicas and plan.desired_replicas > 3)
    assert scale_up.capacity.rps == pytest.approx(2.0, rel=0.1)


def test_a_lower_limit_ends_a_collapse_in_which_every_attempt_times_out():
    outcome = play(replace(SCENE, slots=1, work_seconds=0.3, sigma=0.1, timeout_seconds=1.2))
    assert outcome.controlled.rps > 2 * outcome.fixed.rps


def test_the_command_finds_no_difference_from_its_own_results_and_reuses_their_fixed_runs(
    tmp_path, capsys, monkeypatch
):
    arguments = ["limit", "2", "4", "--family", "admission"]
    path = str(tmp_path / "results.jsonl")
    assert main([*arguments, "--out", path, "--processes", "2"]) == 0
    monkeypatch.delattr("lab.simulations.limit.player.hold_limit")
    assert main([*arguments, "--reference", path]) == 0
    assert "+0.00 ± 0.00" in capsys.readouterr().out


@pytest.mark.parametrize("arguments", [["3", "3"], ["3", "--longer", "0"], ["3", "--reference", __file__]])
def test_the_command_rejects_invalid_input(arguments):
    assert main(["limit", *arguments]) == 2
