"""Decisions on a store that is late, or that warns of a partial answer."""

from dataclasses import replace

import pytest
from support.decide.decide_world import instance, view

from lab.simulations.scaling.init_policy import TrimtabFromInit
from lab.simulations.scaling.profiles import WORK_UNITS, gpu_web_server
from lab.simulations.scaling.scene import Load, Mix, Scene, ramp, tick_times
from lab.simulations.scaling.scrapes import ScrapeModel
from trimtab_controller.decide.concurrency.periods import is_settled
from trimtab_controller.model.concurrency_state import ConcurrencyState

PROFILE = replace(gpu_web_server(2.0, 8.0, slots=2, cpu_when_full=0.25), queue_timeout_seconds=30.0)


def scene(rps_at, replicas=4, **fields):
    loads = [Load(rps_at(at), Mix(0.0, WORK_UNITS)) for at in tick_times(2400.0)]
    return Scene(PROFILE, loads, initial_replicas=replicas, min_replicas=2, max_replicas=30, **fields)


def doubling(at):
    return 3.0 + 3.0 * ramp(at, 900.0, 900.0)


class WarnedOfPartialAnswers(TrimtabFromInit):
    def _snapshot(self, observation):
        service = super()._snapshot(observation)
        if observation.at < 600.0:
            return service
        return replace(service, metrics_problem="partial answer: a store is down", fleet_quantiles={})


def test_a_partial_answer_adds_replicas():
    rising = scene(doubling)
    assert 7 <= rising.run(WarnedOfPartialAnswers(rising)).replicas[-1] <= 15


def test_a_partial_answer_removes_no_replicas():
    falling = scene(lambda at: 3.0 if at < 700.0 else 0.5, replicas=6)
    warned = falling.run(WarnedOfPartialAnswers(falling)).replicas[40:]
    assert warned == sorted(warned)
    assert falling.run(TrimtabFromInit(falling)).replicas[-1] < warned[-1]


@pytest.mark.slow(except_for=["flush"])
@pytest.mark.parametrize("late", [{"store_lag_seconds": 40.0}, {"store_flush_seconds": 60.0}], ids=["delay", "flush"])
def test_a_late_store_costs_about_as_much_as_a_prompt_one(late):
    scenes = [scene(doubling, scrapes=ScrapeModel(**fields)) for fields in (late, {})]
    with_lag, without_lag = (each.run(TrimtabFromInit(each)) for each in scenes)
    assert with_lag.hours == pytest.approx(without_lag.hours, rel=0.2)


@pytest.mark.parametrize(("ready_at", "is_missing"), [(961.0, False), (900.0, True)], ids=["within-the-lag", "earlier"])
def test_a_pod_that_became_ready_within_the_lag_is_not_missing_data(ready_at, is_missing):
    new = instance("new", rate=None, cpu=None, latency=None, errors=None, ready_at=ready_at)
    assert bool(view([instance("old"), new], store_lag_seconds=40.0).level.missing) == is_missing


@pytest.mark.parametrize(("lag_seconds", "expected"), [(40.0, True), (45.0, False)], ids=["covered", "not-covered"])
def test_a_limit_is_judged_only_once_a_late_store_shows_a_whole_window_of_it(lag_seconds, expected):
    late = view([instance("a")], store_lag_seconds=lag_seconds)
    assert is_settled(late, ConcurrencyState(since=900.0)) == expected
