"""Scaling of LLM servers whose capacity depends on their prefix cache hit rate, in a closed loop.

Each story is played with and without the signals of the cache, so that it shows what a rule changes.
"""

from collections import deque
from dataclasses import dataclass, replace
from itertools import pairwise

import pytest
from support.decide.decide_world import hpa, instance, policy, scale, snapshot

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.reason import Code
from trimtab_controller.model.state import PolicyState

TICK = 15.0
HOUR = 3600.0
TOKENS_PER_REQUEST = 100.0
PROMPT_TOKENS = 2500.0
SLO_UTILISATION = 0.9
"""A replica meets the SLO up to this utilisation."""
ACTUATORS = pytest.mark.parametrize("actuator", ["minReplicas", "desired_replicas"])


@dataclass
class Tick:
    at: float
    replicas: int
    is_violated: bool
    plan: object


class Fleet:
    """Replicas that start at once, and need 0.1 s for a cached request and 0.6 s for an uncached one.

    Args:
        hit_rate: the hit rate as a function of the replica count.
        actuator: what the replica count follows.
    """

    def __init__(self, replicas, hit_rate, actuator, *, reports=True, most=32):
        self.replicas, self.hit_rate, self.actuator, self.reports, self.most = (
            replicas,
            hit_rate,
            actuator,
            reports,
            most,
        )
        scaling = {
            "scaleTargetRef": {"name": "m"},
            "minReplicas": 2,
            "maxReplicas": most,
            "warmUp": "15s",
            "steps": {"replicas": 4, "percent": 50, "every": "15s", "lowerEvery": "1m"},
        }
        self.rules = policy(signals={"preset": "vllm"}, slo={"ttft": "2s"}, scaling=scaling)
        self.state = PolicyState()
        self.at = 0.0
        self.loads = deque(maxlen=4)

    def run(self, rps, seconds):
        return [self._tick(rps) for _ in range(int(seconds / TICK))]

    def _tick(self, rps):
        self.at += TICK
        hit_rate = self.hit_rate(self.replicas)
        utilisation = rps / self.replicas * (0.1 + 0.5 * (1.0 - hit_rate))
        self.loads.append((utilisation, hit_rate))
        servers = [self._server(f"{n}", rps / self.replicas) for n in range(self.replicas)]
        autoscaler = hpa(self.replicas, self.most, current_replicas=self.replicas, desired_replicas=self.replicas)
        service = snapshot(servers, self.at, hpa=autoscaler, scale=scale(self.replicas))
        plan, self.state = decide(self.rules, service, self.state)
        if self.actuator == "desired_replicas":
            self.replicas = plan.desired_replicas
        elif plan.hpa is not None:
            self.replicas = plan.hpa.after.min_replicas
        return Tick(self.at, self.replicas, utilisation > SLO_UTILISATION, plan)

    def _server(self, name, rps):
        """Like a real server, it gives no warning before it saturates."""
        utilisation, hit_rate = (sum(column) / len(self.loads) for column in zip(*self.loads, strict=True))
        signals = {
            Signal.TTFT: 4.0 if utilisation > SLO_UTILISATION else 0.4,
            Signal.TOKENS: rps * TOKENS_PER_REQUEST,
            Signal.ITL_MEAN: 0.03,
            Signal.IN_FLIGHT: 3.0 * rps,
            Signal.QUEUE: 0.0,
        }
        server = instance(name, rate=rps, cpu=None, latency=3.0, extra=signals)
        optional = {Signal.CACHE_HIT_RATE: hit_rate, Signal.PREFILL_TOKENS: rps * PROMPT_TOKENS * (1.0 - hit_rate)}
        return replace(server, optional_signals=optional) if self.reports else server


def removals(before, ticks):
    """Return the time and the size of each scale-in."""
    counts = [before, *(tick.replicas for tick in ticks)]
    return [(tick.at, was - now) for tick, (was, now) in zip(ticks, pairwise(counts), strict=True) if now < was]


