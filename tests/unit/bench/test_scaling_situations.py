"""The situations of `python -m bench scaling-situations`, with fewer requests and less time."""

from dataclasses import replace

import pytest

from bench.scaling.scene import HOUR, Load, Mix, Result, ramp, tick_times
from bench.scaling.situations import SITUATIONS, steady


def run(name: str, hours: float | None = None, **changes) -> Result:
    """Run a situation's first hours, or its scene with these changes."""
    scene = replace(SITUATIONS[name].scene, **changes)
    if hours is not None:
        scene = replace(scene, loads=scene.loads[: len(tick_times(hours * HOUR))])
    return scene.run(scene.trimtab())


@pytest.mark.slow
def test_an_overloaded_fleet_grows_although_its_output_tokens_fall():
    loads = steady(7.0, Mix(600.0, 300.0), 0.4) + steady(7.0, Mix(4000.0, 60.0), 0.45)
    result = run("stuck-in-overload", loads=loads, initial_replicas=2, startup_seconds=60.0).between(0.65 * HOUR)
    assert result.miss_ratio <= 0.05
    assert result.replicas[-1] <= 12


@pytest.mark.slow
def test_a_few_late_requests_among_long_answers_do_not_double_the_fleet():
    result = run("long-answers", hours=1.0, startup_seconds=180.0)
    assert result.miss_ratio <= 0.05
    assert result.hours <= 1.7 * 12


@pytest.mark.slow
def test_growing_prompts_add_replicas_before_the_slo_is_missed():
    loads = [Load(10.0, Mix(1200.0 + 2400.0 * ramp(at, 900.0, 2700.0), 200.0)) for at in tick_times(HOUR)]
    result = run("prompts-grow", loads=loads, initial_replicas=4).between(900.0)
    assert result.miss_ratio <= 0.1
    assert max(result.replicas) <= 12


@pytest.mark.slow
def test_an_unreachable_slo_stops_adding_replicas():
    result = run("unreachable-slo", hours=1.5, startup_seconds=60.0)
    assert max(result.replicas) <= 11


@pytest.mark.slow
def test_jobs_of_a_minute_meet_the_slo_under_constant_load():
    result = run("minute-long-jobs", hours=2.0).between(0.5 * HOUR)
    assert result.miss_ratio <= 0.05
    assert result.hours <= 1.3 * 9 * 1.5


@pytest.mark.slow
def test_replicas_are_kept_for_the_fourth_peak_of_an_hourly_job():
    mix = Mix(1150.0, 210.0)
    peak = steady(3.0, mix, 0.1)
    loads = steady(1.0, mix, 0.2) + 3 * (peak + steady(1.0, mix, 0.9)) + peak
    profile = replace(SITUATIONS["hourly-job"].scene.profile, max_batch_size=6)
    result = run("hourly-job", loads=loads, profile=profile, initial_replicas=2).between(2.3 * HOUR)
    assert result.miss_ratio <= 0.05
    assert result.hours <= 8
