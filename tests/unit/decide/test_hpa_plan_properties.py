"""Invariants of HPA bounds and targets with all features enabled, in any state, across restarts and faults."""

from dataclasses import replace

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from support.decide.decide_world import hpa, instance, policy, scale, snapshot
from test_decide_properties import memories, snapshots
from test_floors_properties import START, broken, schedules

from trimtab_controller.decide.decide import decide
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import Pod, PodMetric, Replicas, Utilization
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync
from trimtab_controller.model.capacity_state import ArrivalsState, CapacityState
from trimtab_controller.model.hpa_state import CpuTargetState
from trimtab_controller.model.replicas_state import PodStartup
from trimtab_controller.model.snapshot import Known, ResourceTarget
from trimtab_controller.model.state import PolicyState

NOW = 1000.0
times = st.floats(0.0, NOW)
maybe = st.none() | times


@st.composite
def policies(draw):
    """Schedules, demand, a tuned target, a learned warm-up; `max` at times narrower than `min`'s reach."""
    low, high = sorted((draw(st.integers(1, 12)), draw(st.integers(1, 15))))
    roof = high + draw(st.integers(0, 15))
    return policy(
        concurrency={},
        routing={},
        scaling={
            "scaleTargetRef": {"name": "m"},
            "minReplicas": {"from": low, "to": high},
            "maxReplicas": {"from": max(low, roof - draw(st.integers(0, 9))), "to": roof},
            "cpu": {"target": 70, "between": [draw(st.integers(40, 70)), draw(st.integers(70, 90))]},
            "memory": None,
            "steps": {"replicas": draw(st.integers(1, 4))},
            "schedules": draw(st.lists(schedules(high), max_size=2, unique_by=lambda s: s["name"])),
            "demand": draw(st.none() | st.just({})),
            **({} if draw(st.booleans()) else {"warmUp": "2m"}),
        },
    )


@st.composite
def whole_memories(draw):
    tuned = st.builds(CpuTargetState, st.none() | st.integers(1, 99), times, st.floats(-1e6, NOW), maybe, maybe,
                      st.floats(0.0, 1e5), st.floats(0.0, 1e4))  # fmt: skip
    pods = st.lists(st.builds(PodStartup, st.sampled_from("1234"), times, st.floats(0.0, 9e3)), max_size=4)
    amount = st.floats(0.0, 1e6)
    points = st.lists(st.tuples(times, amount), max_size=4).map(lambda found: tuple(sorted(found)))
    counted = st.dictionaries(st.sampled_from("abc"), amount)
    came = st.builds(ArrivalsState, times, counted, amount, points, points, st.floats(0.0, 2.0 * NOW))
    positive = st.floats(1e-6, 1e6)
    work = st.builds(CapacityState, times, positive, positive, amount, amount, points, st.none() | positive, maybe)
    memory = draw(memories())
    replicas = replace(
        memory.replicas,
        arrivals=draw(st.none() | came),
        capacity=draw(st.none() | work),
        cpu_target=draw(tuned),
        warm_ups=tuple(draw(pods)),
    )
    return replace(memory, replicas=replicas)


worlds = st.tuples(policies(), snapshots(), whole_memories())


def cpu_of(spec):
    return next((t.percent for t in spec.targets if t.name == "cpu"), None)


@pytest.mark.slow
@given(worlds)
def test_hpa_write_is_ordered_bounded_and_steps_towards_the_range(world):
    rules, service, _ = world
    plan, _ = decide(*world)
    if plan.hpa is None:
        return
    scaling, after, before = rules.spec.scaling, plan.hpa.after, plan.hpa.before
    assert 1 <= after.min_replicas <= after.max_replicas
    between = scaling.cpu.between
    if before is None:
        assert after.min_replicas >= 1
        assert after.max_replicas <= max(
            scaling.max.ceiling, service.scale.value.spec_replicas, service.scale.value.status_replicas
        )
        return
    step = scaling.steps.replicas
    most = max(before.min_replicas + step, service.scale.value.spec_replicas)  # what runs anyway is no step
    assert before.min_replicas - step <= after.min_replicas <= most
    assert before.max_replicas - step <= after.max_replicas <= before.max_replicas + step
    assert after.min_replicas <= max(scaling.min.ceiling, before.min_replicas)
    assert after.max_replicas <= max(scaling.max.ceiling, before.max_replicas, after.min_replicas)
    assert after.min_replicas >= min(scaling.min.floor, before.min_replicas)
    stood = cpu_of(before)
    if stood is not None and between[0] <= stood <= between[1]:
        assert between[0] <= cpu_of(after) <= stood + 1


