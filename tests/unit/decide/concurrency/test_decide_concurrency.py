"""The queue's concurrency limit per tick, from the value in Redis to the value that is published."""

from dataclasses import replace

import pytest
from support.decide.decide_world import (
    NOTHING,
    change,
    hold,
    instance,
    policy,
    published,
    queue,
    remember,
    snapshot,
)

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Absent, Stale
from trimtab_controller.model.snapshot import Known, Published, QueueView, Unknown
from trimtab_controller.model.state import ConcurrencyState

SLO = {"latency": "500ms"}
STATIC = policy(concurrency={"perInstance": 5, "min": 2, "max": 30}, slo=SLO)
ADAPTIVE = policy(concurrency={"perInstance": 5, "min": 2, "max": 300, "adaptive": True})
FOUR = [instance(n) for n in "abcd"]
EIGHT = [instance(n) for n in "abcdefgh"]
SLOW = [instance(n, latency=0.9) for n in "abcd"]
SLO_NEAR = [instance(n, latency=0.45) for n in "abcd"]


def ticks(instances, limit, *, rules=STATIC, ready=None, count=1, seconds=15.0, **fields):
    """The limits after each of so many ticks, from one that stands; `ready` instances were there when it was set."""
    memory, limits = remember(concurrency=ConcurrencyState(limit if ready else None, ready)), []
    for i in range(count):
        service = snapshot(instances, at=1000.0 + seconds * i, **{"published": published(limit), **fields})
        plan, memory = decide(rules, service, memory)
        limit = plan.publish.limit
        limits.append(limit)
    return limits


@pytest.mark.parametrize(
    ("instances", "limit", "options", "expected"),
    [
        pytest.param(FOUR, None, {}, [20], id="five per ready instance"),
        pytest.param(FOUR * 3, None, {}, [30], id="never above max"),
        pytest.param([*FOUR, instance("e", ready=False)], None, {}, [20], id="not ready does not count"),
        pytest.param([instance(n, ready=None) for n in "ab"], None, {}, [10], id="without Kubernetes data count"),
        pytest.param([instance("a", ready=False)], None, {}, [None], id="none ready: nothing to set it from"),
        pytest.param([instance("a", ready=False)], 20, {"ready": 4}, [20], id="none ready any more: it stands"),
        pytest.param(FOUR, 12, {"count": 9}, [15] * 4 + [19] * 4 + [20], id="back in steps of a quarter, one a window"),
        pytest.param(EIGHT, 10, {"ready": 4, "rules": ADAPTIVE}, [20], id="more ready: up in proportion"),
        pytest.param(FOUR[:2], 20, {"ready": 4}, [10], id="fewer ready: down at once"),
        pytest.param(FOUR[:2], 60, {"ready": 4, "rules": ADAPTIVE}, [30], id="fewer ready: down in proportion"),
        pytest.param(FOUR, 40, {}, [20], id="above what the policy grants"),
        pytest.param(SLOW, 20, {"count": 3}, [20, 14, 14], id="too slow on two ticks: a step down"),
        pytest.param(SLOW, 20, {"count": 40}, [20, *[14] * 4, *[20] * 35], id="as slow after a window: undone"),
        pytest.param(SLO_NEAR, 20, {"count": 9}, [20] * 9, id="near the SLO it stays"),
        pytest.param(SLO_NEAR, 16, {"count": 6}, [16, *[18] * 4, 20], id="near the SLO, it comes back in small steps"),
        pytest.param([instance(n, errors=1.0) for n in "abcd"], 20, {"count": 40}, [20] * 40, id="an outage"),
        pytest.param([instance(n, rate=None, latency=0.9) for n in "abcd"], 20, {"count": 2}, [20, 14], id="no rate"),
        pytest.param(SLOW, 20, {"count": 9, "queue": queue(0, 3)}, [20] * 9, id="slow, but the limit does not bind"),
        pytest.param(
            [instance("a", latency=0.45, extra={Signal.LATENCY_QUANTILE: 0.9})],
            5,
            {"count": 2},
            [5, 4],
            id="quantile before mean",
        ),
        pytest.param(
            [instance("a", latency=9.0, rate=0.1), instance("b", rate=20)], 10, {"count": 2}, [10, 10], id="by rate"
        ),
        pytest.param([instance(n, rate=0.0, latency=Absent("idle")) for n in "ab"], 8, {}, [10], id="idle is calm"),
    ],
)
def test_concurrency_limit_follows_load_and_ready_instances(instances, limit, options, expected):
    assert ticks(instances, limit, **options) == expected


