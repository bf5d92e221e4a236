"""Demand falls back to the signals that exist, and missing data never keeps a fleet from growing."""

import pytest
from support.decide.decide_world import (
    demand_policy,
    hpa,
    instance,
    measured_capacity,
    policy,
    queue,
    remember,
    scale,
    snapshot,
)

from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.reason import Code
from trimtab_controller.model.sample import Absent, Invalid
from trimtab_controller.model.state import PolicyState

RULES = demand_policy(40)
CAPACITY_RPS = 5.0
TICK_SECONDS = 15.0
ZERO_TOKENS = {Signal.TOKENS: 0.0, Signal.ITL_MEAN: Invalid("nan")}
NO_TOKEN_SERIES = dict.fromkeys((Signal.TOKENS, Signal.ITL_MEAN), Absent("no series"))
TOKENS = {Signal.TOKENS: 300.0, Signal.ITL_MEAN: 0.02}


class Fleet:
    """Replicas that follow minReplicas at once, and miss the SLO when they are given more than their capacity."""

    def __init__(self, replicas, signals):
        self.replicas = replicas
        self.signals = signals
        self.memory = PolicyState()
        self.plans = []
        self._min_replicas = replicas
        self._at = 0.0

    def run(self, rps, ticks):
        for _ in range(ticks):
            self._at += TICK_SECONDS
            fields = {"hpa": hpa(self._min_replicas, 40), "scale": scale(self.replicas)}
            plan, self.memory = decide(RULES, snapshot(self._instances(rps), self._at, **fields), self.memory)
            self.plans.append(plan)
            if plan.hpa is not None:
                self.replicas = self._min_replicas = plan.hpa.after.min_replicas

    def _instances(self, rps):
        share = rps / self.replicas
        latency = 0.3 if share <= CAPACITY_RPS else 2.0
        extra = {Signal.LATENCY_QUANTILE: latency, Signal.IN_FLIGHT: share * latency, **self.signals}
        return [instance(f"{n}", rate=share, latency=latency, cpu=None, extra=extra) for n in range(self.replicas)]


@pytest.mark.parametrize("signals", [ZERO_TOKENS, NO_TOKEN_SERIES], ids=["zero tokens", "no token series"])
def test_a_server_without_output_tokens_is_scaled_by_its_requests(signals):
    fleet = Fleet(4, signals)
    fleet.run(12.0, ticks=20)
    assert fleet.plans[-1].demand.unit == "requests/s"
    fleet.run(32.0, ticks=20)
    assert fleet.replicas >= 32.0 / CAPACITY_RPS
    assert {change.reason.code for plan in fleet.plans[20:] for change in plan.changes} <= {Code.Demand, Code.FastRises}


def test_gap_in_token_metrics_preserves_the_learned_capacity():
    fleet, with_tokens = (Fleet(4, TOKENS) for _ in range(2))
    fleet.run(12.0, ticks=20)
    with_tokens.run(12.0, ticks=25)
    learned = with_tokens.plans[-1].demand
    assert learned.unit == "tokens/s"
    fleet.signals = NO_TOKEN_SERIES
    fleet.run(12.0, ticks=5)
    assert fleet.plans[-1].demand == learned


def test_a_missed_slo_raises_the_minimum_while_demand_is_unknown_and_a_hold_says_why():
    fleet = Fleet(4, {})
    fleet.run(32.0, ticks=2)  # too early for anything to have been learned
    assert fleet.replicas == 6
    holds = [str(hold.reason) for hold in fleet.plans[-1].holds]
    assert "missing data: what one replica answers within the SLO" in holds


def keda_policy(**scaling):
    reference = {"kind": "ScaledObject", "name": "m"}
    return policy(mode="observe", scaling={"scaleTargetRef": reference, "maxReplicas": 12, **scaling})


def scaled_object_without_minimum():
    return hpa(0, 12, scaler=SCALED_OBJECT, idle_min_replicas=0, targets=())


def desired_replicas(rules, instances, ticks=2, **fields):
    memory = remember(capacity=measured_capacity(14.0))
    for tick in range(ticks):
        service = snapshot(instances, 1000.0 + tick * TICK_SECONDS, hpa=scaled_object_without_minimum(), **fields)
        plan, memory = decide(rules, service, memory)
    return plan.desired_replicas


def one_of_five_unscraped(**load):
    unscraped = instance("dark", rate=Absent("down"), cpu=Absent("down"), latency=Absent("down"), errors=Absent("down"))
    return [*(instance(name, **load) for name in "abcd"), unscraped]


@pytest.mark.parametrize(
    ("instances", "fields", "expected"),
    [
        pytest.param(one_of_five_unscraped(rate=1.0, cpu=0.05), {}, 5, id="low load does not lower it"),
        pytest.param(one_of_five_unscraped(rate=20.0, cpu=1.0), {}, 6, id="high load raises it"),
        pytest.param(one_of_five_unscraped(cpu=0.75, latency=2.0), {}, 7, id="a missed SLO raises it by one step"),
        pytest.param([], {"metrics_problem": "refused"}, 5, id="Prometheus is down"),
    ],
)
def test_desired_replicas_is_at_least_the_replica_count_while_metrics_are_missing(instances, fields, expected):
    assert desired_replicas(keda_policy(minReplicas=2), instances, scale=scale(5), **fields) == expected


@pytest.mark.parametrize(
    ("scaling", "running", "expected"),
    [
        pytest.param({"minReplicas": 2}, 3, 2, id="idle"),
        pytest.param({"minReplicas": 2}, 0, 2, id="already at zero"),
        pytest.param({}, 3, 0, id="idle, and the policy names no minimum"),
        pytest.param({}, 0, 0, id="at zero, and the policy names no minimum"),
    ],
)
def test_desired_replicas_keeps_the_minimum_of_the_policy_if_the_scaled_object_has_none(scaling, running, expected):
    idle = [instance(f"{n}", rate=0.0, cpu=0.0) for n in range(running)]
    rules = keda_policy(**scaling)
    assert desired_replicas(rules, idle, scale=scale(running), queue=queue()) == expected
