"""Floors, schedules and work hold under an HPA with `minReplicas: 0`, with and without `idleAfter`."""

import json
from dataclasses import replace

from support.decide.backlog_world import UNREADABLE, bare_policy, bare_workers, readings
from support.decide.decide_world import hpa, policy, queue, scale
from support.decide.rule_world import Controller, fleet
from support.decide.tables import table

from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_controller.decide.replicas.effective_spec import resolve_scaling
from trimtab_controller.hpa_documents.parse import ASLEEP, ORIGINAL
from trimtab_controller.hpa_model import sync
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Failed, Replicas
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Callers, Condition, DueWork, FieldOwner, Known, NotAsked, QueueView
from trimtab_controller.model.traffic import Traffic
from trimtab_controller.observe.redis import unknown_redis

TARGET = {"scaleTargetRef": {"name": "m"}}
NO_FLOOR = {}
FLOOR = {"minReplicas": 2}
SLEEPS = {"minReplicas": 0, "idleAfter": "10m"}
ONLY_IDLE_AFTER = {"idleAfter": "10m"}
ALL_DAY = {"schedules": [{"name": "day", "from": "00:00", "to": "24:00", "timezone": "UTC", "minReplicas": 3}]}
OWN_ZERO = Condition("ScaledToZero", True, "ScaledToZero", "")
DISABLED = Condition("ScalingActive", False, "ScalingDisabled", "")
NO_METRIC = Condition("ScalingActive", False, "FailedGetExternalMetric", "")
ADOPTED_AT_ZERO = {ORIGINAL: json.dumps({"minReplicas": 0, "maxReplicas": 8})}
NOBODY = Known(Callers())
WAITING = {"callers": Known(Callers(wait=True))}
MANY_DUE_JOBS = {"queue": Known(QueueView(0, 0, due=(DueWork(0.0, 1000),), takes=10.0))}


def native(minimum=0, *conditions, annotations=None, **fields):
    """Return an HPA whose owner chose a minimum of 0."""
    annotations = ADOPTED_AT_ZERO | (annotations or {})
    return hpa(minimum, 8, targets=(), idle_min_replicas=0, conditions=conditions, annotations=annotations, **fields)


def workers(scaling):
    return Controller(bare_policy(backlog={"rq": "tasks"}, scaling=TARGET | scaling))


def servers(scaling, **spec):
    """Return a controller whose policy has no latency target, so that load does not raise the minimum."""
    return Controller(policy(routing={}, concurrency={}, scaling=TARGET | scaling, **spec))


def tasks(listed=0, running=0, **fields):
    return {"callers": NOBODY} | readings(listed, running=running, was_touched=False, **fields)


def tick_at_zero(controller, **seen):
    at_zero = {"hpa": native(0, OWN_ZERO), "scale": scale(0), "ready_pods": 0, "callers": NOBODY, "queue": queue()}
    return controller.tick([], **at_zero | seen)


def written_minimum(plan):
    return plan.hpa and plan.hpa.after.min_replicas


class Cluster:
    """Workers under Trimtab and the model of an HPA. That HPA reads the list's length, and so sees no running task."""

    def __init__(self, scaling, *, replicas):
        self.controller = workers(scaling)
        self.replicas = replicas
        self.minimum = 0
        self.has_metric = True
        self.history = History(scaled_to_zero=not replicas)
        self._annotations = {}
        self._active = ()

    def run(self, minutes, *, listed=0, running=0, hidden=0):
        """Return the replicas after each tick. `hidden` tasks wait where the HPA's metric does not count them."""
        sizes = []
        for _ in range(round(4 * minutes)):
            self._tick(listed + hidden, min(running, self.replicas))
            self._sync(listed)
            sizes.append(self.replicas)
        return sizes

    def _tick(self, waiting, running):
        conditions = (*self._active, replace(OWN_ZERO, true=self.history.scaled_to_zero))
        live = native(self.minimum, *conditions, annotations=self._annotations)
        seen = {"hpa": live, "ready_pods": self.replicas, **tasks(waiting, running)}
        plan = self.controller.tick(bare_workers(self.replicas), **seen)
        if plan.scale is not None:
            self.replicas = plan.scale.after
            self._annotations = {} if self.replicas else {ASLEEP: plan.scale.record.since}
        elif plan.hpa is not None:
            self.minimum = plan.hpa.after.min_replicas

    def _sync(self, listed):
        spec = sync.Hpa((AverageValue(5000),), self.minimum, 8)
        sample = 1000 * listed if self.has_metric else Failed("no series")
        seen = sync.SyncInputs(Replicas(self.replicas, self.replicas), (), (sample,))
        kubernetes = sync.Controller(scale_to_zero=True)
        result, self.history = sync.sync(spec, seen, self.history, at=self.controller.at, controller=kubernetes)
        self.replicas = result.desired
        self._active = {"ScalingDisabled": (DISABLED,), "Failed": (NO_METRIC,)}.get(result.active, ())


