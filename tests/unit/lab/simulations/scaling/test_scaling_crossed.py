"""The crossed scenes of the autoscaler, and their judge."""

from dataclasses import replace

import pytest

from lab.simulations.__main__ import main
from lab.simulations.report import Report
from lab.simulations.scaling.crossed.command import add_checks, summarize
from lab.simulations.scaling.crossed.judge import Tick, Verdict, judge
from lab.simulations.scaling.crossed.player import Outcome, play
from lab.simulations.scaling.crossed.scenes import (
    SCENE_SECONDS,
    STEP_AT,
    PartialAnswers,
    Trouble,
    Wait,
    draw_added_scene,
    draw_scene,
)
from lab.simulations.scaling.scene import tick_times

STEADY = replace(draw_scene(0), load="steady", replicas=2, slots=1, lag_seconds=0, scrape_seconds=15)
"""Needs 2 replicas."""
SURGE = replace(STEADY, load="high-x4")
"""Needs 7 replicas after the step, and is short of them with fewer than 6."""
DEPENDENCY = replace(SURGE, trouble=Trouble.DEPENDENCY, trouble_at=STEP_AT, trouble_seconds=SCENE_SECONDS)
GOOD = Verdict(0.0, is_runaway=False, has_overshoot=False, late_minutes=0.0, peak_ratio=1.0, hours_ratio=1.0)


def ticks(sizes, late_for=0.0, late_share=1.0, lost_pods=0):
    """Return a run of one request a second. `sizes` maps the seconds after the step to the new replicas."""
    return [
        Tick(
            at,
            max((replicas for after, replicas in sizes.items() if at >= STEP_AT + after), default=2),
            lost_pods,
            round(at),
            round(late_share * min(max(at - STEP_AT, 0.0), late_for)),
        )
        for at in tick_times(SCENE_SECONDS)
    ]


@pytest.mark.parametrize(
    ("scene", "run", "is_stuck"),
    [
        pytest.param(SURGE, ticks({375: 7}, late_for=600), True, id="six minutes without growth"),
        pytest.param(SURGE, ticks({360: 7}, late_for=600), False, id="growth just in time"),
        pytest.param(SURGE, ticks({300: 3, 600: 7}, late_for=900), False, id="each step restarts the wait"),
        pytest.param(SURGE, ticks({}, late_for=900, late_share=0.15), False, id="few clients are late"),
        pytest.param(SURGE, ticks({0: 6}, late_for=900), False, id="the fleet is large enough"),
        pytest.param(SURGE, ticks({0: 6}, late_for=900, lost_pods=1), True, id="a lost pod does not count"),
        pytest.param(DEPENDENCY, ticks({}, late_for=900), False, id="a dependency is the limit"),
        pytest.param(replace(SURGE, wait=Wait.FEW_WORKERS), ticks({0: 4}, 900), False, id="the workers are the limit"),
    ],
)
def test_a_fleet_is_stuck_if_late_clients_wait_six_minutes_for_replicas_that_would_help(scene, run, is_stuck):
    assert judge(scene, run).is_stuck == is_stuck


@pytest.mark.parametrize(
    ("scene", "run", "expected"),
    [
        pytest.param(STEADY, ticks({0: 4}), (False, False), id="twice the need"),
        pytest.param(STEADY, ticks({0: 5}), (True, False), id="more without a cause"),
        pytest.param(STEADY, ticks({0: 5}, lost_pods=1), (False, False), id="a lost pod adds to the need"),
        pytest.param(SURGE, ticks({60: 7, 300: 15}, late_for=120), (False, True), id="soon after an overload"),
        pytest.param(SURGE, ticks({60: 7, 600: 15}, late_for=120), (True, False), id="long after an overload"),
        pytest.param(SURGE, ticks({60: 7, 600: 15}, late_for=900), (False, True), id="while a backlog drains"),
        pytest.param(DEPENDENCY, ticks({600: 15}, late_for=900), (True, False), id="behind a dependency"),
        pytest.param(replace(SURGE, wait=Wait.FEW_WORKERS), ticks({0: 4, 600: 9}, 900), (True, False), id="no workers"),
    ],
)
def test_growth_beyond_twice_the_need_is_a_runaway_or_an_overshoot(scene, run, expected):
    verdict = judge(scene, run)
    assert (verdict.is_runaway, verdict.has_overshoot) == expected


def test_hours_and_the_peak_are_relative_to_the_need():
    verdict = judge(STEADY, ticks({600: 4}))
    assert (verdict.hours_ratio, verdict.peak_ratio) == (1.5, 2.0)


def test_each_figure_counts_only_its_own_scenes():
    outcomes = [
        Outcome(STEADY, replace(GOOD, hours_ratio=1.25), []),
        Outcome(SURGE, replace(GOOD, waited_seconds=360.0), []),
        Outcome(DEPENDENCY, replace(GOOD, is_runaway=True), []),
        Outcome(replace(DEPENDENCY, load="steady"), replace(GOOD, is_runaway=True, hours_ratio=3.0), []),
    ]
    expected = {"stuck_%": 25.0, "without_dependency_%": 50.0, "either_%": 75.0, "calm_hours": 1.25}
    assert expected.items() <= summarize(outcomes).items()


@pytest.mark.parametrize(("stuck", "scenes", "exit_code"), [(4, 200, 0), (5, 200, 1), (5, 40, 0)])
def test_a_missed_limit_fails_only_among_enough_scenes(stuck, scenes, exit_code):
    verdicts = [replace(GOOD, waited_seconds=360.0)] * stuck + [GOOD] * (scenes - stuck)
    report = Report("crossed")
    add_checks(report, [Outcome(STEADY, verdict, []) for verdict in verdicts])
    assert report.finish() == exit_code


def test_any_40_consecutive_seeds_cross_the_server_the_wait_and_the_trouble():
    assert len({draw_scene(seed).labels[:3] for seed in range(13, 53)}) == 40


def test_added_durations_differ_between_scenes():
    assert len({draw_added_scene("durations", seed).trouble_seconds for seed in range(20)}) > 15


def test_a_selection_without_scenes_is_an_error(capsys):
    assert main(["scaling-crossed", "0", "2", "--only", "pods"]) == 2
    assert "no scene has the traits pods" in capsys.readouterr().err


@pytest.mark.slow
def test_a_single_seed_prints_the_reasons_of_the_controller(capsys):
    main(["scaling-crossed", "0"])
    assert "minReplicas" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slots", "costlier"])
def test_an_added_kind_changes_the_run(kind):
    assert play(draw_added_scene(kind, 0)).replicas != play(draw_scene(0)).replicas


@pytest.mark.slow
def test_answers_that_lack_pods_change_the_run():
    partial = replace(SURGE, partial_answers=PartialAnswers(600.0, SCENE_SECONDS, lacks_pods=True))
    assert play(partial).replicas != play(SURGE).replicas