@pytest.mark.parametrize(
    ("instances", "fields", "says"),
    [
        pytest.param(SLOW, {"metrics_problem": "refused"}, "Prometheus: refused", id="metrics down"),
        pytest.param(SLOW, {"instances_complete": False}, "not every instance", id="instances unknown"),
        pytest.param([*SLOW[:3], instance("d", latency=Stale(0.9, 90.0))], {}, "time from d", id="stale"),
        pytest.param([*SLOW[:3], instance("d", latency=Absent("x"))], {}, "time from d", id="absent"),
    ],
)
@pytest.mark.parametrize("rules", [STATIC, ADAPTIVE], ids=["static", "adaptive"])
def test_missing_data_never_lowers_the_limit_and_undoes_earlier_decreases(instances, fields, says, rules):
    assert ticks(instances, 20, ready=4, rules=rules, count=20, **fields) == [20] * 20
    assert ticks(instances, 10, ready=4, rules=rules, count=20, **fields)[-1] == 20
    stands = remember(concurrency=ConcurrencyState(20, 4))
    plan, _ = decide(rules, snapshot(instances, published=published(20), **fields), stands)
    assert says in hold(plan, "limit").reason


def test_learned_limit_survives_missing_data():
    assert ticks(FOUR, 90, ready=4, rules=ADAPTIVE, count=40, metrics_problem="refused") == [90] * 40


def test_limit_follows_removed_pods_during_a_metrics_outage():
    dark = [instance(n, rate=None, cpu=None, latency=None) for n in "ab"]
    assert ticks(dark, 20, ready=4, metrics_problem="refused") == [10]


def test_current_limit_is_republished_when_nothing_is_known():
    assert decide(STATIC, snapshot([], instances_complete=False), NOTHING)[0].publish.limit is None
    assert ticks([], 7, instances_complete=False) == [7]


def test_last_limit_is_used_while_redis_is_unavailable():
    service = snapshot(FOUR, published=Unknown("down"))
    assert decide(STATIC, service, remember(concurrency=ConcurrencyState(12, 4)))[0].publish.limit == 15


def test_limit_change_reason_includes_latency_and_slo():
    memory = remember(concurrency=ConcurrencyState(20, 4, slow_periods=1))
    plan, _ = decide(STATIC, snapshot(SLOW, queue=queue(3, 20), published=published(20)), memory)
    assert plan.sentence() == "limit 20 -> 14 (mean latency 0.9 s is over the SLO 0.5 s)"


@pytest.mark.parametrize("has_counters", [False, True], ids=["at each tick", "each second"])
def test_hold_explains_why_the_limit_is_not_lowered_further(has_counters):
    rules = policy(concurrency={"adaptive": True}, slo=SLO)
    view = Known(QueueView(9, 4, has_counters=has_counters))
    plan, _ = decide(rules, snapshot(SLOW, published=published(4), queue=view), remember())
    assert plan.publish.limit == 4
    assert hold(plan, "limit").reason == (
        "not below one request for each of 4 ready instances; mean latency 0.9 s is over the SLO 0.5 s"
    )


@pytest.mark.parametrize(
    ("sections", "expected"),
    [
        pytest.param({}, 20, id="unset"),
        pytest.param({"slo": {"errors": 0.05}}, 20, id="only errors"),
        pytest.param({"slo": {"latency": "10s"}}, 20, id="met"),
        pytest.param({"slo": SLO}, 14, id="missed"),
        pytest.param({"signals": {"preset": "vllm"}}, 20, id="assumed for an LLM"),
        pytest.param({"signals": {"preset": "vllm"}, "slo": {"ttft": "2s"}}, 14, id="missed by an LLM"),
    ],
)
def test_only_a_configured_latency_target_lowers_the_limit(sections, expected):
    servers = [instance(n, latency=4.0, extra={Signal.TTFT: 3.0, Signal.ITL: 0.05}) for n in "abcd"]
    rules = policy(concurrency={"perInstance": 5}, **sections)
    assert min(ticks(servers, 20, rules=rules, count=20, queue=queue(30, 20))) == expected
    assert ticks(servers, 10, rules=rules, count=30, queue=queue(30, 20))[-1] == 20


def test_a_limit_that_was_never_lowered_gets_no_advice_and_no_hold_without_an_slo():
    def held(**sections):
        rules = policy(concurrency={"perInstance": 1}, **sections)
        return hold(decide(rules, snapshot(SLOW, published=published(4)), NOTHING)[0], "limit")

    assert held() is None
    assert held(slo=SLO).reason.endswith("4 ready instances; mean latency 0.9 s is over the SLO 0.5 s")


