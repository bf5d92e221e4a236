"""Scaling for deferrable jobs: no replicas until the latest safe start, then enough to meet the deadline."""

from dataclasses import replace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from support.decide.decide_world import change, hold, hpa, instance, policy, scale, snapshot, view
from support.decide.tables import with_load

from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import arrival_rps, count_arrivals
from trimtab_controller.decide.replicas.size.due_jobs import due_jobs_floor
from trimtab_controller.model.snapshot import Callers, DueWork, Known, QueueView
from trimtab_controller.model.state import PolicyState

HOUR, TICK = 3600.0, 15.0
RULES = policy(concurrency={"perInstance": 10})


def line(*steps, at=1000.0, starts=0, takes=10.0, in_flight=0):
    """A queue with these (seconds from now, requests)."""
    due = tuple(DueWork(at + seconds, requests) for seconds, requests in steps)
    return Known(QueueView(0, in_flight, has_counters=True, due=due, due_starts=starts, takes=takes))


def wanted(*steps, used=0.0, takes=10.0, warm_up=60.0):
    asked = due_jobs_floor(view([], RULES, queue=line(*steps, takes=takes)), used, warm_up)
    return 0 if asked is None else asked.replicas


@pytest.mark.parametrize(
    ("steps", "fields", "replicas"),
    [
        pytest.param([], {}, 0, id="nothing is due"),
        pytest.param([(8 * HOUR, 10_000)], {}, 0, id="one replica does it in 3 of 8 hours"),
        pytest.param([(3.5 * HOUR, 10_000)], {}, 1, id="now it takes all the time that is left"),
        pytest.param([(HOUR, 10_000)], {}, 3, id="three are needed, and a fourth not yet"),
        pytest.param([(HOUR, 10)], {}, 0, id="a little work has time"),
        pytest.param([(100.0, 1)], {}, 1, id="until a new replica would be late"),
        pytest.param([(-60.0, 600)], {}, 13, id="what is late is wanted within a minute"),
        pytest.param([(8 * HOUR, 10_000)], {"takes": 0.0}, 1, id="nobody knows how long it takes"),
        pytest.param([(HOUR, 4000)], {"used": 4.1}, 0, id="it fits beside the other requests"),
        pytest.param([(HOUR, 4000)], {"used": 4.9}, 6, id="it does not fit"),
        pytest.param([(HOUR, 3000), (8 * HOUR, 100_000)], {}, 4, id="the step that needs most counts"),
    ],
)
def test_due_jobs_request_replicas_only_from_the_latest_safe_start(steps, fields, replicas):
    assert wanted(*steps, **fields) == replicas


@pytest.mark.slow
@settings(max_examples=30)
@given(
    requests=st.integers(1, 50_000),
    hours=st.floats(0.5, 24.0),
    takes=st.floats(0.5, 200.0),
    warm_up=st.floats(10.0, 600.0),
)
@example(requests=10_000, hours=8.0, takes=20.0, warm_up=300.0)
def test_due_jobs_finish_on_time_with_little_excess_capacity(requests, hours, takes, warm_up):
    left, now, replicas, ready_at, paid, seen = float(requests), 0.0, 0, [], 0.0, view([], RULES)
    answers = 10.0 / takes
    while left > 0.0 and now < 2 * hours * HOUR:
        queue = line((hours * HOUR - now, int(left) or 1), takes=takes).value
        asked = due_jobs_floor(replace(seen, queue=queue), 0.0, warm_up)
        replicas = max(replicas, 0 if asked is None else asked.replicas)
        ready_at += [now + warm_up] * (replicas - len(ready_at))
        left -= answers * TICK * sum(at <= now for at in ready_at)
        paid += replicas * TICK
        now += TICK
    assert now <= hours * HOUR
    assert paid <= 1.1 * requests / answers + replicas * (warm_up + 2 * TICK)


def test_started_due_jobs_are_excluded_from_the_arrival_rate():
    """Else it would ask for the replicas that it fills."""
    came = None
    for tick in range(40):
        at = 1000.0 + TICK * tick
        served = [instance("a", rate=10.0, cpu=0.5)]  # 4 of the 10 can wait
        came = count_arrivals(
            *with_load(view(served, at=at, queue=line((HOUR, 1000), at=at, starts=int(4 * TICK * tick)))), came
        )
    assert arrival_rps(came) == pytest.approx(6.0, rel=0.02)


def test_due_jobs_raise_the_hpa_minimum_and_deadline_misses_are_reported():
    rules = policy(concurrency={}, scaling={"scaleTargetRef": {"name": "m"}, "minReplicas": 1, "maxReplicas": 4})
    memory, plans = PolicyState(), []
    for tick in range(40):
        at = 1000.0 + TICK * tick
        fields = {"hpa": hpa(1, 4), "scale": scale(1), "queue": line((HOUR, 10**6), at=at)}
        plan, memory = decide(rules, snapshot([instance("a", rate=1.0, cpu=0.1)], at, **fields), memory)
        plans.append(plan)
    assert max(change(plan, "minReplicas").after for plan in plans if change(plan, "minReplicas")) > 1
    assert "deferred requests are due within" in str(hold(plans[-1], "hpa").reason)


@pytest.mark.parametrize(("hours", "replicas"), [(8.0, None), (0.5, 2), (0.01, 4)])
def test_service_with_due_jobs_sleeps_until_the_latest_safe_start(hours, replicas):
    rules = {"scaleTargetRef": {"name": "m"}, "minReplicas": 0, "maxReplicas": 4, "idleAfter": "10m", "warmUp": "60s"}
    fields = {
        "hpa": hpa(1, 4, annotations={"trimtab/asleep": "2026-12-23T00:10:00Z"}),
        "scale": scale(0),
        "queue": line((hours * HOUR, 3000)),
        "callers": Known(Callers()),
        "ready_pods": 0,
    }
    plan, _ = decide(
        policy(routing={}, concurrency={"perInstance": 10}, scaling=rules), snapshot([], **fields), PolicyState()
    )
    assert (plan.scale and plan.scale.after) == replicas
