"""When measurements with noise start a trial of the concurrency limit, and how it ends."""

from dataclasses import replace

import pytest
from support.decide.decide_world import NOTHING, instance, policy, published, queue, snapshot

from trimtab_common.signals import Signal
from trimtab_controller.decide.concurrency.algorithm import next_limit
from trimtab_controller.decide.concurrency.bounds import find_bounds
from trimtab_controller.decide.concurrency.context import Context, LimitInputs, Period
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.concurrency_state import Backoff, ConcurrencyState, Goal, Measurement, Trial

PLAIN = policy(concurrency={}, slo={"latency": "1s"})
ADAPTIVE = policy(concurrency={"adaptive": True}, slo={"latency": "1s"})
TOKENS = policy(concurrency={}, signals={"preset": "vllm"}, slo={"itl": "50ms"})
ASSUMED = policy(concurrency={"adaptive": True}, signals={"preset": "vllm"})


def seen(seconds=1.0, *, count=200, slo=0.5, usage=1.0, failures=0):
    return Measurement(count, failures, responses=count, mean_seconds=seconds, slo_ratio=slo, usage=usage)


def step(rules, state, measured):
    bounds = find_bounds(rules.spec.concurrency, 4)
    return next_limit(state, Context(rules.spec, LimitInputs(4), bounds, state.limit, Period(measured), 60.0))[0]


def outcome(rules, limits, previous, tried, goal=None):
    trial = Trial(goal or (Goal.THROUGHPUT if limits[1] > limits[0] else Goal.SLO), 0.0, limits[0], previous)
    state = step(rules, ConcurrencyState(limits[1], 4, trial=trial), tried)
    if state.trial is trial:
        return "waits" if state.limit == limits[1] else "goes lower"
    return "undone" if state.limit == limits[0] else "kept"


@pytest.mark.parametrize(
    ("rules", "limits", "previous", "tried", "expected"),
    [
        pytest.param(ADAPTIVE, (20, 28), seen(), seen(0.2, count=30), "waits", id="only the shortest have ended"),
        pytest.param(ADAPTIVE, (20, 28), seen(), seen(1.2, count=100), "waits", id="unclear so far"),
        pytest.param(ADAPTIVE, (20, 28), seen(), seen(count=100), "kept", id="clear early"),
        pytest.param(ADAPTIVE, (20, 28), seen(), seen(1.2), "undone", id="growth within the noise"),
        pytest.param(ADAPTIVE, (14, 20), seen(), seen(1.25), "kept", id="a return within the noise"),
        pytest.param(ADAPTIVE, (20, 28), seen(), seen(1.1), "kept", id="a modest gain"),
        pytest.param(ADAPTIVE, (20, 28), seen(slo=2), seen(1.1, slo=2.2), "undone", id="a modest gain over the SLO"),
        pytest.param(ADAPTIVE, (20, 28), seen(slo=2), seen(slo=2), "kept", id="a full gain over the SLO"),
        pytest.param(ADAPTIVE, (20, 28), seen(failures=10), seen(failures=16), "kept", id="errors within the noise"),
        pytest.param(ASSUMED, (20, 28), seen(), seen(slo=1.1), "undone", id="growth past an assumed target"),
        pytest.param(PLAIN, (14, 20), seen(), seen(1.4, slo=0.7), "kept", id="a return far from the SLO"),
        pytest.param(PLAIN, (14, 20), seen(), seen(1.4, slo=0.9), "undone", id="a useless return near the SLO"),
        pytest.param(PLAIN, (20, 14), seen(slo=1.1), seen(0.97, slo=0.9), "undone", id="the SLO is met by chance"),
        pytest.param(PLAIN, (20, 14), seen(slo=1.1), seen(0.85, slo=0.9, count=99), "waits", id="perhaps by chance"),
        pytest.param(PLAIN, (20, 14), seen(slo=9), seen(0.74, slo=7), "undone", id="a decrease that may be free"),
        pytest.param(PLAIN, (20, 14), seen(slo=9), seen(0.65, slo=6), "kept", id="a decrease that is free"),
        pytest.param(TOKENS, (20, 14), seen(slo=1.04), seen(slo=0.98), "kept", id="token latencies are precise"),
    ],
)
def test_a_trial_is_kept_only_on_evidence(rules, limits, previous, tried, expected):
    assert outcome(rules, limits, previous, tried) == expected


@pytest.mark.parametrize(("backlog", "expected"), [(1.0, "undone"), (0.0, "kept")], ids=["held back", "drained"])
def test_an_unused_increase_is_undone_only_if_a_gateway_still_holds_requests_back(backlog, expected):
    previous = replace(seen(), backlog=1.0, throughput=5.0)
    assert outcome(ADAPTIVE, (20, 28), previous, replace(previous, usage=0.7, backlog=backlog)) == expected


def test_a_trial_reports_the_measured_throughput_whatever_the_sampled_usage():
    previous = replace(seen(), throughput=5.0)
    trial = Trial(Goal.THROUGHPUT, 0.0, 20, previous)
    state = step(ADAPTIVE, ConcurrencyState(28, 4, trial=trial), replace(previous, throughput=5.5))
    assert state.last_trial == "tried 28 instead of 20: 10 % more throughput, same latency"


@pytest.mark.parametrize(("failures", "expected"), [(10, "waits"), (50, "undone"), (900, "goes lower")])
def test_unchanged_errors_end_a_decrease_unless_most_attempts_fail(failures, expected):
    assert outcome(PLAIN, (20, 14), seen(failures=failures), seen(failures=failures), Goal.ERRORS) == expected


