"""The scenes of the scaling benchmark: their accounting, signals, controls and traces."""

from dataclasses import replace

import pytest

from lab.simulations.scaling.controls import Schedule, clairvoyant, measure_capacity_rps, run_fixed
from lab.simulations.scaling.profiles import CACHE_BOUND, WORK_UNITS, cpu_server, embedding_server, job_server
from lab.simulations.scaling.prometheus import observe_instances, preset_of, query_fleet_quantiles
from lab.simulations.scaling.random import command as random_scenes
from lab.simulations.scaling.scene import Load, Mix, Result, Scene, Totals
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.signals import Signals
from trimtab_common.signals import TOTAL_SIGNALS, Signal
from trimtab_controller.model.sample import Fresh

WORK = Mix(0.0, WORK_UNITS)
JOBS = job_server(60.0, 180.0)


@pytest.mark.parametrize(
    "profile", [cpu_server(1.0, 5.0, 2), embedding_server(1.0, 5.0), job_server(1.0, 5.0)], ids=preset_of
)
def test_a_server_without_tokens_has_just_the_load_signals_of_its_preset(profile):
    scene = Scene(profile, 8 * [Load(0.5, WORK)], 1)
    trimtab = scene.trimtab()
    observations = []

    def scaler(observation):
        observations.append(observation)
        return trimtab(observation)

    scene.run(scaler)
    config = Signals(preset=profile.preset)
    instance = observe_instances(observations[-1], config, profile)[0]
    fresh = {signal for signal, sample in instance.signals.items() if isinstance(sample, Fresh)}
    expected = load_preset(profile.preset).queries.keys() - {Signal.MEMORY, Signal.TTFT, Signal.REJECTIONS}
    assert fresh == expected - TOTAL_SIGNALS
    assert instance.optional_signals.keys() == expected & TOTAL_SIGNALS
    assert bool(query_fleet_quantiles(observations[-1], config, profile)) == (profile.preset != "triton")


def test_every_scaler_gets_the_same_requests_and_pays_for_starting_replicas():
    scene = Scene(JOBS, 20 * [Load(0.1, WORK)], 1, startup_seconds=600.0)
    growing = scene.run(Schedule([1] * 10 + [3]))
    assert growing.totals[-1][:2] == run_fixed(scene, 1).totals[-1][:2]
    assert growing.starts == 2
    assert growing.between(150.0).hours == pytest.approx(3 * 150 / 3600)


@pytest.mark.parametrize("profile", [JOBS, replace(JOBS, queue_timeout_seconds=60.0)], ids=["queued", "timed out"])
def test_requests_that_are_never_served_count_as_misses(profile):
    assert run_fixed(Scene(profile, 120 * [Load(0.5, WORK)], 1), 1).miss_ratio > 0.85


def test_late_tokens_count_as_misses_even_if_each_requests_mean_is_within_the_slo():
    result = run_fixed(Scene(CACHE_BOUND, 20 * [Load(1.0, Mix(4000.0, 200.0))], 1), 1)
    assert 0.0 < result.totals[-1].late_tokens < result.totals[-1].tokens
    assert Result([1], [Totals(), Totals(100, 1, 1000.0, 200.0)]).miss_ratio == 0.2


def test_the_clairvoyant_schedule_starts_replicas_one_startup_time_ahead():
    needed = [1.0] * 60 + [4.0] * 10 + [1.0] * 10
    scene = Scene(JOBS, 80 * [Load(0.0, WORK)], 2, startup_seconds=600.0, needed_replicas=needed)
    assert scene.run(clairvoyant(scene, 0.5)).replicas == [2] * 16 + [8] * 54 + [2] * 10


def test_the_measured_capacity_is_a_little_below_the_saturated_throughput():
    assert 0.75 < measure_capacity_rps(job_server(1.0, 3.0), WORK) < 1.0


@pytest.mark.parametrize("kind", random_scenes.KINDS)
def test_a_seed_determines_a_random_scene(kind, monkeypatch):
    monkeypatch.setattr(random_scenes, "measure_capacity_rps", lambda *_: 0.5)
    assert random_scenes.draw_scene(kind, 1) == random_scenes.draw_scene(kind, 1) != random_scenes.draw_scene(kind, 2)


def test_a_scene_does_not_count_if_the_clairvoyant_schedule_misses_the_slo():
    scene = Scene(job_server(60.0, 30.0), 20 * [Load(0.1, WORK)], 9, needed_replicas=20 * [9.0])
    assert random_scenes.score_scene(scene) == {}


@pytest.mark.parametrize(
    ("miss_ratio", "hours_ratio", "fixed_miss_ratio", "is_worse"),
    [
        pytest.param(0.04, 0.8, 0.0, False, id="cheaper within the SLO"),
        pytest.param(0.06, 0.5, 0.0, True, id="cheaper outside the SLO"),
        pytest.param(0.0, 1.1, 0.04, True, id="more expensive"),
        pytest.param(0.0, 1.1, 0.2, False, id="the fixed fleet is too small"),
    ],
)
def test_a_run_is_worse_than_an_adequate_fixed_fleet_if_it_misses_the_slo_or_costs_more(
    miss_ratio, hours_ratio, fixed_miss_ratio, is_worse
):
    fixed = random_scenes.Score(fixed_miss_ratio, 1.0, starts=0, peak_replicas=5)
    assert fixed._replace(miss_ratio=miss_ratio, hours_ratio=hours_ratio).is_worse_than(fixed) == is_worse
