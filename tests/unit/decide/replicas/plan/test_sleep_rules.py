"""One tick of scale to zero, at the thresholds of its rules. `test_decide_scale_to_zero.py` follows whole sleeps."""

from dataclasses import replace

from support.decide.decide_world import hpa, queue, scale
from support.decide.rule_world import fleet, server, web_policy
from support.decide.tables import gateways, service, table

from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_common.signals import Signal
from trimtab_controller.decide.replicas.plan.scale_to_zero import plan_sleep_and_wake, wake_seconds
from trimtab_controller.model.plan import Actuator, AdmissionLevel, Change, Hold, Plan, Publish
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import PodStartup, ReplicasState
from trimtab_controller.model.sleep_state import IdleState, SleepRecord
from trimtab_controller.model.snapshot import Callers, Known, ScaleView

SCALING = {"minReplicas": 0, "maxReplicas": 4, "idleAfter": "10m", "warmUp": None}
SINCE = "1970-01-01T00:15:10Z"
"""90 s before the tick."""
MARK = {"trimtab/asleep": SINCE}
RECORD = SleepRecord("models/m", SINCE, "models", "apps/v1", "Deployment", "m", workload_uid="uid")
WAITING = Known(Callers(wait=True))
PLAN = Plan("models/m", 1000, publish=Publish((), 5, panic=False, valid_for_seconds=60, limit_carried=True))


def tick(servers=None, *, interval="15s", plan=PLAN, idle=None, asleep=None, **readings):
    """Decide at time 1000. By default, one idle server runs."""
    readings = {"hpa": hpa(1, 4), "scale": scale(1), "callers": Known(Callers())} | readings
    view = service(fleet(0, size=1) if servers is None else servers, web_policy(SCALING, interval=interval), **readings)
    return plan_sleep_and_wake(view, ReplicasState(sampled=True, idle=idle, asleep=asleep), plan, 60.0)


def tick_at_zero(**arguments):
    defaults = {"hpa": hpa(2, 4, annotations=MARK), "scale": Known(ScaleView(0, 0, "uid")), "asleep": RECORD}
    return tick([], **defaults | arguments)


@table(
    ("arguments", "is_idle"),
    {
        "nothing": ({}, True),
        "an empty queue": ({"queue": queue()}, True),
        "a queued request": ({"queue": queue(1, 0)}, False),
        "a leased one": ({"queue": queue(0, 1)}, False),
        "quiet gateways": ({"admission": gateways()}, True),
        "a request that waits there": ({"admission": gateways(waiting=1)}, False),
        "one in flight there": ({"admission": gateways(in_flight=1)}, False),
        "a refused one": ({"admission": gateways(refused=1)}, False),
        "half a request of a client": ({"callers": Known(Callers(in_flight=0.5))}, False),
        "less": ({"callers": Known(Callers(in_flight=0.49))}, True),
        "a request in a server": ({"servers": fleet(0, size=1, queued=1)}, False),
        "a request rate": ({"servers": fleet(0.01, size=1)}, False),
    },
)
def test_any_request_ends_the_idle_time(arguments, is_idle):
    _, state = tick(idle=IdleState(900, 985), **arguments)
    assert state.idle == (IdleState(900, 1000) if is_idle else None)


@table(("lag_seconds", "falls_asleep"), {"covered": (30, True), "not covered yet": (31, False)})
def test_a_service_sleeps_only_once_a_late_store_covers_its_idle_time(lag_seconds, falls_asleep):
    plan, _ = tick(idle=IdleState(370, 985), store_lag_seconds=lag_seconds)
    assert plan.publish.asleep == falls_asleep


@table(
    ("interval", "seen_at", "since"),
    {
        "a rate window": ("15s", 940, 500),
        "longer": ("15s", 939, 1000),
        "two long intervals": ("50s", 900, 500),
        "more than those": ("50s", 899, 1000),
    },
)
def test_a_gap_restarts_the_idle_time_only_if_it_could_hide_a_request(interval, seen_at, since):
    assert tick(interval=interval, idle=IdleState(500, seen_at))[1].idle.since == since


@table(
    ("arguments", "what"),
    {
        "pods": ({"instances_complete": False}, "not every instance is known"),
        "a rate": ({"servers": [server("a", 0, extra={Signal.RATE: None})]}, "no fresh request rate from a"),
    },
)
def test_missing_data_is_named_and_prevents_sleep(arguments, what):
    plan, _ = tick(idle=IdleState(9, 985, announced_ticks=1), **arguments)
    assert (plan.scale, plan.holds[0].reason.values) == (None, {"what": what})


def test_falling_asleep_drops_the_other_changes_and_publishes_a_limit_of_zero():
    changes = (Change("limit", 5, 6, Code.NoneReady()), Change("minReplicas", 2, 1, Code.NoneReady(), 1, Actuator.HPA))
    plan, _ = tick(plan=replace(PLAN, changes=changes), idle=IdleState(400, 985), hpa=hpa(2, 4))
    assert [(change.field, change.after) for change in plan.changes] == [("minReplicas", 1)]
    assert (plan.publish.limit, plan.publish.limit_carried, plan.desired_replicas) == (0, False, 1)


def test_stopping_the_workload_replaces_the_changes_of_its_hpa():
    changes = (Change("minReplicas", 2, 1, Code.NoneReady(), 1, Actuator.HPA),)
    plan, _ = tick(plan=replace(PLAN, changes=changes), idle=IdleState(400, 985, announced_ticks=1))
    assert [(change.field, change.before, change.after) for change in plan.changes] == [("replicas", 1, 0)]