@pytest.mark.parametrize(
    ("rules", "measured", "expected"),
    [
        pytest.param(PLAIN, seen(slo=3.0, count=5), 14, id="a clear miss by few responses"),
        pytest.param(PLAIN, seen(slo=1.1, count=5), 20, id="a narrow miss by few responses"),
        pytest.param(PLAIN, seen(slo=1.1), 16, id="a narrow miss by many"),
        pytest.param(PLAIN, seen(slo=2.0, usage=0.85), 14, id="an SLO within reach"),
        pytest.param(PLAIN, seen(slo=9.0, usage=0.85), 20, id="an SLO out of reach, and no backlog"),
        pytest.param(ADAPTIVE, seen(count=10), 20, id="too few responses"),
        pytest.param(ASSUMED, seen(usage=0.85), 28, id="an assumed target is met"),
        pytest.param(ASSUMED, seen(slo=2.0, usage=0.85), 20, id="an assumed target is missed"),
    ],
)
def test_the_second_period_starts_a_trial_only_with_a_cause(rules, measured, expected):
    first = step(rules, ConcurrencyState(20, 4), measured)
    assert (first.limit, step(rules, first, measured).limit) == (20, expected)


@pytest.mark.parametrize(("count", "expected"), [(30, 14), (200, 20)])
def test_a_failed_decrease_is_repeated_at_once_if_it_began_on_few_responses(count, expected):
    state = ConcurrencyState(14, 4, trial=Trial(Goal.SLO, 0.0, 20, seen(slo=2.0, count=count)))
    for _ in range(3):
        state = step(PLAIN, state, seen(slo=2.0))
    assert state.limit == expected


def test_a_kept_step_does_not_shorten_the_backoff_of_the_step_back():
    state = ConcurrencyState(28, 4, trial=Trial(Goal.THROUGHPUT, 0.0, 20, seen()))
    state = step(ADAPTIVE, replace(state, backoffs=(Backoff(Goal.LATENCY, failed_trials=3),)), seen())
    assert state.backoffs == (Backoff(Goal.LATENCY, 420.0, 3),)


def test_longer_answers_during_an_llms_trial_do_not_hide_its_gain_in_tokens():
    state = NOTHING
    limit = 20
    for tick in range(6):
        seconds = 2.0 if limit == 20 else 3.0
        signals = {Signal.IN_FLIGHT: limit / 4, Signal.TOKENS: 10.0 * limit, Signal.TTFT: 0.1, Signal.ITL: 0.02}
        servers = [instance(name, rate=limit / 4 / seconds, latency=seconds, extra=signals) for name in "abcd"]
        service = snapshot(servers, at=1000.0 + 15 * tick, published=published(limit), queue=queue(99, limit))
        plan, state = decide(ASSUMED, service, state)
        limit = plan.publish.limit
    assert plan.limit_trial == "tried 28 instead of 20: 40 % more throughput, same latency"


@pytest.mark.parametrize(
    ("period", "is_kept"),
    [
        pytest.param(seen(count=3, failures=4), True, id="a few failures in a row"),
        pytest.param(seen(failures=200), False, id="far more failures"),
        pytest.param(seen(2.0, count=5), True, id="a few slow responses"),
        pytest.param(seen(2.0, failures=16), False, id="a slowdown"),
    ],
)
def test_only_a_clear_change_ends_the_backoffs(period, is_kept):
    state = ConcurrencyState(20, 4, measured=seen(count=1000, failures=80), backoffs=(Backoff(Goal.ERRORS, 999.0),))
    assert bool(step(PLAIN, state, period).backoffs) is is_kept


@pytest.mark.parametrize(("seconds", "expected"), [(1.5, 20), (12.0, 14)], ids=["recovering", "worsening"])
def test_a_failed_decrease_is_not_repeated_while_the_latency_falls_by_itself(seconds, expected):
    state = ConcurrencyState(20, 4, 2, measured=seen(4.0, slo=4.0), backoffs=(Backoff(Goal.SLO, 999.0, 1),))
    assert step(PLAIN, state, seen(seconds, slo=seconds)).limit == expected


@pytest.mark.parametrize(("slo", "due_at"), [(0.9, 1260.0), (0.4, 180.0)])
def test_a_decrease_that_leaves_ample_headroom_is_soon_checked(slo, due_at):
    state = ConcurrencyState(14, 4, trial=Trial(Goal.SLO, 0.0, 20, seen(1.3, slo=1.3)))
    assert [backoff.until for backoff in step(PLAIN, state, seen(slo, slo=slo)).backoffs] == [due_at]


def test_a_kept_decrease_that_still_misses_the_slo_is_followed_by_the_next_at_once():
    state = ConcurrencyState(14, 4, trial=Trial(Goal.SLO, 0.0, 20, seen(2.0, slo=2.0)))
    assert step(PLAIN, state, seen(1.4, slo=1.4)).limit == 10


@pytest.mark.parametrize(("failures", "usage", "expected"), [(20, 1.0, 14), (20, 0.6, 20), (200, 0.6, 14)])
def test_a_few_errors_start_a_trial_only_under_a_backlog(failures, usage, expected):
    state = ConcurrencyState(20, 4, failing_periods=2)
    assert step(PLAIN, replace(state, measured=seen(count=1)), seen(failures=failures, usage=usage)).limit == expected
