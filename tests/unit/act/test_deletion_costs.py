"""Busy pods have a deletion cost while a scale-down lasts, and only then."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.decide.backlog_world import bare_policy, readings
from support.decide.decide_world import KEY, hpa, instance, scale, snapshot, whole_policy

from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, NotFound
from trimtab_common.kubernetes.pods import DELETION_COST, OWN_DELETION_COST, parse_pod
from trimtab_controller.act.deletion_costs import MAX_REFRESH_PATCHES, DeletionCosts
from trimtab_controller.loop import Loop
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.plan import HpaWrite, Plan
from trimtab_controller.model.snapshot import Condition, Known, NotAsked, Snapshot
from trimtab_controller.model.traffic import EndpointTraffic, Traffic

BUSY = EndpointTraffic(running=1)
COSTS = {"a": "2", "b": "1"}
STEADY = hpa(3, 9)


def traffic(missing="", **work):
    return Traffic(endpoints={f"http://{pod}:8000": each for pod, each in work.items()}, missing=missing)


class Fleet:
    """Three pods above their HPA's maximum: `a` runs a job, `b` has a session, and `c` is idle."""

    def __init__(self, clock):
        self.clock = clock
        self.annotations = {pod: {} for pod in "abc"}
        self.traffic = traffic(a=BUSY, b=EndpointTraffic(has_state=True))
        self.errors = {}
        self.patches = 0
        self.warnings = []
        self.fence = Fence(1, lambda: True)
        self.start()

    def start(self):
        self.writer = DeletionCosts(self, lambda _: {KEY: self.traffic}, self.warnings.append, self.clock)

    def merge(self, path, body, **_):
        self.patches += 1
        pod = path.removeprefix("/api/v1/namespaces/models/pods/")
        if pod in self.errors:
            raise self.errors[pod]
        merged = self.annotations[pod] | body["metadata"]["annotations"]
        self.annotations[pod] = {key: value for key, value in merged.items() if value is not None}

    def service(self, **fields):
        pods = [parse_pod({"metadata": {"name": name, "annotations": own}}) for name, own in self.annotations.items()]
        rows = [instance(pod.name, pod=pod.name, deletion_cost=pod.deletion_cost) for pod in pods]
        return snapshot(rows, **{"hpa": hpa(1, 2), "scale": scale(3), "traffic": Known(self.traffic), **fields})

    def tick(self, after=None, mode="enforce", policy=None, **fields):
        service = self.service(**fields)
        write = after and HpaWrite("models", "h", service.hpa.value.spec, after.value.spec, "")
        deadline = Deadline.after(5, self.clock)
        self.writer.update(policy or whole_policy(mode=mode), Plan(KEY, 0, hpa=write), service, self.fence, deadline)
        return self.costs()

    def costs(self):
        return {pod: own[DELETION_COST] for pod, own in self.annotations.items() if own}


@pytest.fixture
def fleet(clock):
    return Fleet(clock)


def limited(minimum, reason):
    return hpa(minimum, 9, conditions=(Condition("ScalingLimited", true=True, reason=reason),))


@pytest.mark.parametrize(
    ("fields", "costs"),
    [
        pytest.param({"hpa": STEADY, "after": hpa(2, 9)}, COSTS, id="the minimum falls"),
        pytest.param({"hpa": hpa(1, 9), "after": hpa(1, 2)}, COSTS, id="a pool lowers the maximum"),
        pytest.param({"hpa": limited(2, "TooFewReplicas")}, COSTS, id="the HPA has not acted yet"),
        pytest.param({"hpa": limited(2, "ScaleDownStabilized")}, COSTS, id="the HPA stabilizes"),
        pytest.param({"hpa": limited(3, "TooFewReplicas")}, {}, id="at the minimum"),
        pytest.param({"hpa": limited(1, "DesiredWithinRange")}, {}, id="the HPA's metric needs them"),
        pytest.param({"hpa": STEADY, "scale": scale(3, 4)}, {}, id="a rollout"),
        pytest.param({"hpa": hpa(1, 2, kind="StatefulSet")}, {}, id="a StatefulSet"),
        pytest.param({"mode": "observe"}, {}, id="only observed"),
        pytest.param({"traffic": Known(None)}, {}, id="no gateway"),
        pytest.param({"others": frozenset("a")}, {"b": "1"}, id="a canary"),
    ],
)
def test_costs_are_written_only_around_a_scale_down(fleet, fields, costs):
    assert fleet.tick(**fields) == costs


