"""What a GPU pool does to its members' plans, from snapshots to writes."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.decide.decide_world import (
    hpa,
    instance,
    measured_capacity,
    policy,
    published,
    queue,
    remember,
    scale,
    snapshot,
)

from lab.clock import VirtualClock
from trimtab_common.deadline import Deadline
from trimtab_common.policy.gpu_pool import GpuPool
from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.gpu_pools import controller
from trimtab_controller.decide.gpu_pools.controller import share_gpu_pools
from trimtab_controller.decide.gpu_pools.member import Decision
from trimtab_controller.loop import Loop
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.gpu_pool import GpuQuota, GpuUsage
from trimtab_controller.model.plan import Hold, Plan, ScaleWrite
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Callers, Condition, FieldOwner, Known, Snapshot, Unknown
from trimtab_controller.model.state import GpuPoolState

REPLICA_RPS = 10.0
ASLEEP = {"trimtab/asleep": "2026-12-23T00:10:00Z"}
QUOTA = {"resourceQuota": "gpus"}


def gpu_pool(spec, name="p"):
    metadata = {"name": name, "namespace": "models"}
    return GpuPool.model_validate({"apiVersion": "trimtab/v1", "kind": "GpuPool", "metadata": metadata, "spec": spec})


def member(name, replicas, load, *, scaling=None, mode="enforce", state=None, **observed):
    """Return a function that decides a model alone. Its load is in replicas, and both its bounds are `replicas`."""
    rules = {"scaleTargetRef": {"name": "m"}, "minReplicas": 1, "maxReplicas": 20, "gpuPool": {"name": "p"}}
    rules = {key: value for key, value in (rules | {"demand": {}} | (scaling or {})).items() if value is not ...}
    own = policy(mode=mode, scaling=rules, concurrency={})
    own = own.model_copy(update={"metadata": own.metadata.model_copy(update={"name": name})})
    rows = [instance(f"{name}{n}", rate=REPLICA_RPS * load / replicas, latency=0.49) for n in range(replicas)]
    usual = {
        "hpa": hpa(max(replicas, 1), max(replicas, 1)),
        "scale": scale(replicas),
        "gpus": Known(GpuUsage(1, replicas, replicas)),
        "published": published(),
    }
    service = replace(snapshot(rows, **(usual | observed)), policy=own.key)
    capacity = replace(measured_capacity(REPLICA_RPS, 985.0), violated_at=985.0)
    memory = remember(at=985.0, capacity=capacity, sampled=True, hpa_seen_at=0.0, pressure_since=900.0)
    memory = replace(memory, gpu_pool=state)

    def decide_alone(pool):
        joined = own.with_gpu_pool(pool)
        return Decision(joined, service, *decide(joined, service, memory))

    return decide_alone


def sleeper(*, is_called, **fields):
    scaling = {"minReplicas": 0, "idleAfter": "10m"} | fields.pop("scaling", {})
    observed = {"hpa": hpa(1, 1, annotations=ASLEEP), "callers": Known(Callers(wait=is_called)), "ready_pods": 0}
    return member("s", 0, 0, scaling=scaling, **(observed | fields))


def plans(spec, *members):
    pool = gpu_pool({"gpus": spec} if isinstance(spec, int) else spec)
    decisions, bugs = share_gpu_pools([decide_alone(pool) for decide_alone in members])
    assert not bugs
    return [decision.plan for decision in decisions]


def bounds(plan):
    return plan.hpa and (plan.hpa.after.min_replicas, plan.hpa.after.max_replicas)


def share(plan):
    return plan.gpu_pool.share_of(plan.policy)


def codes(plan):
    return [hold.reason.code for hold in plan.holds if hold.field == "GPU pool"]


def test_a_giver_falls_below_its_running_replicas_and_the_taker_waits_for_them():
    giver, taker = plans(10, member("a", 8, 2), member("b", 2, 6))
    assert bounds(giver) == (4, 4)
    assert [(c.field, c.before, c.after) for c in giver.changes if "Replicas" in c.field] == [
        ("minReplicas", 8, 4),
        ("maxReplicas", 8, 4),
    ]
    assert (giver.guard.min_replicas, giver.guard.max_replicas, giver.guard.required_max) == (4, 4, 4)
    assert (bounds(taker), taker.desired_replicas, codes(taker)) == (None, 2, [Code.GpuPoolWaiting])
    assert not [change for change in taker.changes if "Replicas" in change.field]
    assert "models/a (8)" in str(share(taker).reason)
    assert giver.gpu_pool is taker.gpu_pool


def test_the_last_grant_blocks_neither_the_minimum_nor_the_wish():
    _, taker = plans(10, member("a", 4, 2), member("b", 2, 6))
    assert bounds(taker) == (4, 6)  # the minimum rises by one step
    assert (share(taker).needed, share(taker).granted, share(taker).reason) == (6, 6, None)


def test_an_ample_pool_writes_what_the_policy_would_write_alone():
    alone = member("a", 2, 6, hpa=hpa(2, 20), scaling={"gpuPool": ...})(gpu_pool({"gpus": 1})).plan
    (pooled,) = plans(99, member("a", 2, 6, hpa=hpa(2, 20)))
    assert alone.hpa is not None
    assert replace(pooled, gpu_pool=None, need=None) == alone


ORIGINAL = {"trimtab/original": '{"minReplicas": 1, "maxReplicas": 7}'}


@pytest.mark.parametrize(
    ("maximum", "live", "ceiling"),
    [
        pytest.param(12, hpa(2, 2, annotations=ORIGINAL), 12, id="the policy's"),
        pytest.param({"from": 3, "to": 9}, hpa(2, 2), 9, id="the top of the policy's range"),
        pytest.param(..., hpa(2, 2, annotations=ORIGINAL), 7, id="the HPA's original value"),
        pytest.param(..., hpa(2, 5, adopted=False), 5, id="its current value before the adoption"),
        pytest.param(..., hpa(2, 2), 10, id="the default if the annotation is lost"),
    ],
)
def test_the_ceiling_is_never_the_last_grant(maximum, live, ceiling):
    (plan,) = plans(99, member("a", 2, 1, scaling={"maxReplicas": maximum}, hpa=live))
    assert share(plan).granted == ceiling


def test_an_hpa_that_its_own_metric_holds_at_the_maximum_wants_more():
    _, plan = plans(10, member("a", 2, 1, hpa=hpa(2, 6)), member("b", 4, 1, hpa=hpa(1, 4, limited_by_max=True)))
    assert share(plan).wanted == 6


BROKEN_HPA = hpa(8, 8, conditions=(Condition("ScalingActive", true=False, reason="FailedGetResourceMetric"),))
KEPT = {
    "missing data": {"metrics_problem": "Prometheus is down"},
    "paused": {"hpa": hpa(8, 8, paused="true")},
    "lowering paused": {"hpa": hpa(8, 8, paused="in")},
    "observe": {"mode": "observe"},
    "another owner": {"hpa": hpa(8, 8, foreign_owner="KEDA")},
    "another manager": {"hpa": hpa(8, 8, holder=FieldOwner("argo", "maxReplicas", "", by_hand=False))},
    "no GPUs stated": {"gpus": Known(GpuUsage(None, 8))},
    "GPUs unreadable": {"gpus": Unknown("timeout")},
    "HPA unreadable": {"hpa": Unknown("timeout")},
    "nothing would bring replicas back": {"hpa": BROKEN_HPA, "scaling": {"demand": None}},
}


@pytest.mark.parametrize("fields", KEPT.values(), ids=KEPT)
def test_a_member_that_cannot_be_judged_or_steered_keeps_what_it_has(fields):
    kept, other = plans(11, member("a", 8, 2, **fields), member("b", 2, 6))
    assert bounds(kept) is None
    assert (share(kept).granted, share(kept).reason.code) == (8, Code.GpuPoolKept)
    assert (share(other).granted, codes(other)) == (3, [Code.GpuPoolFull])
    assert other.gpu_pool.missing_gpus == 3


@pytest.mark.parametrize("load", [1, 6])
def test_a_member_that_may_not_grow_does_not_shrink_either(load):
    unstated = member("a", 4, load, hpa=hpa(4, 9), gpus=Known(GpuUsage(None, 4)))

    def after_a_calm_period(pool):
        decision = unstated(pool)
        state = replace(decision.state, replicas=replace(decision.state.replicas, calm_since=0.0))
        plan, state = decide(decision.policy, replace(decision.service, at=1015.0), state)
        assert bounds(plan)[0] != 4
        return replace(decision, plan=plan, state=state)

    (plan,) = plans(99, after_a_calm_period)
    assert (bounds(plan), plan.desired_replicas, codes(plan)) == (None, 4, [Code.GpuPoolKept])


def test_an_observed_member_keeps_the_number_that_keda_reads():
    (plan,) = plans(2, member("a", 2, 6, mode="observe"))
    assert (plan.desired_replicas, share(plan).granted, share(plan).wanted) == (6, 2, 6)


def test_a_sleeping_member_without_stated_gpus_can_still_be_woken():
    assert plans(4, sleeper(is_called=True, gpus=Known(GpuUsage(None, 0))))[0].scale.after == 1
    assert plans(4, sleeper(is_called=True, gpus=Unknown("timeout")))[0].scale is None


def test_a_member_whose_decision_failed_is_counted_with_its_pods():
    def failed(pool):
        decision = member("a", 8, 2)(pool)
        return replace(decision, plan=Plan("models/a", 1000.0, holds=(Hold("everything", Code.Bug(error="x")),)))

    kept, other = plans(11, failed, member("b", 2, 6))
    assert (bounds(kept), share(other).granted) == (None, 3)


def test_a_failed_read_of_a_workload_does_not_free_its_gpus():
    lost = member("a", 2, 1, gpus=Unknown("timeout"), state=GpuPoolState(GpuUsage(4, 2, 8)))
    assert share(plans(11, lost, member("b", 2, 6))[1]).granted == 3


def test_a_failed_read_of_members_with_invalid_policies_does_not_free_their_gpus():
    (plan,) = plans(10, member("a", 4, 9, inactive_member_gpus=Unknown("timeout"), state=GpuPoolState(None, 3)))
    assert (share(plan).granted, plan.gpu_pool.other_gpus) == (7, 3)


def test_the_policy_states_the_gpus_if_the_pod_template_does_not():
    stated = {"gpuPool": {"name": "p", "gpusPerReplica": 4}}
    (plan,) = plans(13, member("a", 2, 6, scaling=stated, gpus=Known(GpuUsage(None, 2))))
    assert (share(plan).granted, share(plan).held_gpus) == (3, 8)


def test_missing_data_may_rise_into_free_gpus_and_paused_raising_may_not():
    assert bounds(plans(5, member("a", 2, 1, metrics_problem="down"))[0]) == (2, 5)
    assert bounds(plans(5, member("a", 2, 6, hpa=hpa(2, 2, paused="out")))[0]) is None


def test_a_lower_maximum_is_explained_by_the_grant_while_data_is_missing():
    (plan,) = plans(4, member("a", 2, 1, hpa=hpa(2, 10), metrics_problem="down"))
    (change,) = (change for change in plan.changes if change.field == "maxReplicas")
    assert (change.before, change.after, str(change.reason)) == (10, 4, "GPU pool models/p allows up to 4 replicas")
    assert share(plan).reason.code is Code.GpuPoolKept


def test_a_pool_of_unknown_size_changes_no_maximum():
    results = plans(QUOTA, member("a", 8, 2, gpu_quota=Unknown("forbidden")), member("b", 2, 6))
    assert [bounds(plan) for plan in results] == [None, None]
    assert "forbidden" in str(results[0].gpu_pool.problem)
    assert Code.GpuPoolSizeUnknown in codes(results[1])


def test_minimums_above_the_pool_are_reported_and_stop_nothing():
    results = plans(5, *(member(name, 4, 1, scaling={"minReplicas": 3}) for name in "ab"))
    assert [share(plan).granted for plan in results] == [4, 4]
    assert (results[0].gpu_pool.problem.code, results[0].gpu_pool.missing_gpus) == (Code.GpuPoolBelowMinimums, 1)


@pytest.mark.parametrize(
    ("hard", "other_before", "granted"),
    [
        pytest.param(10, 3, 7, id="they are left out"),
        pytest.param(10, 0, 7, id="nothing rises into them when they are first seen"),
        pytest.param(6, 0, 4, id="nor is anything stopped for them"),
        pytest.param(6, 3, 3, id="until they are seen again"),
    ],
)
def test_other_users_of_a_quota_count(hard, other_before, granted):
    observed = {"gpu_quota": Known(GpuQuota(hard, 7)), "state": GpuPoolState(None, other_before)}
    (plan,) = plans(QUOTA, member("a", 4, 9, **observed))
    assert (share(plan).granted, plan.gpu_pool.other_gpus) == (granted, 3)


def test_a_sleeping_member_is_woken_only_once_its_gpu_is_free():
    giver, waiting = plans(4, member("a", 4, 1), sleeper(is_called=True))
    assert (bounds(giver), waiting.scale, waiting.desired_replicas) == ((3, 3), None, 0)
    assert waiting.publish.asleep
    _, woken = plans(4, member("a", 3, 1), sleeper(is_called=True))
    assert woken.scale.after == 1


@pytest.mark.parametrize(("replicas", "desired"), [(4, 0), (3, 1)])
def test_keda_reads_zero_until_a_sleeping_member_has_its_gpu(replicas, desired):
    live = hpa(0, 1, scaler=SCALED_OBJECT, idle_min_replicas=0)
    scaling = {"scaleTargetRef": {"kind": "ScaledObject", "name": "m"}}
    _, plan = plans(4, member("a", replicas, 1), sleeper(is_called=True, hpa=live, scaling=scaling))
    assert plan.desired_replicas == desired


@pytest.mark.parametrize("is_called", [False, True])
def test_the_bounds_of_a_sleeping_member_fall_before_it_wakes(is_called):
    other, plan = plans(4, member("a", 3, 9), sleeper(is_called=is_called, hpa=hpa(1, 9, annotations=ASLEEP)))
    assert (bounds(plan), plan.scale) == ((1, 1), None)
    assert (share(plan).granted, share(other).granted) == ((1, 3) if is_called else (0, 4))


def test_a_workload_that_a_person_switched_off_is_left_alone():
    _, plan = plans(4, member("a", 3, 9), member("b", 0, 0, hpa=hpa(1, 9)))
    assert (bounds(plan), plan.scale, share(plan).granted) == (None, None, 0)


def test_a_schedule_claims_gpus_like_a_load():
    always = {"schedules": [{"name": "day", "from": "00:00", "to": "23:00", "timezone": "UTC", "minReplicas": 6}]}
    giver, taker = plans(10, member("a", 8, 2), member("b", 2, 1, scaling=always))
    assert (share(giver).granted, share(taker).needed) == (4, 6)


def test_clients_of_a_starved_member_are_told_to_back_off():
    starved = member("b", 2, 6, queue=queue(50, 5))
    assert plans(99, starved)[0].overload is None
    assert "GPU pool" in str(plans(2, starved)[0].publish.overload.reason)


def test_a_rollout_without_room_is_reported():
    rolling = Known(GpuUsage(1, 2, 2, is_rolling_out=True, needs_surge=True))
    assert bounds(plans(2, member("a", 2, 2, gpus=rolling))[0]) == (1, 1)
    assert codes(plans(2, member("a", 2, 2, gpus=rolling, scaling={"minReplicas": 2}))[0]) == [
        Code.GpuPoolBlocksRollout
    ]


def test_a_new_hpa_is_created_within_the_grant():
    _, plan = plans(6, member("a", 3, 3), member("b", 3, 2, hpa=Known(None)))
    assert (plan.hpa.before, bounds(plan)) == (None, (3, 3))


def test_a_bug_in_one_pool_holds_only_its_members(monkeypatch):
    real = controller.allocate
    monkeypatch.setattr(controller, "allocate", lambda gpus, *rest: real(gpus, *rest) if gpus == 9 else 1 / 0)
    broken = member("a", 2, 6)(gpu_pool({"gpus": 4}, "broken"))
    (held, other), bugs = share_gpu_pools([broken, member("b", 2, 6)(gpu_pool({"gpus": 9}))])
    assert broken.plan.hpa is not None
    assert (held.plan.hpa, codes(held.plan), len(bugs)) == (None, [Code.Bug], 1)
    assert bounds(other.plan) == (4, 9)


def run_loop(members):
    """Run one tick of the control loop on these members' snapshots, and return the loop and its report."""
    services = {decision.policy.key: decision.service for decision in members}
    observer = SimpleNamespace(observe=lambda _policies, at, _deadline: Snapshot(at, services))
    actor = SimpleNamespace(act=lambda *_: ())
    leader = SimpleNamespace(fence=lambda: Fence(0, lambda: True))
    loop = Loop(observer, actor, leader, SimpleNamespace(explain=lambda _: None), now=lambda: 1000.0)
    return loop, loop.tick([decision.policy for decision in members], Deadline.after(10.0, VirtualClock()))


