"""One tick of a trial of more replicas, at the thresholds of its rules. `test_trial.py` follows whole trials.

The trial began at time 10 with four replicas that served 100 each in 8 s. A change takes 100 s to show.
"""

from dataclasses import asdict, replace

import pytest
from support.decide.tables import assert_fields, observation, table

from trimtab_controller.decide.replicas.measure.trial import continue_trial, is_nearly_idle, repeat_trial, start_trial
from trimtab_controller.model.capacity_state import Trial, TrialPhase

ADDING, IMPROVING, GROWING, FAILED = TrialPhase.ADDING, TrialPhase.IMPROVING, TrialPhase.GROWING, TrialPhase.FAILED
TRIAL = Trial(10, 10, replicas=4, overload=100, baseline=100, lowest_baseline=60, target=100, response_seconds=8)
RETRY = {"baseline": 60, "lowest_baseline": 60}


def tick(trial_fields, *, peak=None, **observed_fields):
    """Continue the trial. By default, 500 s have passed, and seven replicas serve 60 each in the same 8 s."""
    observed = observation(**{"at": 510, "replicas": 7, "throughput": 60, "slo_ratio": 4} | observed_fields)
    return continue_trial(replace(TRIAL, **trial_fields), observed, peak or observed.throughput)


def test_a_trial_starts_from_the_peak_and_may_lower_it_by_two_fifths():
    assert_fields(start_trial(observation(at=10, throughput=70), peak=100), asdict(TRIAL))


@table(
    ("bound", "baseline", "lowest_baseline"),
    {"a bound above the load": (130, 130, 130), "within a step of it": (70, 100, 70), "far below it": (30, 100, 60)},
)
def test_a_repeated_trial_never_goes_below_the_bound_of_the_last_one(bound, baseline, lowest_baseline):
    trial = repeat_trial(observation(), 100, bound)
    assert_fields(trial, {"replicas": 0, "overload": 100, "baseline": baseline, "lowest_baseline": lowest_baseline})


@table(
    ("observed", "target"),
    {
        "refusals within the latency target: a tenth less": ({"slo_ratio": 0.5}, 72),
        "a violation: less by its square root": ({"slo_ratio": 1.21}, 72 / 1.1),
        "half as long counts half": ({"slo_ratio": 1.42, "at": 60}, 72 / 1.1),
        "a reported backlog is not counted again": ({"has_backlog": True}, 72),
        "never below three fifths of the baseline": ({}, 60),
    },
)
def test_the_target_falls_with_the_size_and_duration_of_the_violation(observed, target):
    assert_fields(tick({}, throughput=80, **observed), {"target": target, "phase": ADDING, "since": 10})


@table(
    ("observed", "expected"),
    {
        "no replica has arrived": ({"replicas": 4}, {"baseline": 85, "lowest_baseline": 51, "since": 510}),
        "one has left": ({"replicas": 3}, {"baseline": 85, "replicas": 3}),
        "one has arrived": ({"replicas": 5}, {"baseline": 100, "lowest_baseline": 60, "replicas": 4, "since": 10}),
        "the load has fallen by a tenth": ({"throughput": 90, "peak": 90}, {"baseline": 100, "since": 10}),
        "it has fallen by less": ({"throughput": 91, "peak": 91}, {"baseline": 100, "since": 510}),
        "it has risen": ({"throughput": 120, "peak": 120}, {"baseline": 120, "overload": 120, "since": 510}),
    },
)
def test_the_comparison_begins_only_when_added_replicas_lower_the_load(observed, expected):
    assert_fields(tick({}, **{"throughput": 80, "peak": 85} | observed), expected)


@table(
    ("at", "seconds", "compared_with"),
    {
        "early": (40, 12, 12),
        "at the end of the lag": (110, 12, 12),
        "after it": (111, 12, 8),
        "never downwards": (40, 5, 8),
    },
)
def test_the_reference_response_time_catches_up_for_one_lag(at, seconds, compared_with):
    assert tick({}, at=at, throughput=80, response_seconds=seconds).response_seconds == compared_with


