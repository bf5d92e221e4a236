"""Tuning of the HPA's CPU target: its range, step size, required evidence and back-off."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.decide.decide_world import change, hold, hpa, instance, policy, remember, scale, snapshot, view

from trimtab_common.policy.scaling import CpuTarget
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.plan.cpu_target import propose_cpu_target, record_cpu_evidence
from trimtab_controller.model.hpa_state import CpuTargetState
from trimtab_controller.model.sample import Stale
from trimtab_controller.model.snapshot import ResourceTarget

DAY = 86400.0
CPU = CpuTarget(target=70, between=[50, 85])
FULL = CpuTargetState(70, 2 * DAY, since=0.0, headroom_seconds=7200.0)


@pytest.mark.parametrize(
    ("fields", "rules", "percent", "expected"),
    [
        pytest.param({}, CPU, 70, 71, id="an hour of evidence: one point"),
        pytest.param({}, CpuTarget(target=70), 60, 70, id="no range: the policy's own"),
        pytest.param({}, CPU, 40, 50, id="below the range"),
        pytest.param({}, CPU, 90, 85, id="above it"),
        pytest.param({}, CPU, 85, 85, id="at its upper end"),
        pytest.param({"headroom_seconds": 3000.0}, CPU, 70, 70, id="too little evidence"),
        pytest.param({"violation_seconds": 290.0}, CPU, 70, 71, id="broken for a moment"),
        pytest.param({"violation_seconds": 400.0}, CPU, 70, 65, id="broken: down"),
        pytest.param({"violation_seconds": 400.0}, CPU, 52, 50, id="down, and not out of the range"),
        pytest.param({"violation_seconds": 400.0}, CPU, 50, 50, id="at its lower end"),
        pytest.param({"since": 1.5 * DAY}, CPU, 70, 70, id="the first day is for watching"),
        pytest.param({"moved_at": 1.9 * DAY}, CPU, 70, 70, id="a point in 4.8 hours"),
        pytest.param(
            {"moved_at": 1.9 * DAY}, CPU.model_copy(update={"pointsPerDay": 20}), 70, 71, id="or as the policy says"
        ),
        pytest.param({"lowered_at": 0.0}, CPU, 70, 70, id="not in the week after a lowering"),
        pytest.param({"lowered_at": -5 * DAY}, CPU, 70, 71, id="tried again"),
    ],
)
def test_cpu_target_moves_according_to_the_slo_evidence(fields, rules, percent, expected):
    assert propose_cpu_target(rules, replace(FULL, **fields), percent, 2 * DAY).after == expected


def seen(latency, *, at=DAY, target=70, cpu=70, behavior=None, **fields):
    found = hpa(targets=(ResourceTarget("cpu", target),), cpu_percent=cpu, behavior=behavior)
    return view([instance(n, latency=latency) for n in "ab"], at=at, hpa=found, scale=scale(2), **fields)


STANDS = CpuTargetState(70, DAY - 15.0, since=0.0, headroom_seconds=1000.0, violation_seconds=100.0)


@pytest.mark.parametrize(
    ("service", "fields", "expected"),
    [
        pytest.param(seen(0.1), {}, (1015.0, 99.25), id="with room"),
        pytest.param(seen(0.46), {}, (700.0, 99.25), id="tight"),
        pytest.param(seen(0.51), {}, (700.0, 115.0), id="broken"),
        pytest.param(seen(0.1, cpu=77), {}, (1015.0, 99.25), id="near: what the HPA tolerates"),
        pytest.param(seen(0.1, cpu=62), {}, (1000.0, 100.0), id="too idle to say"),
        pytest.param(seen(0.9, cpu=95), {}, (1000.0, 100.0), id="overrun is not the target's fault"),
        pytest.param(seen(0.1, cpu=None), {}, (1000.0, 100.0), id="the HPA does not know"),
        pytest.param(seen(0.1, metrics_problem="down"), {}, (1000.0, 100.0), id="no metrics"),
        pytest.param(seen(Stale(0.1, 99.0)), {}, (1000.0, 100.0), id="stale"),
        pytest.param(seen(0.1), {"at": 0.0}, (1060.0, 97.0), id="a gap counts for a minute"),
        pytest.param(seen(0.1), {"moved_at": DAY - 200.0}, (1000.0, 100.0), id="settling"),
        pytest.param(seen(0.1, target=75), {}, (0.0, 0.0), id="another target: all anew"),
    ],
)
def test_headroom_and_violation_time_accumulate_only_from_valid_evidence(service, fields, expected):
    found = record_cpu_evidence(service, service.level, replace(STANDS, **fields), 300.0)
    assert (found.headroom_seconds, found.violation_seconds) == expected


@pytest.mark.parametrize(
    ("direction", "tolerance", "cpu", "is_evidence"),
    [
        ("scaleUp", "300m", 88, True),
        ("scaleUp", "300m", 95, False),
        ("scaleUp", "0", 75, True),
        ("scaleDown", "300m", 88, False),
        ("scaleDown", "300m", 55, False),
    ],
)
def test_only_a_wider_scale_up_tolerance_changes_what_counts_as_near_the_target(direction, tolerance, cpu, is_evidence):
    service = seen(0.9, cpu=cpu, behavior={direction: {"tolerance": tolerance}})
    assert (
        record_cpu_evidence(service, service.level, STANDS, 300.0).violation_seconds > STANDS.violation_seconds
    ) == is_evidence


class Service:
    """Pods held near the target by the HPA, use swinging by 9 % around it; minutes, and no decide() around it."""

    def __init__(self, latency):
        self.latency, self.percent = latency, 70
        self.state, self.minute, self.moves, self.violation_seconds = CpuTargetState(), 0, [], 0

    def run(self, days):
        for _ in range(int(days * 1440)):
            at = 60.0 * self.minute
            cpu = self.percent * (1.0 + 0.09 * ((self.minute * 7919 % 1000) / 500.0 - 1.0))
            latency = self.latency(cpu / 100.0)
            self.violation_seconds += latency > 0.5
            service = seen(latency, at=at, target=self.percent, cpu=round(cpu))
            self.state = record_cpu_evidence(service, service.level, self.state, 300.0)
            wanted = propose_cpu_target(CPU, self.state, self.percent, at).after
            self.moves += [wanted - self.percent] if wanted != self.percent else []
            self.percent = wanted
            self.minute += 1
        return self


def queueing(service_seconds):
    return lambda full: service_seconds / max(1.0 - full, 0.01)


@pytest.mark.slow
def test_cpu_target_rises_until_latency_nears_the_slo_and_stays_there():
    """0.075 s ÷ (1 − use) breaks 0.5 s at 85 %; 10 % above the target must stay off it."""
    service = Service(queueing(0.075)).run(4)
    assert 74 <= service.percent <= 78
    assert service.violation_seconds < 0.001 * service.minute
    assert set(service.moves) == {1}, "no to and fro"


@pytest.mark.slow
def test_sudden_latency_knee_is_probed_at_most_once_a_week():
    service = Service(lambda full: 0.1 if full < 0.80 else 2.0).run(9)
    assert service.violation_seconds < 0.02 * service.minute
    assert sum(move < 0 for move in service.moves) <= 2


@pytest.mark.slow
def test_cpu_target_falls_when_the_service_slows_down():
    service = Service(queueing(0.075)).run(3)
    was, service.latency = service.percent, queueing(0.115)
    service.run(1)
    settled = service.violation_seconds
    assert service.percent < was
    service.run(1)
    assert service.violation_seconds - settled < 60


states = st.builds(
    CpuTargetState,
    st.integers(1, 99),
    st.floats(0.0, 2 * DAY),
    st.floats(0.0, DAY),
    st.none() | st.floats(0.0, 2 * DAY),
    st.none() | st.floats(0.0, 2 * DAY),
    st.floats(0.0, 1e5),
    st.floats(0.0, 1e4),
)


@given(states, st.integers(1, 99))
def test_cpu_target_rises_by_at_most_one_point_within_its_range(state, percent):
    rules = CpuTarget(target=70, between=[50, 85])
    wanted = propose_cpu_target(rules, state, percent, 2 * DAY).after
    assert 50 <= wanted <= 85
    if 50 <= percent <= 85:
        assert wanted <= percent + 1
    if wanted > max(percent, 50):
        assert state.headroom_seconds >= 3600.0


RULES = {"scaleTargetRef": {"name": "m"}, "cpu": {"target": 70, "between": [50, 85]}, "memory": None}
LEARNT = remember(
    at=2 * DAY - 15.0, hpa_seen_at=0.0, hpa_min=2, hpa_max=10, cpu_target=replace(FULL, at=2 * DAY - 15.0)
)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        pytest.param({}, 71, id="up"),
        pytest.param({"metrics_problem": "down"}, None, id="not on missing data"),
        pytest.param({"paused": "in"}, None, id="nor when lowering is paused: fewer replicas"),
    ],
)
def test_cpu_target_change_appears_in_the_plan_with_its_reason(fields, expected):
    found = hpa(targets=(ResourceTarget("cpu", 70),), cpu_percent=70, paused=fields.pop("paused", None))
    service = snapshot([instance(n, cpu=0.6) for n in "abcd"], at=2 * DAY, hpa=found, scale=scale(4), **fields)
    plan, _ = decide(policy(scaling=RULES), service, LEARNT)
    if expected is None:
        assert plan.hpa is None
        assert "asked for 71" in hold(plan, "cpu target").reason
    else:
        assert plan.hpa.after.targets == (ResourceTarget("cpu", expected),)
        assert change(plan, "cpu target").reason == "the SLO was met for 2.0 h near 70 %"


def test_cpu_target_moves_are_tracked_from_the_live_hpa_not_from_plans():
    memory = LEARNT
    for tick in range(3):
        found = hpa(targets=(ResourceTarget("cpu", 70 if tick < 2 else 71),), cpu_percent=70)
        service = snapshot([instance(n, cpu=0.6) for n in "abcd"], at=2 * DAY + 15.0 * tick, hpa=found, scale=scale(4))
        plan, memory = decide(policy(scaling=RULES), service, memory)
        assert (plan.hpa is not None) == (tick < 2), "a write that failed is tried again"
    assert memory.replicas.cpu_target.headroom_seconds == 0.0