def test_a_controller_without_any_state_moves_nothing_and_remembers_the_gpus():
    pool = gpu_pool({"gpus": 10})
    loop, report = run_loop([member("a", 7, 5)(pool), member("b", 3, 2)(pool)])
    assert [(bounds(plan), share(plan).granted) for plan in report.plans] == [(None, 7), (None, 3)]
    assert loop.states["models/a"].gpu_pool == GpuPoolState(GpuUsage(1, 7, 7))


@pytest.mark.parametrize(("gpus_per_replica", "shrinks"), [(1, True), (None, False)])
def test_a_member_lowers_its_own_replicas_only_if_the_pool_could_grant_them_again(gpus_per_replica, shrinks):
    def shrinking(pool):
        alone = member("a", 4, 1, gpus=Known(GpuUsage(gpus_per_replica, 4, 4)))(pool)
        return replace(alone, plan=replace(alone.plan, resize=ScaleWrite("models", "h", 4, 2, "low load")))

    (plan,) = plans(10, shrinking)
    assert bool(plan.resize) == shrinks


@pytest.mark.parametrize(("replicas", "written"), [(4, (0, 1)), (3, (1, 1))], ids=["no GPU is free", "one is free"])
def test_an_hpas_own_zero_ends_only_within_the_grant(replicas, written):
    live = hpa(0, 9, idle_min_replicas=0, conditions=(Condition("ScaledToZero", True, "ScaledToZero", ""),))
    _, plan = plans(4, member("a", replicas, 1), sleeper(is_called=True, hpa=live))
    assert (bounds(plan), share(plan).wanted) == (written, 1)
