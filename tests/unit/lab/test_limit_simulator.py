"""The queue's limit in a closed loop with workers, beside the configured limit held fixed."""

from dataclasses import replace

import pytest

from lab.simulator.__main__ import main
from lab.simulator.limit.player import play
from lab.simulator.limit.scenes import LimitScene


@pytest.mark.parametrize(("kind", "expected"), [("queue", 1 + 13 / 24), ("share", 2.0)])
def test_a_half_loaded_server_takes_as_long_as_queueing_theory_says(kind, expected):
    scene = LimitScene(kind=kind, servers=1, slots=1, per_instance=100, work_seconds=0.05, load=0.5)
    assert play(scene).fixed.mean_seconds == pytest.approx(0.05 * expected, rel=0.08)


def test_a_slow_model_without_an_slo_keeps_its_throughput():
    outcome = play(LimitScene())
    assert set(outcome.limits) == {15}
    assert outcome.ratio == pytest.approx(1.0)


@pytest.mark.parametrize("is_adaptive", [False, True], ids=["plain", "adaptive"])
def test_an_unattainable_slo_is_reported_with_a_remedy_that_works(is_adaptive):
    scene = LimitScene(slo="unattainable", is_adaptive=is_adaptive)
    outcome = play(scene)
    assert outcome.is_harmed
    assert outcome.names_remedy
    assert play(replace(scene, sets_min=True)).ratio == pytest.approx(1.0)


def test_a_configured_slo_relieves_servers_that_thrash():
    outcome = play(LimitScene(kind="thrash", slots=2, per_instance=8, load=1.5, slo="tight"))
    assert outcome.ratio < 0.95
    assert outcome.controlled.slo_share > outcome.fixed.slo_share + 0.1


def test_an_adaptive_limit_finds_unused_slots():
    assert play(LimitScene(slots=8, per_instance=2, load=1.5, slo="loose", is_adaptive=True)).ratio < 0.2


def test_the_command_summarizes_a_range_of_seeds_and_rejects_an_empty_one(capsys):
    assert main(["limit", "1002", "1003"]) == 0
    assert "adaptive, unset" in capsys.readouterr().out
    assert main(["limit", "3", "3"]) == 2
