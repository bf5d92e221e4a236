"""The gateway on the simulator's random scenes, and the simulator's own ability to find faults."""

import asyncio
from dataclasses import replace
from math import log
from statistics import correlation, fmean, geometric_mean

import pytest

from lab.clock import loop
from lab.models.haproxy import Haproxy
from lab.simulations.__main__ import main
from lab.simulations.gateway.combining import LOST, TWICE, WRONG
from lab.simulations.gateway.command import FATAL_HARMS
from lab.simulations.gateway.generator import draw_calls, draw_combining, draw_scene, draw_shared_scene, draw_sizes
from lab.simulations.gateway.player import judge, play_control, play_gateway, shrink
from lab.simulations.gateway.rules import RULES, replacing
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.verdict import Outcome, find_deficits
from lab.simulations.gateway.world import World
from trimtab_gateway.combining.response import Outputs
from trimtab_gateway.stages import combine

SMALL = Scene(requests=30, work_seconds=0.2, sigma=0.3)
SHARED = replace(SMALL, has_redis=True, gateways=2, has_jobs=True, states_slots=True)
COMBINING = replace(SMALL, states_slots=True, combine_limit=32, burst_size=24)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_on_100_random_scenes_the_gateway_harms_about_as_few_as_chance():
    verdicts = [judge(draw_scene(seed)) for seed in range(100)]
    assert not [each.to_json() for each in verdicts if FATAL_HARMS.intersection(each.harms)]
    harmed = {each.scene.seed: each.harms for each in verdicts if each.harms}
    by_chance = sum(bool(judge(each.scene, play_control, each.baseline).harms) for each in verdicts)
    assert len(harmed) <= by_chance + 4, harmed  # two standard errors
    assert sum(each.is_ahead for each in verdicts) >= 10
    assert fmean(each.ours.lost_share - each.baseline.lost_share for each in verdicts) <= 0
    assert geometric_mean(each.ours.mean_seconds / each.baseline.mean_seconds for each in verdicts) <= 1.05


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_two_gateways_with_redis_raise_nothing_and_leak_nothing(seed):
    assert FATAL_HARMS.isdisjoint(play_gateway(draw_shared_scene(seed)).violations)


@pytest.mark.slow
def test_jobs_whose_commands_are_written_in_parts_reach_redis():
    assert FATAL_HARMS.isdisjoint(play_gateway(replace(draw_shared_scene(20050), requests=20)).violations)


@pytest.mark.slow
@pytest.mark.parametrize(("draw", "seeds"), [(draw_scene, 12), (draw_shared_scene, 2)], ids=["alone", "shared"])
def test_with_combining_and_faults_no_answer_is_wrong_lost_or_given_twice(draw, seeds):
    outcomes = [play_gateway(draw_combining(draw(seed))) for seed in range(seeds)]
    assert not [each.violations for each in outcomes if FATAL_HARMS.intersection(each.violations)]
    assert sum(each.combined for each in outcomes) > 10 * seeds


@pytest.mark.parametrize(
    ("list_fault", "is_combined"), [("limit", True), ("reversed", True), ("short", False), ("second-list", False)]
)
def test_every_request_succeeds_on_servers_with_faulty_lists(list_fault, is_combined):
    outcome = play_gateway(replace(COMBINING, list_fault=list_fault))
    assert (outcome.lost, outcome.violations, outcome.combined > 0) == (0, {}, is_combined)


@pytest.mark.parametrize("list_fault", ["rotated", "sorted", "shuffled", "mixed"])
def test_a_server_that_always_reorders_or_mixes_outputs_gives_no_wrong_answer(list_fault, caplog):
    outcome = play_gateway(replace(COMBINING, list_fault=list_fault))
    assert "go alone to" in caplog.text
    assert (outcome.lost, outcome.violations) == (0, {})


@pytest.mark.slow(except_for=["restart_at"])
@pytest.mark.parametrize("event", ["restart_at", "drain_at"])
def test_the_leader_of_a_failed_call_waits_for_another_slot_if_its_server_is_gone(event, caplog):
    workload = {"requests": 60, "burst_size": 1, "load": 6.0, "work_seconds": 4.0}
    outcome = play_gateway(replace(COMBINING, **workload, **{event: 0.55}))
    assert "a combined call has failed" in caplog.text
    assert (outcome.lost, outcome.violations) == (0, {})


def _divide_in_reverse(outputs, divide=Outputs.divide):
    return divide(outputs)[::-1]


def _answer_twice(*arguments, answer=combine.send_share):
    answer(*arguments)
    answer(*arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "replacement", "list_fault", "harm"),
    [
        pytest.param("combining.response.Outputs.divide", _divide_in_reverse, "", WRONG, id="another's output"),
        pytest.param("combining.kind_record.KindRecord.select_checks", lambda *_: [], "rotated", WRONG, id="no checks"),
        pytest.param("admission.hold_queue.HoldQueue.take_back", lambda *_: None, "", LOST, id="no share"),
        pytest.param("admission.hold_queue.HoldQueue.take_back", lambda *_: None, "short", LOST, id="not requeued"),
        pytest.param("stages.ext_proc.send_share", _answer_twice, "", TWICE, id="two replies"),
    ],
)
def test_a_fault_in_combining_is_a_harm(name, replacement, list_fault, harm):
    with replacing({f"trimtab_gateway.{name}": replacement}):
        assert harm in play_gateway(replace(COMBINING, list_fault=list_fault)).violations


