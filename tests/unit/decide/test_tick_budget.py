"""The tick budget: scheduling when there are more policies than fit into one tick."""

from itertools import pairwise

from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.decide.tick_budget import TickBudget
from trimtab_controller.model.plan import Plan, ServiceLevel
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Snapshot
from trimtab_controller.model.tick import TickReport

INTERVAL = 15.0
SLOW = ServiceLevel(1.0, 0.0, Code.SloExceeded(statistic="p95", latency=1.0, slo=0.5), None, ())


def policy(number):
    spec = {"instances": {"selector": {"s": "a"}}, "signals": {"preset": "fastapi"}, "routing": {}}
    metadata = {"name": f"p{number}", "namespace": "models"}
    return LoadPolicy.model_validate(
        {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    )


POLICIES = [policy(number) for number in range(100)]


def play(load, ticks, *, carries, policies=POLICIES, slow=(), busy=0.9):
    """So many ticks, of which each has time for `carries` policies; the ticks in which each had its turn."""
    ticked_at, turns = {}, {policy.key: [] for policy in policies}
    for number in range(ticks):
        now = number * INTERVAL
        due = load.first(list(policies), ticked_at, now)
        ticked_at |= {policy.key: now for policy in due}
        for one in due:
            turns[one.key].append(number)
        plans = tuple(Plan(one.key, now, level=SLOW if one.key in slow else None) for one in due)
        load.learn(TickReport(now, Snapshot(now, {}), plans, used=min(1.05, len(due) / carries)), busy=busy)
    return turns


def test_exceeded_tick_budget_is_reported_at_once_and_no_policy_starves():
    load = TickBudget()
    assert str(load) == ""
    play(load, 1, carries=40)
    assert "the most urgent go first" in str(load)
    turns = play(load, 30, carries=40)
    assert 25 <= load.most <= 40
    assert load.late == len(POLICIES) - load.most
    gaps = [later - before for of in turns.values() for before, later in pairwise(of[5:])]
    assert max(gaps) <= 5


def test_policies_violating_their_slo_are_evaluated_first():
    slow = {one.key for one in POLICIES[90:]}
    turns = play(TickBudget(), 40, carries=40, slow=slow)
    assert min(len(turns[key]) for key in slow) > max(len(of) for key, of in turns.items() if key not in slow)


def test_all_policies_are_evaluated_again_once_the_budget_allows():
    load = TickBudget()
    play(load, 5, carries=40)
    play(load, 10, carries=400)
    assert (load.most, load.late) == (None, 0)


def test_time_spent_waiting_on_dependencies_does_not_shrink_the_budget():
    load = TickBudget()
    play(load, 3, carries=40, busy=0.01)
    assert load.most is None