WITHOUT_FLOOR = {
    "without idleAfter": (NO_FLOOR, False),
    "with idleAfter": (SLEEPS, True),
    "with idleAfter and no minReplicas": (ONLY_IDLE_AFTER, True),
}


@table(("scaling", "is_trimtabs_zero"), WITHOUT_FLOOR)
def test_a_long_task_keeps_its_worker_and_the_next_task_ends_the_zero(scaling, is_trimtabs_zero):
    cluster = Cluster(scaling, replicas=1)
    assert min(cluster.run(7, running=1)) == 1
    assert cluster.run(11)[-1] == 0
    assert (cluster.minimum, cluster.history.scaled_to_zero) == ((1, False) if is_trimtabs_zero else (0, True))
    assert max(cluster.run(6)) == 0
    assert cluster.run(0.25, hidden=1) == [1]
    assert min(cluster.run(7, running=1)) == 1


@table(("scaling", "is_trimtabs_zero"), WITHOUT_FLOOR)
def test_a_zero_from_before_the_adoption_lasts_until_a_task_waits(scaling, is_trimtabs_zero):
    cluster = Cluster(scaling, replicas=0)
    assert max(cluster.run(6)) == 0
    assert cluster.run(0.25, hidden=1) == [1]
    assert cluster.run(11)[-1] == 0
    assert cluster.history.scaled_to_zero != is_trimtabs_zero


@table(
    ("scaling", "replicas", "lowest"),
    {
        "a floor, running": (FLOOR, 1, 2),
        "a floor, at zero": (FLOOR, 0, 2),
        "a schedule, at zero": (FLOOR | ALL_DAY, 0, 3),
        "a schedule beside idleAfter, at zero": (SLEEPS | ALL_DAY, 0, 3),
    },
)
def test_floors_and_schedules_hold_without_any_work(scaling, replicas, lowest):
    assert set(Cluster(scaling, replicas=replicas).run(12)) == {lowest}


def test_trimtab_starts_the_workload_itself_if_the_hpa_has_no_metric_at_zero():
    cluster = Cluster(NO_FLOOR, replicas=0)
    cluster.has_metric = False
    assert cluster.run(0.5, listed=1) == [0, 1]


def test_replicas_that_the_sizing_keeps_outlast_the_idle_time():
    assert workers(NO_FLOOR).show(bare_workers(4), 6, hpa=native(4), **tasks()).hpa is None


def test_an_idle_workload_is_left_to_its_hpa():
    cluster = Cluster(NO_FLOOR, replicas=1)
    assert cluster.run(6)[-1] == 0
    assert not any(plan.hpa or plan.scale for plan in cluster.controller.plans)


def test_a_short_pause_between_tasks_keeps_the_minimum():
    cluster = Cluster(NO_FLOOR, replicas=1)
    for _ in range(2):
        cluster.run(0.25, running=1)
        cluster.run(5)
        assert cluster.minimum == 1
    cluster.run(0.25)
    assert cluster.minimum == 0


@table(
    ("gap", "seconds", "minimum"),
    {
        "no gap": (tasks(), 15, 0),
        "an unreadable backlog": (UNREADABLE, 15, None),
        "unknown running tasks": (tasks(running=None, why_running_unknown="NOPERM"), 15, None),
        "a stopped controller": (tasks(), 90, None),
    },
)
def test_a_gap_in_the_data_restarts_the_idle_time(gap, seconds, minimum):
    controller = workers(NO_FLOOR)
    controller.show(bare_workers(1), 3, hpa=native(1), **tasks())
    controller.tick(bare_workers(1), seconds, hpa=native(1), **gap)
    assert written_minimum(controller.show(bare_workers(1), 3, hpa=native(1), **tasks())) == minimum


@table(
    ("seen", "minimum"),
    {
        "nothing": ({}, None),
        "a client": (WAITING, 1),
        "a request at a gateway": ({"traffic": Known(Traffic(transfers=1))}, 1),
        "a queued request": ({"queue": queue(1)}, 1),
        "due jobs, within the policy's range": (MANY_DUE_JOBS, 1),
        "a client, and an HPA without a metric": (WAITING | {"hpa": native(0, OWN_ZERO, NO_METRIC)}, 1),
    },
)
def test_requests_wait_at_the_hpas_zero_and_end_it(seen, minimum):
    plan = tick_at_zero(servers(NO_FLOOR), **seen)
    assert (written_minimum(plan), plan.scale, plan.publish.asleep) == (minimum, None, True)
    assert any(hold.reason.code is Code.AtZero for hold in plan.holds) == (minimum is None)


@table(
    ("live", "is_announced"),
    {"a native zero": (native(1), True), "an ordinary HPA": (hpa(1, 8), False)},
)
def test_requests_wait_until_the_first_server_is_ready(live, is_announced):
    assert tick_at_zero(servers(NO_FLOOR), hpa=live, scale=scale(1)).publish.asleep == is_announced


