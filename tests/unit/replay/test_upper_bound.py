"""The rules that keep a backtest's hours an upper bound, and its suggested schedules effective."""

from math import nan

import pytest
from support.history_world import one_line, past, policy, report

from trimtab_common.signals import Signal
from trimtab_controller.commands.replay.report_json import as_json
from trimtab_controller.model.metric_history import MINUTE, Column
from trimtab_controller.replay import policy_scaler
from trimtab_controller.replay.capacity_fit import Capacity
from trimtab_controller.replay.counterfactual import Counterfactual
from trimtab_controller.replay.recurrence import schedule_for_recurring_violations
from trimtab_controller.replay.simulator import Run, simulate
from trimtab_controller.replay.timeline import build_timeline

SLO = policy().spec.slo


def steady(rps, *, minutes=20, ran=4):
    world = past(days=minutes / 1440, ran=ran, peak=1.0, tokens=lambda _: (nan, nan))
    world.columns[Column.RATE][:] = [rps] * world.minutes
    world.columns[Column.TTFT][:] = [0.5] * world.minutes
    return world


@pytest.mark.parametrize(("rps", "peak_factor"), [(2.0, 1.126), (100.0, 1.026)])
def test_the_controller_sees_the_random_peaks_that_the_history_has_averaged_out(monkeypatch, rps, peak_factor):
    counters = []
    decide = policy_scaler.decide

    def spy(given, snapshot, state):
        counters.append((snapshot.at, sum(each.signals[Signal.ARRIVED].value for each in snapshot.instances)))
        return decide(given, snapshot, state)

    monkeypatch.setattr(policy_scaler, "decide", spy)
    report(policy(minReplicas=4, maxReplicas=4), steady(rps))
    (first_at, first), *_, (last_at, last) = counters
    assert (last - first) / (last_at - first_at) == pytest.approx(peak_factor * rps, rel=0.002)


def test_unlikely_violations_reach_the_scaler_at_their_probability(monkeypatch):
    monkeypatch.setattr(Counterfactual, "violation_probability", lambda *_: 0.2)
    seen = []
    simulate(build_timeline(steady(2.0), SLO), Capacity(1.0, reached=True), 60.0, lambda at: seen.append(at.broke) or 4)
    assert sum(seen) == 4


def test_the_same_replicas_are_only_a_bound_if_the_controller_could_probe_below_them():
    figures = report(policy(minReplicas=1, maxReplicas=4), steady(8.0))
    assert figures.runs["policy"].run.has_same_replicas(figures.runs["ran"].run)
    assert "SLO violation minutes 0 not predicted" in one_line(figures)
    assert "it may save much more" in one_line(figures)
    run = as_json(figures)["runs"]["policy"]
    assert (run["minutes_over_slo"], run["direction"], run["hours"]["precision"]) == (None, "uncertain", "upper_bound")


def test_a_schedule_lasts_until_its_peak_ends():
    world = steady(2.0, minutes=2 * 1440)
    minutes_of_day = [(world.begins // MINUTE + minute - 1) % 1440 for minute in range(world.minutes)]
    world.columns[Column.RATE][:] = [7.0 if 9 * 60 <= minute < 12 * 60 else 2.0 for minute in minutes_of_day]
    history = build_timeline(world, SLO)
    run = Run(history.actual_replicas, tuple(float(minute == 9 * 60 + 5) for minute in minutes_of_day))
    schedule = schedule_for_recurring_violations(history, run, 1.0, 12)
    assert (schedule["from"], schedule["to"], schedule["minReplicas"]) == ("09:00", "12:00", 7)
