"""When readiness is polled between ticks, and what triggers an immediate tick."""

import pytest
from support.counted import counted

from lab.clock import VirtualClock
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.limiter.decision import LimitView
from trimtab_controller.limiter.ready_watch import ReadyWatch, enforces_limit
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.sleep_state import IdleState
from trimtab_controller.model.snapshot import Callers, Known, ServiceSnapshot, Snapshot, Unknown
from trimtab_controller.model.state import PolicyState


def make(mode="enforce", **concurrency):
    spec = {"mode": mode, "instances": {"selector": {"app": "m"}}, "signals": {"preset": "fastapi"}}
    return LoadPolicy.model_validate(
        {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": "m", "namespace": "models"},
            "spec": {**spec, "concurrency": concurrency},
        }
    )


def sleeper():
    scaling = {"scaleTargetRef": {"kind": "Deployment", "name": "m"}, "minReplicas": 0, "idleAfter": "30m"}
    raw = make().model_dump(by_alias=True, exclude_unset=True, mode="json")
    return LoadPolicy.model_validate({**raw, "spec": {**raw["spec"], "mode": "enforce", "scaling": scaling}})


def view(limit, done=0, failed=0, waiting=0, released=0):
    queue = counted(at=1.0, completions=done, failures=failed, waiting=waiting, released=released)
    return Known(LimitView(limit, queue))


@pytest.mark.parametrize(
    ("told", "views", "now", "asks", "hurries"),
    [
        pytest.param(2, [view(10), view(10, done=5)], 0, 0, False, id="all is well"),
        pytest.param(2, [view(10), view(10, done=5, failed=5)], 0, 0, False, id="some fail"),
        pytest.param(2, [view(10), view(10, failed=5)], 0, 1, True, id="only failures, and no server is ready"),
        pytest.param(2, [view(10), view(10, released=5)], 0, 1, True, id="a worker in an outage releases its jobs"),
        pytest.param(2, [view(10), view(10, failed=5)], 2, 1, False, id="only failures, of servers that are ready"),
        pytest.param(2, [view(10), view(10, failed=5)], None, 1, False, id="Kubernetes does not say"),
        pytest.param(0, [view(10), view(10, failed=5)], 0, 1, False, id="the last tick knew it"),
        pytest.param(0, [view(0), view(0)], 1, 0, False, id="stands, and nothing waits"),
        pytest.param(0, [view(0, waiting=1)], 0, 1, False, id="stands still"),
        pytest.param(0, [view(0, waiting=1)], 1, 1, True, id="the first server is back"),
        pytest.param(0, [view(0, waiting=1)], None, 1, False, id="not known whether one is back"),
        pytest.param(2, [view(10), Unknown("refused")], 0, 0, False, id="Redis is away"),
    ],
)
def test_readiness_change_triggers_an_immediate_tick(told, views, now, asks, hurries):
    policy, asked, hurried = make(), [], []
    watch = ReadyWatch(lambda ps, _: asked.append(ps) or {p.key: now for p in ps}, hurried.append)
    watch.on_snapshot([policy], Snapshot(1.0, {policy.key: ServiceSnapshot(policy.key, 1.0, (), ready_pods=told)}))
    for seen in views:
        watch.turn([policy], {policy.key: seen}, Deadline.after(5.0, VirtualClock()))
    assert (len(asked), bool(hurried)) == (asks, hurries)


def test_external_queue_is_assumed_to_have_waiting_requests():
    policy, hurried = make(output={"kind": "bullmq", "queue": "q"}), []
    watch = ReadyWatch(lambda ps, _: {p.key: 1 for p in ps}, hurried.append)
    watch.turn([policy], {policy.key: view(0)}, Deadline.after(5.0, VirtualClock()))
    assert hurried == [{policy.key}]


@pytest.mark.parametrize(("last", "hurries"), [((False, 1), False), ((True, 1), True), ((False, 0), True)])
def test_a_stopped_external_queue_triggers_no_ticks_while_its_idle_servers_are_about_to_sleep(last, hurries):
    policy, hurried = make(output={"kind": "bullmq", "queue": "q"}), []
    watch = ReadyWatch(lambda ps, _: {p.key: 1 for p in ps}, hurried.append, told={policy.key: last})
    watch.turn([policy], {policy.key: view(0)}, Deadline.after(5.0, VirtualClock()))
    assert bool(hurried) == hurries


@pytest.mark.parametrize(
    ("last", "told_to_wait", "waits", "ready", "hurries"),
    [
        pytest.param((False, 0), 0, True, 0, True, id="the first one waits"),
        pytest.param((True, 0), 0, True, 0, False, id="its server still starts"),
        pytest.param((True, 0), 0, True, 1, True, id="its server is ready"),
        pytest.param((False, 0), 0, False, 1, False, id="no request waits"),
        pytest.param((False, 2), 0, True, 2, False, id="there are servers"),
        pytest.param((False, 2), 1, True, 2, True, id="clients have just been told to wait"),
    ],
)
def test_waiting_requests_trigger_a_tick_for_a_sleeping_service(last, told_to_wait, waits, ready, hurries):
    policy, hurried = sleeper(), []
    idle = IdleState(0.0, 0.0, told_to_wait) if told_to_wait else None
    watch = ReadyWatch(
        lambda ps, _: {p.key: ready for p in ps},
        hurried.append,
        lambda ps: {p.key for p in ps if waits},
        {policy.key: PolicyState(replicas=ReplicasState(idle=idle))},
    )
    watch.wake([policy], Deadline.after(5.0, VirtualClock()))
    assert hurried == [], "no tick has told anything yet"
    service = ServiceSnapshot(policy.key, 1.0, (), callers=Known(Callers(wait=last[0])), ready_pods=last[1])
    watch.on_snapshot([policy], Snapshot(1.0, {policy.key: service}))
    watch.wake([policy], Deadline.after(5.0, VirtualClock()))
    assert hurried == ([{policy.key}] if hurries else [])


def test_observe_mode_never_pauses_a_queue():
    assert enforces_limit(make())
    assert not enforces_limit(make(mode="observe"))