def test_a_seed_keeps_its_scene():
    assert draw_scene(3) == Scene(3, 240, 2.6, 0.57, servers=4, slots=4, kind="batch", sigma=0.3, states_slots=True)


def test_sizes_predict_the_time_fully_partly_or_not_at_all_and_change_nothing_else():
    scenes = {each.size_correlation: each for each in (draw_sizes(Scene(seed, sigma=0.8)) for seed in range(20))}
    assert set(scenes) == {0.0, 0.7, 1.0}
    for expected, scene in scenes.items():
        calls = draw_calls(scene)
        measured = correlation([log(len(call.encode())) for call in calls], [log(call.seconds) for call in calls])
        assert measured == pytest.approx(expected, abs=0.15)
        assert [replace(call, size_bytes=0) for call in calls] == draw_calls(Scene(scene.seed, sigma=0.8))


@pytest.mark.slow(except_for=["alone"])
@pytest.mark.parametrize("scene", [replace(SMALL, restart_at=0.3, has_jobs=True), SHARED], ids=["alone", "shared"])
def test_a_scene_always_has_the_same_outcome(scene):
    outcome = play_gateway(scene)
    assert (outcome.served > scene.requests, outcome.violations) == (True, {})
    assert outcome == play_gateway(scene)


@pytest.mark.parametrize("event", ["join_at", "leave_at"])
def test_a_server_gets_requests_only_while_the_url_file_lists_it(event):
    changing, steady = play_gateway(replace(SMALL, **{event: 0.5})).received
    assert 0 < changing < steady / 2


@pytest.mark.slow(except_for=["silence"])
@pytest.mark.parametrize("name", RULES)
def test_each_rule_can_be_turned_off(name):
    assert "exception" not in play_gateway(SMALL, without=[name]).violations


def test_a_balancer_that_uses_one_server_violates_the_slots_and_excludes_the_other():
    async def play():
        world = World(Scene(requests=60, states_slots=True))
        return await world.play(Haproxy(world.servers[:1]))

    assert set(loop.run(play()).violations) == {"slots", "excluded"}


def test_a_long_wait_beside_an_idle_server_is_a_violation():
    async def hold():
        invariants = World(SMALL).invariants
        invariants.count_held(1)
        await asyncio.sleep(6)
        invariants.count_held(-1)
        return invariants.violations()

    assert set(loop.run(hold())) == {"idle"}


@pytest.mark.parametrize(
    ("finish", "harm"), [(lambda *_, **__: None, "leak"), (None, "exception")], ids=["leak", "exception"]
)
def test_a_fault_in_the_gateway_is_a_harm(finish, harm):
    with replacing({"trimtab_gateway.scheduling.assignment.Assignment.finish": finish}):
        assert harm in judge(replace(SMALL, requests=1)).harms


@pytest.mark.parametrize(
    ("changes", "deficits"),
    [
        pytest.param({"lost": 5, "mean_seconds": 1.3, "p99_seconds": 4.0, "served": 70}, [], id="within all margins"),
        pytest.param({"lost": 6, "served": 69}, ["lost", "backlog"], id="serves less"),
        pytest.param({"mean_seconds": 1.4, "p99_seconds": 4.2}, ["mean", "p99"], id="slower"),
        pytest.param({"lost": 0, "mean_seconds": 9.0}, [], id="slower but loses less"),
    ],
)
def test_only_a_clear_difference_is_a_deficit(changes, deficits):
    baseline = Outcome(valid=100, lost=2, mean_seconds=1.0, p99_seconds=2.0, served=100)
    assert find_deficits(Scene(has_jobs=True), replace(baseline, **changes), baseline) == deficits


def test_shrinking_keeps_only_the_feature_that_causes_the_harm():
    def leak_on_polls(scene):
        return Outcome(violations={"leak": "polls"} if scene.has_polls else {})

    smallest = shrink(replace(SMALL, servers=4, has_polls=True, retries=2), leak_on_polls).scene
    assert smallest == Scene(requests=30, work_seconds=0.3, has_polls=True)


def test_stored_results_are_compared_in_pairs(tmp_path, capsys):
    path = str(tmp_path / "results.jsonl")
    assert main(["1", "3", "--control", "--out", path]) == main(["report", path, path]) == 0
    assert "mean latency   1.000 ± 0.000 times" in capsys.readouterr().out.partition("paired")[2]


@pytest.mark.parametrize("scene", ["seven", '{"colour": 1}', '{"kind": "gpu"}', '{"servers": 0}', '{"gateways": 2}'])
def test_an_invalid_scene_is_explained(scene, capsys):
    assert main(["show", scene]) == 2
    assert "invalid scene" in capsys.readouterr().err


@pytest.mark.slow
def test_a_job_that_still_hangs_at_the_end_of_a_scene_is_not_reported_as_a_leak():
    scene = replace(SHARED, requests=6, load=0.1, work_seconds=0.05, hang_at=0.9, fault_share=1.0)
    assert not FATAL_HARMS.intersection(play_gateway(scene).violations)