def test_a_canary_keeps_its_requests_while_the_floor_is_restored():
    seen = {"hpa": native(0, OWN_ZERO), "scale": scale(0), "others": frozenset({"m-0"})}
    plan = servers(FLOOR).tick(fleet(size=1), **seen)
    assert (written_minimum(plan), plan.publish.asleep) == (2, False)


@table(
    ("live", "code"),
    {
        "a person's zero": (native(0, DISABLED), Code.AtZero),
        "a pause of increases": (native(0, OWN_ZERO, paused="out"), Code.Paused),
        "another manager": (native(0, OWN_ZERO, holder=FieldOwner("argocd", "minReplicas", "", False)), Code.Refused),
    },
)
def test_a_zero_that_trimtab_may_not_end_promises_no_wake(live, code):
    plan = tick_at_zero(servers(FLOOR), hpa=live, **WAITING)
    assert (plan.hpa, plan.scale, plan.publish.asleep) == (None, None, False)
    assert code in {hold.reason.code for hold in plan.holds}


def test_a_wake_stays_within_the_hpas_maximum():
    live = hpa(0, 1, idle_min_replicas=0, conditions=(OWN_ZERO,))
    assert written_minimum(tick_at_zero(servers(FLOOR), hpa=live)) == 1


def test_a_wake_does_not_lower_the_minimum():
    plan = tick_at_zero(servers(FLOOR), hpa=native(3, OWN_ZERO))
    assert (plan.hpa, plan.desired_replicas) == (None, 3)


def test_the_time_at_zero_does_not_count_as_idle_after_a_wake():
    controller = workers(NO_FLOOR)
    controller.show([], 6, hpa=native(0, OWN_ZERO), **tasks())
    assert controller.show(bare_workers(1), 4, hpa=native(1), **tasks()).hpa is None


def test_trimtabs_own_sleep_ends_as_usual_despite_an_outdated_condition():
    live = native(1, OWN_ZERO, annotations={ASLEEP: "1970-01-02T00:00:00Z"})
    plan = tick_at_zero(servers(SLEEPS), hpa=live, **WAITING)
    assert (plan.scale.after, plan.changes[-1].field) == (1, "replicas")


def test_a_minimum_of_zero_that_is_deployed_during_a_sleep_is_raised_before_the_wake():
    controller = servers(SLEEPS)
    live = native(0, DISABLED, annotations={ASLEEP: "1970-01-02T00:00:00Z"})
    tick_at_zero(controller, hpa=live)
    assert written_minimum(tick_at_zero(controller, hpa=live)) == 1


@table(
    "spec",
    {"without a latency target": {}, "with one": {"slo": {"latency": "2s"}}},
)
def test_servers_keep_a_minimum_of_one_only_while_they_are_used(spec):
    controller = servers(NO_FLOOR, **spec)
    assert written_minimum(controller.show(fleet(0.1, size=1), 1, hpa=native(0), queue=queue())) == 1
    assert written_minimum(controller.show(fleet(0.1, size=1), 6, hpa=native(1), queue=queue())) is None
    assert written_minimum(controller.show(fleet(0, size=1), 12, hpa=native(1), queue=queue())) == 0


@table(
    ("scaling", "of_hpa", "of_keda"),
    {
        "no floor": (NO_FLOOR, 0, 0),
        "a floor": (FLOOR, 2, 0),
        "idleAfter": (SLEEPS, 1, 0),
        "idleAfter and no minReplicas": (ONLY_IDLE_AFTER, 1, 0),
    },
)
def test_only_kedas_zero_overrides_the_policys_floor(scaling, of_hpa, of_keda):
    spec = policy(scaling=TARGET | scaling).spec
    assert resolve_scaling(spec.scaling, native().value, spec).min.floor == of_hpa
    assert resolve_scaling(spec.scaling, native(scaler=SCALED_OBJECT).value, spec).min.floor == of_keda


def test_a_busy_workload_does_not_raise_kedas_minimum_to_one():
    controller = workers({"scaleTargetRef": {"kind": "ScaledObject", "name": "m"}, "minReplicas": 1})
    plan = controller.show(bare_workers(1), 1, hpa=native(scaler=SCALED_OBJECT), **tasks(running=1))
    assert plan.hpa is None


@table(
    ("spec", "is_read"),
    {
        "no floor": ({"routing": {}, "scaling": TARGET}, True),
        "a floor": ({"routing": {}, "scaling": TARGET | FLOOR}, False),
        "no clients": ({"scaling": TARGET}, False),
        "KEDA": ({"routing": {}, "scaling": {"scaleTargetRef": {"kind": "ScaledObject", "name": "m"}}}, False),
    },
)
def test_wake_requests_are_read_wherever_an_hpa_may_reach_zero(spec, is_read):
    assert isinstance(unknown_redis(policy(**spec), "no answer").callers, NotAsked) != is_read