BUSY = {"rules": ADAPTIVE, "count": 9, "queue": queue(50, 400)}


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        pytest.param({}, 39, id="grows by a step a window"),
        pytest.param({"errors": 1.0}, 20, id="not in an outage"),
        pytest.param({"extra": {Signal.MEMORY: 0.95}}, 20, id="not while memory is nearly full"),
    ],
)
def test_adaptive_limit_without_counters_grows_while_it_is_saturated(more, expected):
    assert ticks([instance(n, **more) for n in "abcd"], 20, **BUSY)[-1] == expected


def test_tick_republishes_the_limiters_value_with_its_reason():
    said = Known(Published(1, 1, 17, limit_reason="the limit binds, and the SLO has room"))
    memory = remember(concurrency=ConcurrencyState(20, 4))
    service = snapshot(SLOW, published=said, queue=Known(QueueView(9, 17, has_counters=True)))
    plan, memory = decide(ADAPTIVE, service, memory)
    assert (plan.publish.limit, plan.publish.limit_carried) == (17, True)
    moved = change(plan, "limit")
    assert (moved.before, moved.after, moved.reason) == (20, 17, "the limit binds, and the SLO has room")
    assert change(decide(ADAPTIVE, replace(service, at=1015.0), memory)[0], "limit") is None
    assert decide(STATIC, service, memory)[0].publish.limit_carried is False


def test_unreadable_queue_neither_lowers_the_limit_nor_restores_an_old_one():
    unread = {"published": published(20), "queue": Unknown("refused")}
    assert ticks(SLOW, 20, ready=4, count=9, **unread) == [20] * 9
    plan, _ = decide(ADAPTIVE, snapshot(SLOW, **unread), remember(concurrency=ConcurrencyState(20, 4)))
    assert (plan.publish.limit, plan.publish.limit_carried) == (20, True)


@pytest.mark.parametrize(("instances", "expected"), [(FOUR, 20), (FOUR * 3, 30), ([], None)])
def test_default_limit_is_published_with_the_limit(instances, expected):
    plan, _ = decide(STATIC, snapshot(instances), NOTHING)
    assert (plan.publish.default_limit, plan.publish.queue) == (expected, "model_requests")


def test_default_limit_uses_the_last_known_instances():
    memory = remember(concurrency=ConcurrencyState(17, 3))
    assert decide(STATIC, snapshot([], instances_complete=False), memory)[0].publish.default_limit == 15


@pytest.mark.parametrize(
    ("rules", "limit"),
    [
        ({"perInstance": 128}, 512),
        ({"perInstance": 256, "adaptive": True}, 1024),
        ({"perInstance": 5, "min": 500}, 500),
        ({"perInstance": 128, "max": 200}, 200),
    ],
)
def test_only_a_max_that_the_policy_states_caps_the_base_limit(rules, limit):
    assert ticks(FOUR, None, rules=policy(concurrency=rules)) == [limit]


@pytest.mark.parametrize(("per_instance", "ceiling"), [(5, 200), (128, 2048)])
def test_an_adaptive_limit_without_max_stops_at_a_ceiling_that_is_reported_while_it_binds(per_instance, ceiling):
    rules = policy(concurrency={"perInstance": per_instance, "adaptive": True})
    assert ticks(FOUR, None, rules=rules, count=40, seconds=60.0, queue=queue(9, 5000))[-1] == ceiling

    def held(in_flight):
        service = snapshot(FOUR, published=published(ceiling), queue=queue(0, in_flight))
        return hold(decide(rules, service, remember(concurrency=ConcurrencyState(ceiling, 4)))[0], "limit")

    assert f"{ceiling}; set concurrency.max" in held(ceiling).reason
    assert held(1) is None


@pytest.mark.parametrize(
    ("concurrency", "start", "jobs", "expected"),
    [
        pytest.param({"perInstance": 1}, 4, 0, 4, id="one slot"),
        pytest.param({"perInstance": 1, "adaptive": True}, 4, 0, 4, id="one slot, adaptive"),
        pytest.param({"perInstance": 1, "max": 3}, 3, 0, 3, id="the policy states less"),
        pytest.param({"perInstance": 4}, 16, 16, 16, id="jobs"),
        pytest.param({"perInstance": 4}, 8, 8, 16, id="jobs under a lowered limit"),
        pytest.param({"perInstance": 4}, 16, 0, 11, id="no job runs"),
    ],
)
def test_latency_leaves_no_server_idle_and_no_slot_unused_by_jobs(concurrency, start, jobs, expected):
    rules = policy(concurrency=concurrency, slo=SLO)
    limits = ticks(SLOW, start, rules=rules, count=20, queue=queue(9, start - jobs), jobs=queue(0, jobs))
    assert min(limits) == expected


def test_a_trial_of_slow_requests_also_waits_for_those_that_began_before_it():
    servers = [instance(n, latency=30.0) for n in "abcd"]
    assert ticks(servers, 20, count=8) == [20, *[14] * 6, 20]
