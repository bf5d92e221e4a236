"""The weights in a closed loop with their readers, beside equal weights and the true speeds."""

from dataclasses import replace

import pytest

from lab.simulations.__main__ import main
from lab.simulations.ranking.player import RankingOutcome, play
from lab.simulations.ranking.scenes import RankingScene
from lab.simulations.ranking.verdict import RankingVerdict, is_clearly_worse

THREE = RankingScene(work_seconds=0.8)
SCENES = {
    "equal without CPU": replace(THREE, load=0.85),
    "equal GPU pods": replace(THREE, load=0.9, usage="idle-cpu"),
    "one slow without CPU": replace(THREE, speeds=(0.33, 1, 1), load=0.6),
    "one slow GPU pod": replace(THREE, speeds=(0.33, 1, 1), load=0.75, usage="idle-cpu"),
    "one of two GPU pods pauses": replace(THREE, speeds=(1, 1), load=0.8, usage="idle-cpu", event="pause"),
    "perInstance exceeds the slots": replace(THREE, load=0.85, per_instance=5),
    "no count of requests in flight": replace(THREE, speeds=(0.5, 1, 1), load=0.7, has_in_flight=False),
}


@pytest.mark.slow(except_for=["equal without CPU", "one slow GPU pod"])
@pytest.mark.parametrize("scene", SCENES.values(), ids=SCENES)
def test_weights_are_nearly_as_good_as_the_true_speeds_and_rarely_logged(scene):
    ours = play(scene, "controller")
    assert ours.mean_seconds <= 1.25 * play(scene, "true").mean_seconds
    assert ours.logged_share <= 0.1


@pytest.mark.slow(except_for=["none-queue-1"])
@pytest.mark.parametrize(("kind", "slots"), [("queue", 1), ("queue", 32), ("batch", 8), ("share", 4)])
@pytest.mark.parametrize("usage", ["none", "cpu", "idle-cpu", "gpu"])
def test_a_slow_server_ranks_last_where_readers_ignore_the_weights(usage, kind, slots):
    scene = RankingScene(0, kind, (1 / 3, 1, 1), slots, load=0.3, work_seconds=slots, usage=usage, reader="round-robin")
    plans = []
    play(scene, "controller", plans.append)
    assert {plan.publish.endpoints[-1].instance for plan in plans[20:]} == {"0"}


def test_readers_avoid_a_server_while_it_rejects_every_request():
    scene = replace(THREE, event="rejections")
    assert play(scene, "controller").failed_share < 0.25 * play(scene, "equal").failed_share


@pytest.mark.parametrize("reader", ["one-draw", "two-draws"])
def test_stray_4xx_do_not_keep_a_server_ejected_after_its_outage(reader):
    scene = replace(THREE, event="failures", stray_rps=0.3, reader=reader)
    assert play(scene, "controller").recovered_weight > 0.5


def test_a_server_that_starves_beside_strays_is_harm_even_if_the_latency_is_equal():
    scene = replace(THREE, stray_rps=0.1)
    healthy = RankingOutcome(1.0, 0.0, 0.0)
    assert RankingVerdict(scene, replace(healthy, recovered_weight=0.1), healthy, healthy).is_harmed
    assert not RankingVerdict(scene, healthy, healthy, healthy).is_harmed


def test_a_burst_of_bad_input_ejects_no_server():
    plans = []
    play(replace(THREE, event="bad-input", invalid_share=0.2), "controller", plans.append)
    assert all(row.weight for plan in plans for row in plan.publish.endpoints)


@pytest.mark.parametrize(("kind", "expected"), [("queue", 1.5), ("batch", 1.5), ("share", 2.0)])
def test_simulated_servers_at_half_load_agree_with_queueing_theory(kind, expected):
    scene = RankingScene(kind=kind, speeds=(1, 0.5), work_seconds=0.2, work_sigma=0.0)
    mean_service_seconds = 0.2 * 4 / 3
    assert play(scene, "true").mean_seconds == pytest.approx(expected * mean_service_seconds, rel=0.06)


@pytest.mark.parametrize(
    ("seconds", "failed_share", "expected"),
    [(1.2, 0.05, False), (1.3, 0.05, True), (0.5, 0.08, True), (1.3, 0.0, False)],
    ids=["similar", "slower", "fails more", "slower because it serves more"],
)
def test_harm_is_a_clearly_higher_latency_or_more_failures(seconds, failed_share, expected):
    assert is_clearly_worse(RankingOutcome(seconds, failed_share, 0.0), RankingOutcome(1.0, 0.05, 0.0)) is expected


@pytest.mark.slow
def test_random_scenes_are_unharmed_and_reproducible(tmp_path, capsys):
    stored = str(tmp_path / "results.jsonl")
    assert main(["ranking", "0", "10", "--out", stored]) == 0
    assert main(["ranking", "0", "2", "--reference", stored]) == 0
    assert "mean 1.000 of the reference" in capsys.readouterr().out