@table(
    ("trial", "observed", "phase"),
    {
        "the step is incomplete": ({}, {"throughput": 67}, ADDING),
        "it is within a tenth of its end": ({}, {"throughput": 66}, FAILED),
        "exactly so": ({"baseline": 150, "overload": 150}, {"throughput": 100}, FAILED),
        "the replicas are nearly idle": ({}, {"throughput": 80, "in_flight": 0.3}, FAILED),
        "a retry is at the maximum": (RETRY, {"throughput": 50, "is_at_maximum": True}, FAILED),
        "it is below the maximum": (RETRY, {"throughput": 50}, ADDING),
        "its load has settled": (RETRY, {"throughput": 45, "peak": 50, "is_at_maximum": True}, FAILED),
        "its load is still falling": (RETRY, {"throughput": 44, "peak": 50, "is_at_maximum": True}, ADDING),
        "replicas have helped": (RETRY | {"has_helped": True}, {"throughput": 50, "is_at_maximum": True}, ADDING),
        "the maximum came within the first step": ({}, {"throughput": 67, "is_at_maximum": True}, ADDING),
        "it came at its end": ({"overload": 120}, {"throughput": 80, "is_at_maximum": True}, FAILED),
    },
)
def test_a_verdict_waits_until_no_more_replicas_can_be_added(trial, observed, phase):
    assert tick(trial, **observed).phase is phase


@table(
    ("trial", "observed", "expected"),
    {
        "clearly faster": ({}, {"response_seconds": 6.3}, {"phase": IMPROVING, "since": 510, "response_seconds": 6.3}),
        "a fifth faster": ({}, {"response_seconds": 6.4}, {"phase": FAILED}),
        "a quarter slower": ({}, {"response_seconds": 10}, {"phase": FAILED}),
        "clearly slower: one retry": ({}, {"response_seconds": 10.1}, {"phase": ADDING, "baseline": 60}),
        "no second retry": (RETRY, {"throughput": 36, "response_seconds": 12}, {"phase": FAILED}),
        "none below the bound": ({"lowest_baseline": 110}, {"response_seconds": 12}, {"phase": FAILED}),
        "25 s more in 500 s": ({}, {"response_seconds": 33}, {"phase": ADDING}),
        "26 s more in 500 s": ({}, {"response_seconds": 34}, {"phase": GROWING, "baseline": 100}),
        "growth is spread over two lags at least": ({}, {"at": 130, "response_seconds": 18}, {"phase": ADDING}),
        "faster than that": ({}, {"at": 130, "response_seconds": 19}, {"phase": GROWING}),
        "improving for less than two lags": ({"phase": IMPROVING}, {"at": 209}, {"phase": IMPROVING, "since": 10}),
        "improving for two lags": (
            {"phase": IMPROVING},
            {"at": 210},
            {"phase": ADDING, "has_helped": True, "baseline": 60, "lowest_baseline": 36, "overload": 100},
        ),
        "the next step ignores a drop of the load": ({"phase": IMPROVING}, {"throughput": 20}, {"baseline": 60}),
        "growing for less than two lags": ({"phase": GROWING}, {"at": 209, "response_seconds": 99}, {"phase": GROWING}),
        "it keeps growing: a new trial": (
            {"phase": GROWING},
            {"response_seconds": 99},
            {"phase": ADDING, "started_at": 510, "lowest_baseline": 36},
        ),
        "it has stopped growing: one retry": ({"phase": GROWING}, {}, {"phase": ADDING, "lowest_baseline": 60}),
    },
)
def test_the_verdict_follows_the_change_of_the_response_time(trial, observed, expected):
    assert_fields(tick(trial, **observed), expected)


@table(
    ("trial", "observed", "expected"),
    {
        "nothing has changed": ({}, {}, {"phase": FAILED, "target": 100}),
        "responses are clearly slower": ({}, {"response_seconds": 10.1}, {"phase": ADDING, "target": 60}),
        "a first trial is over an hour old": ({}, {"at": 3611}, {"phase": FAILED}),
        "a repeated one is an hour old": ({"replicas": 0}, {"at": 3610}, {"phase": FAILED}),
        "a repeated one is older": ({"replicas": 0}, {"at": 3611}, {"phase": ADDING, "started_at": 3611}),
        "it has not failed": ({"replicas": 0, "phase": ADDING}, {"at": 3611}, {"started_at": 10}),
    },
)
def test_a_failed_trial_resumes_only_on_new_evidence(trial, observed, expected):
    assert_fields(tick({"phase": FAILED} | trial, throughput=80, **observed), expected)


@pytest.mark.parametrize(("in_flight", "is_idle"), [(0, False), (0.01, True), (5 / 9, True), (0.56, False)])
def test_a_replica_is_nearly_idle_if_a_step_would_leave_it_half_a_request(in_flight, is_idle):
    assert is_nearly_idle(in_flight) is is_idle