def test_the_loop_writes_the_costs_before_it_applies_the_plans(fleet, clock):
    seen = []
    observer = SimpleNamespace(
        observe=lambda *_: Snapshot(1000.0, {KEY: fleet.service(hpa=limited(2, "TooFewReplicas"))})
    )
    actor = SimpleNamespace(act=lambda *_: seen.append(fleet.costs()) or ())
    leader = SimpleNamespace(fence=lambda: fleet.fence)
    loop = Loop(observer, actor, leader, SimpleNamespace(explain=lambda _: None), deletion_costs=fleet.writer)
    loop.tick([whole_policy()], Deadline.after(5, clock))
    assert seen == [COSTS]


@pytest.mark.parametrize(
    ("later", "costs"),
    [
        pytest.param(traffic(c=BUSY), {"c": "2"}, id="the work has moved"),
        pytest.param(traffic("a gateway is silent", c=BUSY), COSTS | {"c": "2"}, id="partial data only raises"),
        pytest.param(None, COSTS, id="no data"),
    ],
)
def test_costs_follow_the_work_between_ticks(fleet, clock, later, costs):
    fleet.tick()
    clock.advance(5)
    assert fleet.patches == 2
    fleet.traffic = later
    clock.advance(1)
    assert fleet.costs() == costs


def test_a_refresh_patches_only_a_few_pods_and_the_busy_ones_first(fleet, clock):
    fleet.annotations |= {pod: {} for pod in "defghijk"}
    fleet.tick()
    fleet.traffic = traffic(**dict.fromkeys("defghijk", BUSY))
    clock.advance(1)
    assert len(fleet.costs()) == len(COSTS) + MAX_REFRESH_PATCHES


def test_even_a_new_controller_removes_the_costs_once_the_pods_are_gone(fleet):
    fleet.tick()
    fleet.writer.close()
    fleet.start()
    assert fleet.tick(scale=scale(2, 3)) == COSTS
    assert fleet.tick(scale=scale(2)) == {}


@pytest.mark.parametrize(
    "release", [lambda f: f.writer.retain_only(()), lambda f: f.tick(mode="observe")], ids=["removed", "observed"]
)
def test_a_policy_that_no_longer_scales_leaves_no_costs(fleet, clock, release):
    fleet.tick()
    release(fleet)
    clock.advance(1)
    assert fleet.costs() == {}


@pytest.mark.parametrize("marker", [{}, {OWN_DELETION_COST: "2"}], ids=["set first", "overwritten"])
def test_a_users_own_cost_is_neither_changed_nor_removed(fleet, marker):
    fleet.annotations["a"] = {DELETION_COST: "7", **marker}
    assert fleet.tick() == {"a": "7", "b": "1"}
    assert fleet.tick(hpa=STEADY) == {"a": "7"}


def test_a_missing_permission_is_reported_once_and_tried_once_per_tick(fleet, clock):
    fleet.errors = dict.fromkeys("abc", Denied("Kubernetes", "forbidden"))
    for _ in range(3):
        fleet.tick()
        clock.advance(15)
    (warning,) = fleet.warnings
    assert "add the component deletion-cost" in warning
    assert fleet.patches == 3
    fleet.errors = {}
    assert fleet.tick() == COSTS


def test_a_deleted_pod_is_no_failure(fleet):
    fleet.errors = {"a": NotFound("Kubernetes", "gone")}
    assert (fleet.tick(), fleet.warnings) == ({"b": "1"}, [])


@pytest.mark.parametrize("lost", ["valid", "covers"])
def test_only_the_policys_leader_writes(fleet, lost):
    fleet.fence = replace(fleet.fence, **{lost: lambda *_: False})
    assert fleet.tick() == {}


def tick_workers(fleet, busy):
    return fleet.tick(policy=bare_policy(), traffic=NotAsked(), **readings(busy_instances=busy))


def test_idle_workers_of_a_backlog_go_first_and_missing_reports_lower_no_cost(fleet):
    costs = [tick_workers(fleet, busy) for busy in (("a", "b"), ("b",), None)]
    assert costs == [{"a": "2", "b": "2"}, {"b": "2"}, {"b": "2"}]


def test_workers_get_no_warning_without_the_permission(fleet):
    fleet.errors["a"] = Denied("Kubernetes", "cannot patch pods")
    assert (tick_workers(fleet, ("a",)), fleet.patches, fleet.warnings) == ({}, 1, [])


def test_an_idle_worker_that_also_serves_requests_keeps_its_cost_while_the_gateways_are_silent(fleet):
    fleet.tick()
    assert fleet.tick(traffic=NotAsked(), **readings(busy_instances=())) == COSTS
