"""The concurrency target moves in steps towards the learned per-replica value, within the policy's range."""

from dataclasses import replace

import pytest
from support.decide.decide_world import hpa, instance, measured_capacity, policy, remember, scale, snapshot

from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.capacity_state import Reserve
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import RecentDemandState
from trimtab_controller.model.snapshot import ManagedFieldsEntry, ResourceTarget
from trimtab_controller.model.state import PolicyState

RULES = {
    "scaleTargetRef": {"name": "m"},
    "minReplicas": 2,
    "maxReplicas": 8,
    "steps": {"every": "30s", "lowerEvery": "5m"},
}
LONG_AGO, AT = 1.0, 10_000.0
SLOW = {"latency": 0.9, "cpu": 0.9}


def planned(stands, between, *, inside=10.0, rate=10.0, moved=LONG_AGO, level=None, reserve=None, demand=None, **found):
    """Build two replicas that sustain 12.5 requests/s each, with the given rate and requests in flight."""
    asked = {**RULES, **({"requests": {"between": between}} if between else {})}
    signals = {Signal.IN_FLIGHT: inside}
    targets = (ResourceTarget("requests", stands),) if stands else ()
    memory = remember(
        at=AT - 15,
        sampled=True,
        requests_target=stands or None,
        requests_moved_at=moved,
        capacity=measured_capacity(12.5),
    )
    if reserve is not None:
        asked["demand"] = demand
        memory = replace(memory, replicas=replace(memory.replicas, recent_demand=RecentDemandState(reserve=reserve)))
    view = hpa(2, 8, targets=targets, **found)
    servers = [instance(name, rate=rate, extra=signals, **(level or {})) for name in "ab"]
    return decide(policy(scaling=asked), snapshot(servers, at=AT, hpa=view, scale=scale(2)), memory)


def after(plan):
    return None if plan.hpa is None else {t.name: t.percent for t in plan.hpa.after.targets}["requests"]


def why(plan):
    return {hold.reason.code for hold in plan.holds if hold.field == "requests target"}


@pytest.mark.parametrize(
    ("stands", "between", "world", "expected", "held"),
    [
        pytest.param(10, None, {}, None, set(), id="the policy does not ask for it"),
        pytest.param(10, [4, 64], {}, 12, set(), id="up by a fifth at the most"),
        pytest.param(20, [4, 64], {"inside": 20.0, "rate": 20.0}, 16, set(), id="down likewise"),
        pytest.param(20, [4, 64], {}, None, set(), id="not down on what half as many show"),
        pytest.param(10, [4, 64], {"reserve": Reserve(burst_factor=1.25)}, None, set(), id="not up into the headroom"),
        pytest.param(10, [4, 64], {"reserve": Reserve(burst_factor=2.0)}, 8, set(), id="down for more headroom"),
        pytest.param(
            10,
            [4, 64],
            {"reserve": Reserve(burst_factor=2.0), "demand": {}},
            None,
            set(),
            id="unless minReplicas has it",
        ),
        pytest.param(12, [4, 64], {}, None, set(), id="near enough"),
        pytest.param(10, [4, 11], {}, 11, set(), id="no farther than the range"),
        pytest.param(80, [4, 64], {}, 64, set(), id="into the range"),
        pytest.param(10, [4, 64], {"moved": AT - 3599}, None, {Code.Cooldown}, id="up only once an hour"),
        pytest.param(
            20,
            [4, 64],
            {"inside": 20.0, "rate": 20.0, "moved": AT - 60},
            None,
            {Code.Cooldown},
            id="nor before the replicas of the last move serve",
        ),
        pytest.param(4, [2, 64], {"level": SLOW}, None, set(), id="not up while the SLO is broken"),
        pytest.param(10, [4, 64], {"level": SLOW}, 8, set(), id="but down"),
        pytest.param(10, [4, 64], {"inside": None}, None, set(), id="nothing tells what is inside"),
        pytest.param(None, [4, 64], {}, None, {Code.NotCounted}, id="no metric counts requests"),
        pytest.param(
            10, [4, 64], {"has_scaling_modifiers": True}, None, {Code.ScalingModifiers}, id="KEDA would ignore it"
        ),
        pytest.param(10, [4, 64], {"paused": "in"}, None, {Code.Paused}, id="a person wants no fewer replicas"),
        pytest.param(
            10,
            [4, 64],
            {
                "scaler": SCALED_OBJECT,
                "managed_fields": (ManagedFieldsEntry("argocd-controller", fields=frozenset({"metrics"})),),
            },
            None,
            {Code.Refused},
            id="the triggers are another program's",
        ),
    ],
)
def test_concurrency_target_moves_towards_the_learned_value(stands, between, world, expected, held):
    plan, _ = planned(stands, between, **world)
    assert (after(plan), why(plan)) == (expected, held)


def test_concurrency_target_is_not_changed_during_the_initial_cooldown():
    names = "ab"
    world = snapshot(
        [instance(n, extra={Signal.IN_FLIGHT: 30.0}) for n in names],
        at=AT,
        scale=scale(2),
        hpa=hpa(2, 8, targets=(ResourceTarget("requests", 10),)),
    )
    _, memory = decide(policy(scaling={**RULES, "requests": {"between": [4, 64]}}), world, PolicyState())
    assert (memory.replicas.requests_target, memory.replicas.requests_moved_at) == (10, AT)


@pytest.mark.slow
@pytest.mark.parametrize("start", [6, 90], ids=["far too few", "far too many"])
def test_concurrency_target_converges_within_the_slo_from_any_start(start):
    """KEDA holds each replica at the target. ITL is 20 ms alone, and reaches the SLO of 40 ms at batch size 41."""
    rules = policy(
        slo={"latency": "8s"}, scaling={**RULES, "maxReplicas": 100, "requests": {"between": [4, 200]}, "warmUp": "60s"}
    )
    target, memory, found = start, PolicyState(), []
    for at in range(10_000, 70_000, 60):
        seconds = 0.02 * (1 + target / 40)
        rate = target / (200 * seconds)
        signals = {Signal.IN_FLIGHT: float(target), Signal.TOKENS: 200 * rate, Signal.ITL_MEAN: seconds}
        servers = [instance(name, rate=rate, latency=200 * seconds, cpu=None, extra=signals) for name in "abc"]
        view = hpa(3, 100, targets=(ResourceTarget("requests", target),))
        plan, memory = decide(rules, snapshot(servers, at=float(at), hpa=view, scale=scale(3)), memory)
        target = after(plan) or target
        found.append(target)
    assert 25 <= found[-1] < 40, found
    assert len({*found[-100:]}) <= 2, "and stays there"
