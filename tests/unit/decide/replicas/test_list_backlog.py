"""A plain Redis list as the backlog: the fleet follows it in a closed loop, and sleeps only without running work."""

from collections import deque
from dataclasses import dataclass, field, replace

import pytest
from support.decide.decide_world import hpa, instance, policy, published, scale, snapshot
from support.decide.rule_world import Controller, fleet

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.snapshot import Callers, Known, QueueView, Unknown
from trimtab_controller.model.state import PolicyState

BACKLOG = {"list": "celery"}
TARGET = {"latency": "10s"}
SCALING = {"scaleTargetRef": {"name": "m"}, "minReplicas": 2, "maxReplicas": 30}
TICK_SECONDS = 15.0
STARTUP_SECONDS = 40.0
TASK_SECONDS = 2.0
"""Each pod runs one task at a time, so 4 tasks/s need 8 replicas."""
OWN_MINIMUM = {"trimtab/original": '{"minReplicas": 2, "maxReplicas": 30}'}


def listed(length):
    return Known(QueueView(length, 0, in_list=length))


@dataclass
class Pod:
    created_at: float
    rates: deque = field(default_factory=lambda: deque(maxlen=4))

    def is_ready(self, at):
        return self.created_at + STARTUP_SECONDS <= at

    def observe(self, name, at):
        identity = {"uid": f"{name}:{self.created_at}", "created_at": self.created_at}
        if not self.is_ready(at):
            return replace(instance(name), signals={}, ready=False, **identity)
        rate = sum(self.rates) / 4
        extra = {Signal.IN_FLIGHT: rate * TASK_SECONDS, Signal.LATENCY_QUANTILE: TASK_SECONDS}
        seen = instance(name, rate=rate, latency=TASK_SECONDS, cpu=None, extra=extra)
        return replace(seen, ready_at=self.created_at + STARTUP_SECONDS, **identity)


def play(rules, rps_by_minute, workers=1000):
    """Return the replicas and the list's length at the end of each minute."""
    pods = [Pod(-1000.0), Pod(-1000.0)]
    state = PolicyState()
    length = 0.0
    history = []
    for tick in range(4 * len(rps_by_minute)):
        at = TICK_SECONDS * (tick + 1)
        ready = [pod for pod in pods if pod.is_ready(at)]
        length += TICK_SECONDS * rps_by_minute[tick // 4]
        served = min(length, TICK_SECONDS * min(len(ready), workers) / TASK_SECONDS)
        length -= served
        for pod in ready:
            pod.rates.append(served / TICK_SECONDS / len(ready))
        seen = snapshot(
            [pod.observe(f"m-{number}", at) for number, pod in enumerate(pods)],
            at,
            hpa=hpa(len(pods), 30, annotations=OWN_MINIMUM),
            scale=scale(len(pods)),
            queue=listed(int(length)),
            published=published(5 * len(ready) if rules.spec.concurrency else None),
        )
        plan, state = decide(rules, seen, state)
        replicas = len(pods) if plan.hpa is None else plan.hpa.after.min_replicas
        pods = (pods + [Pod(at) for _ in range(replicas)])[:replicas]
        history.append((len(pods), int(length)))
    return tuple(zip(*history[3::4], strict=True))


@pytest.mark.slow(except_for=["a limit that the workers ignore"])
@pytest.mark.parametrize(
    "spec",
    [
        pytest.param({"slo": TARGET}, id="no concurrency section"),
        pytest.param({"slo": TARGET, "concurrency": {}}, id="a limit that the workers ignore"),
        pytest.param({"slo": TARGET, "scaling": {"scaleTargetRef": {"name": "m"}}}, id="the HPA's own bounds"),
    ],
)
def test_the_fleet_grows_for_a_list_and_shrinks_afterwards(spec):
    replicas, lengths = play(
        policy(**{"backlog": BACKLOG, "scaling": SCALING, **spec}), [0.5] * 6 + [4.0] * 24 + [0.5] * 45
    )
    assert max(replicas[:6]) == 2
    assert 8 <= replicas[29] <= max(replicas) <= 20
    assert not any(lengths[21:])
    assert replicas[-1] == 2


def test_a_list_whose_workers_do_not_follow_the_replicas_does_not_take_the_fleet_to_its_maximum():
    replicas, _ = play(policy(backlog=BACKLOG, scaling=SCALING, slo=TARGET), [0.5] * 6 + [2.0] * 18, workers=2)
    assert max(replicas) <= 8


@pytest.mark.parametrize(("queue", "shrinks"), [(listed(0), True), (Unknown("denied"), False)], ids=["empty", "unread"])
def test_an_unreadable_list_keeps_the_replicas(queue, shrinks):
    controller = Controller(policy(backlog=BACKLOG, slo=TARGET, scaling=SCALING))
    controller.show(fleet(0.0), 12, hpa=hpa(4, 30), queue=queue)
    assert any(change.field == "minReplicas" for plan in controller.plans for change in plan.changes) == shrinks


@pytest.mark.parametrize(
    ("length", "in_flight", "sleeps"),
    [
        pytest.param(0, 0.0, True, id="nothing waits or runs"),
        pytest.param(1, 0.0, False, id="an item waits"),
        pytest.param(0, 1.0, False, id="an item runs"),
        pytest.param(0, None, False, id="running work is not reported"),
    ],
)
def test_an_empty_list_permits_sleep_only_if_the_servers_show_no_running_work(length, in_flight, sleeps):
    controller = Controller(policy(backlog=BACKLOG, scaling=SCALING | {"minReplicas": 0, "idleAfter": "1m"}))
    extra = {} if in_flight is None else {Signal.IN_FLIGHT: in_flight}
    server = instance("a", rate=0.0, latency=None, errors=None, extra=extra)
    controller.tick([instance("a", extra=extra)], queue=listed(0), callers=Known(Callers()))  # tasks are counted
    controller.show([server], 2, queue=listed(length), callers=Known(Callers()))
    assert any(plan.scale is not None and plan.scale.after == 0 for plan in controller.plans) == sleeps