def after_load_drop(hit_rate, actuator, **options):
    """Return the scale-ins after the load has fallen to a quarter, and the fleet."""
    fleet = Fleet(16, lambda _: hit_rate, actuator, **options)
    fleet.run(14.0 / (0.1 + 0.5 * (1.0 - hit_rate)), 0.1 * HOUR)
    before = fleet.replicas
    return removals(before, fleet.run(3.5 / (0.1 + 0.5 * (1.0 - hit_rate)), 1.5 * HOUR)), fleet


@pytest.mark.slow
@ACTUATORS
def test_replicas_with_a_high_hit_rate_are_removed_one_at_a_time(actuator):
    gradual, fleet = after_load_drop(0.8, actuator)
    abrupt, _ = after_load_drop(0.8, actuator, reports=False)
    assert {size for _, size in gradual} == {1}
    assert min(later - earlier for (earlier, _), (later, _) in pairwise(gradual)) >= 300.0
    assert fleet.replicas <= 5
    assert sum(size for at, size in abrupt if at < abrupt[0][0] + 300.0) >= 4


@pytest.mark.slow
@ACTUATORS
def test_low_hit_rate_changes_nothing(actuator):
    assert after_load_drop(0.1, actuator)[0] == after_load_drop(0.1, actuator, reports=False)[0]


@pytest.mark.slow(except_for=["minReplicas"])
@ACTUATORS
def test_short_gap_in_the_hit_rate_releases_no_replicas_and_a_long_one_does(actuator):
    fleet = Fleet(16, lambda _: 0.8, actuator)
    fleet.run(70.0, 0.1 * HOUR)
    fleet.run(10.0, 0.25 * HOUR)
    fleet.reports = False
    before = fleet.replicas
    assert fleet.run(10.0, 240.0)[-1].replicas >= before - 1
    assert fleet.run(10.0, 600.0)[-1].replicas <= 3


@pytest.mark.slow
def test_large_fleet_loses_a_twentieth_at_a_time():
    fleet = Fleet(60, lambda _: 0.8, "desired_replicas", most=60)
    fleet.run(245.0, 0.1 * HOUR)
    assert {size for _, size in removals(fleet.replicas, fleet.run(20.0, 0.3 * HOUR))} <= {2, 3}


def shrinking_cache(replicas):
    """The prompts in use fit into the caches of 14 replicas."""
    return max(min(0.9, 0.9 - 0.07 * (14 - replicas)), 0.0)


@pytest.mark.slow
@ACTUATORS
def test_scale_in_stops_before_a_falling_hit_rate_violates_the_slo(actuator):
    def play(*, reports):
        fleet = Fleet(16, shrinking_cache, actuator, reports=reports)
        assert fleet.run(98.0, 0.1 * HOUR)[0].is_violated, "so that the capacity is measured"
        return fleet.run(36.0, 1.0 * HOUR)

    ticks = play(reports=True)
    assert not any(tick.is_violated for tick in ticks)
    assert ticks[-1].replicas <= 12
    assert any(tick.is_violated for tick in play(reports=False))


@pytest.mark.slow
@ACTUATORS
def test_capacity_is_relearned_when_cache_aware_routing_raises_the_hit_rate(actuator):
    def replicas_after_the_switch(*, reports):
        fleet = Fleet(20, lambda _: 0.1, actuator, reports=reports)
        assert any(tick.is_violated for tick in fleet.run(30.0, HOUR))
        fleet.hit_rate = lambda _: 0.8
        return fleet.run(30.0, 1.5 * HOUR)[-1].replicas

    assert replicas_after_the_switch(reports=True) <= 9 < replicas_after_the_switch(reports=False)


def test_plan_explains_a_gradual_scale_in():
    fleet = Fleet(16, lambda _: 0.8, "minReplicas")
    fleet.run(70.0, 0.1 * HOUR)
    holds = (hold.reason for tick in fleet.run(10.0, 0.25 * HOUR) for hold in tick.plan.holds)
    reason = next(reason for reason in holds if reason.code is Code.GradualScaleIn)
    assert str(reason).startswith("the cache hit rate is 80%, so replicas are removed gradually")