FAULTS = ["metrics", "queue", "stale"]


@pytest.mark.slow
@given(worlds, st.sampled_from(FAULTS))
def test_stale_or_missing_input_lowers_nothing(world, fault):
    rules, service, memory = world
    assume(fault != "stale" or any(i.ready is not False and not i.terminating for i in service.instances))
    plan, _ = decide(rules, broken(service, fault), memory)
    if plan.hpa is None or plan.hpa.before is None:
        return
    assert plan.hpa.after.min_replicas >= plan.hpa.before.min_replicas
    assert plan.hpa.after.max_replicas >= plan.hpa.before.max_replicas
    stood = cpu_of(plan.hpa.before)
    assert stood is None or cpu_of(plan.hpa.after) <= stood


@pytest.mark.slow
@given(worlds)
def test_a_restart_at_any_tick_lowers_nothing(world):
    """An empty memory makes the very next decision as safe as the one with everything in it, or safer."""
    rules, service, _ = world
    plan, _ = decide(rules, service, PolicyState())
    if plan.hpa is None or plan.hpa.before is None:
        return
    assert plan.hpa.after.min_replicas >= plan.hpa.before.min_replicas
    assert plan.hpa.after.max_replicas >= plan.hpa.before.max_replicas
    stood = cpu_of(plan.hpa.before)
    if stood is not None and stood >= rules.spec.scaling.cpu.between[0]:
        assert cpu_of(plan.hpa.after) <= stood, "nothing is tuned upwards on no evidence"


ticks = st.lists(
    st.tuples(
        st.floats(0.0, 60.0), st.sampled_from([None, None, None, *FAULTS]), st.sampled_from([False] * 5 + [True])
    ),
    min_size=10,
    max_size=40,
)


@pytest.mark.slow
@given(policies(), st.integers(0, 96).map(lambda q: START + 900.0 * q), ticks, st.integers(1, 20))
def test_invariants_hold_with_faults_and_restarts_against_the_hpa_model(rules, at, steps, running):
    scaling, memory, history = rules.spec.scaling, PolicyState(), History()
    low, high, cpu, step = scaling.min.floor, scaling.max.floor, 70, scaling.steps.replicas
    restarted_at = -1e9
    for load, fault, restart in steps:
        if restart:
            memory, restarted_at = PolicyState(), at
        full = load / 5.0 / running
        seen = [
            instance(
                f"i{n}",
                rate=load / running,
                cpu=min(full, 1.0),
                latency=0.1 if full < 0.85 else 2.0,
                created_at=at - 999.0,
                ready_at=at - 900.0,
            )
            for n in range(running)
        ]
        view = hpa(
            low,
            high,
            targets=(ResourceTarget("cpu", cpu),),
            cpu_percent=round(100 * min(full, 1.0)),
        )
        plan, memory = decide(rules, broken(snapshot(seen, at=at, hpa=view, scale=scale(running)), fault), memory)
        if plan.hpa is not None:
            after = plan.hpa.after
            assert after.min_replicas <= after.max_replicas
            assert scaling.min.floor <= after.min_replicas <= scaling.min.ceiling
            assert after.max_replicas <= scaling.max.ceiling
            assert low - step <= after.min_replicas <= max(low + step, running)
            assert abs(after.max_replicas - high) <= step
            assert after.max_replicas >= min(high, running), "a write never stops what runs"
            assert after.min_replicas <= max(running + step, low), "nor starts more than a step"
            if after.min_replicas < low or after.max_replicas < high or cpu_of(after) > cpu:
                assert fault is None
                assert at - restarted_at >= scaling.steps.lowerEvery, "a restart waits before it lowers"
            low, high, cpu = after.min_replicas, after.max_replicas, cpu_of(after)
        pods = tuple(Pod(f"p{n}") for n in range(running))
        used = {p.name: PodMetric(round(1000 * min(full, 1.0))) for p in pods}
        found = SyncInputs(Replicas(running, running), pods, (used,))
        steered, history = sync(Hpa((Utilization(cpu),), low, high), found, history, at=at)
        assert not steered.bypassed or steered.desired > running or running > scaling.max.floor
        assert steered.desired <= max(running, low) + max(step, 4, running), "the HPA's own rate, or a step of ours"
        running, at = steered.desired, at + 15.0


@pytest.mark.parametrize("fault", FAULTS)
def test_generated_faults_change_the_snapshot(fault):
    """Check that each generated fault changes the snapshot; otherwise the properties above are vacuous."""
    service = broken(snapshot([instance("a")], hpa=Known(None), scale=scale(1)), fault)
    assert service != snapshot([instance("a")], hpa=Known(None), scale=scale(1))
