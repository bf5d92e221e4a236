"""Each change of the concurrency limit names its real cause."""

import pytest
from support.decide.decide_world import instance, policy, published, remember, snapshot

from trimtab_controller.decide.decide import decide
from trimtab_controller.model.concurrency_state import ConcurrencyState

THREE = {"perInstance": 3}
STEP = "a step towards 6; 3 x 2 ready instances"
OUTAGE = {"metrics_problem": "connection refused"}


def limit_change(rules, servers, limit, state, at=1000.0, **seen):
    service = snapshot(servers, at=at, published=published(limit), **seen)
    plan, state = decide(rules, service, state)
    return next((change for change in plan.changes if change.field == "limit"), None), state


@pytest.mark.parametrize(
    ("concurrency", "limit", "ready_before", "seen", "after", "reason"),
    [
        pytest.param(THREE, 2, 2, {}, 3, STEP, id="perInstance was raised"),
        pytest.param(THREE, 3, 2, OUTAGE, 4, STEP, id="the same climb without Prometheus"),
        pytest.param(THREE, 5, 2, {}, 6, "3 x 2 ready instances", id="the last step"),
        pytest.param(THREE, 20, 2, {}, 6, "3 x 2 ready instances", id="perInstance was lowered"),
        pytest.param(THREE, 12, 4, {}, 6, "3 x 2 ready instances", id="fewer servers"),
        pytest.param(
            THREE, 8, 4, {}, 4, "in proportion to the ready instances, which went from 4 to 2", id="fewer and lowered"
        ),
        pytest.param(THREE, 1, 2, {}, 2, "not below one request for each of 2 ready instances", id="too low"),
        pytest.param(
            THREE | {"max": 5}, None, 2, {}, 5, "3 x 2 ready instances; the policy allows 1 to 5", id="capped"
        ),
        pytest.param(THREE | {"max": 9, "adaptive": True}, 20, 2, {}, 9, "the policy allows 2 to 9", id="a new max"),
    ],
)
def test_a_change_without_a_trial_names_its_cause(concurrency, limit, ready_before, seen, after, reason):
    state = remember(concurrency=ConcurrencyState(limit, ready_before))
    change, _ = limit_change(policy(concurrency=concurrency), [instance("a"), instance("b")], limit, state, **seen)
    assert (change.after, str(change.reason)) == (after, reason)


def test_a_trial_that_missing_data_ends_says_so():
    rules = policy(concurrency={"perInstance": 5}, slo={"latency": "500ms"})
    slow = [instance(name, latency=0.9) for name in "abcd"]
    _, state = limit_change(rules, slow, 20, remember())
    trial, state = limit_change(rules, slow, 20, state, at=1015.0)
    change, _ = limit_change(rules, slow, trial.after, state, at=1200.0, **OUTAGE)
    assert change.after == 20
    assert str(change.reason).startswith(f"the trial of {trial.after} has ended without a result; missing data: ")