@table(
    ("record", "code"),
    {
        "within a minute and two intervals": (RECORD, Code.SleepUndone),
        "sooner": (replace(RECORD, since="1970-01-01T00:16:30Z"), Code.SleepUndone),
        "later": (replace(RECORD, since="1970-01-01T00:15:09Z"), Code.Started),
        "much later": (replace(RECORD, since="1970-01-01T00:00:09Z"), Code.Started),
        "after an attempt to wake it": (replace(RECORD, wake_attempts=1), Code.Started),
        "an edited time": (replace(RECORD, since="yesterday"), Code.Started),
        "no record": (None, Code.Started),
    },
)
def test_a_start_right_after_a_sleep_is_reported_as_undoing_it(record, code):
    plan, state = tick(hpa=hpa(1, 4, annotations=MARK), asleep=record)
    (change,) = plan.changes
    assert (change.field, change.before, change.after, change.reason.code) == ("asleep", "yes", "no", code)
    assert (plan.scale.is_undone, state.asleep) == (code is Code.SleepUndone, None)


@table(
    ("arguments", "replicas", "attempts"),
    {
        "no waiting requests": ({"asleep": replace(RECORD, wake_attempts=2)}, None, 0),
        "to the HPA's minimum": (
            {"callers": WAITING, "asleep": replace(RECORD, wake_attempts=2), "hpa": hpa(2, 4)},
            2,
            3,
        ),
        "to one without an HPA": ({"callers": WAITING, "hpa": Known(None)}, 1, 1),
        "a fourth attempt": (
            {"callers": WAITING, "hpa": Known(None), "asleep": replace(RECORD, wake_attempts=3)},
            1,
            4,
        ),
        "no fifth": ({"callers": WAITING, "hpa": Known(None), "asleep": replace(RECORD, wake_attempts=4)}, None, None),
        "another workload": ({"callers": WAITING, "hpa": hpa(2, 4), "asleep": replace(RECORD, name="a")}, None, None),
        "yet another": ({"callers": WAITING, "hpa": hpa(2, 4), "asleep": replace(RECORD, name="z")}, None, None),
        "a recreated workload is marked again": ({"scale": Known(ScaleView(0, 0, "new"))}, 0, 0),
    },
)
def test_only_the_recorded_workload_is_woken_and_attempts_are_counted(arguments, replicas, attempts):
    plan, state = tick_at_zero(**arguments)
    assert (plan.scale and plan.scale.after, state.asleep and state.asleep.wake_attempts) == (replicas, attempts)


def test_a_sleeping_workload_is_reported_as_asleep_and_not_as_switched_off():
    holds = (Hold("hpa", Code.AtZero(target="m", why="off")), Hold("limit", Code.NoneReady()))
    plan, _ = tick_at_zero(plan=replace(PLAN, holds=holds))
    assert [hold.reason.code for hold in plan.holds] == [Code.NoneReady, Code.Asleep]


@table(
    ("configured", "startups", "seconds"),
    {
        "unknown": (None, [], None),
        "the slower of two": (None, [10, 40], 40),
        "three give an estimate": (None, [10, 20, 30], 30),
        "which ignores an outlier": (None, [10, 20, 30, 900], 30),
        "too few without it": (None, [10, 20, 900], 180),
        "the configured time": ("2m", [10], 120),
    },
)
def test_callers_are_told_how_long_a_cold_start_takes(configured, startups, seconds):
    state = ReplicasState(warm_ups=tuple(PodStartup(str(taken), 0, taken) for taken in startups))
    assert wake_seconds(web_policy(SCALING | {"warmUp": configured}).spec.scaling, state) == seconds


def test_the_reason_for_waking_counts_the_requests_of_both_priorities():
    level = AdmissionLevel(waiting=3, in_flight=5, low_priority_waiting=6, low_priority_in_flight=7)
    plan, _ = tick_at_zero(admission=replace(gateways(), level=level))
    assert plan.changes[-1].reason.values == {"waiting": 9, "in_flight": 12}


def test_a_long_gap_restarts_the_idle_time():
    assert tick(idle=IdleState(5, 10))[1].idle.since == 1000


def test_a_sleeping_workload_that_nobody_waits_for_is_desired_to_stay_at_zero():
    assert tick_at_zero()[0].desired_replicas == 0


def test_under_keda_an_idle_service_resets_only_its_minimum_and_is_desired_at_zero():
    target = {"apiVersion": "keda.sh/v1alpha1", "kind": "ScaledObject", "name": "so"}
    trigger = {"type": "prometheus", "metadata": {"query": "max(trimtab_desired_replicas)"}}
    scaled_object = hpa(3, 4, scaler=SCALED_OBJECT, name="so", idle_min_replicas=0, metrics=(trigger,))
    rules = web_policy(SCALING | {"scaleTargetRef": target})
    view = service(fleet(0, size=1), rules, hpa=scaled_object, scale=scale(3), callers=Known(Callers()))
    why = Code.NoneReady()
    changes = (Change("limit", 5, 6, why), Change("maxReplicas", 4, 3, why, 3, Actuator.HPA))
    plan = replace(PLAN, changes=changes, holds=(Hold("limit", why), Hold("minReplicas", why)))
    plan, _ = plan_sleep_and_wake(view, ReplicasState(sampled=True, idle=IdleState(400, 985, 1)), plan, 60.0)
    assert [(change.field, change.after) for change in plan.changes] == [("minReplicas", 0)]
    assert ([hold.field for hold in plan.holds], plan.desired_replicas) == (["limit", "replicas"], 0)
