"""Scale to zero, tick by tick: when an idle service sleeps and what wakes it."""

from dataclasses import replace

import pytest
from support.decide.decide_world import hold, hpa, instance, policy, published, queue, scale, snapshot

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.replicas_state import CrashEpisode, CrashState, RecentDemandState, ReplicasState
from trimtab_controller.model.sample import Absent
from trimtab_controller.model.snapshot import Callers, Known, Unknown
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.traffic import Traffic

INTERVAL, IDLE_AFTER = 15.0, 600.0
MARK = {"trimtab/asleep": "2026-12-23T00:10:00Z"}
NOBODY = Known(Callers())
RULES = {"scaleTargetRef": {"name": "m"}, "minReplicas": 0, "maxReplicas": 4, "idleAfter": "10m"}


def rules(**scaling):
    return policy(routing={}, concurrency={}, scaling={**RULES, **scaling})


def quiet(**fields):
    """One ready server that nobody uses."""
    given = {"hpa": hpa(1, 4), "scale": scale(1), "queue": queue(), "published": published(5, {"a": 1.0})}
    rows = fields.pop("rows", [instance("a", rate=0.0, latency=None, errors=None, extra={Signal.IN_FLIGHT: 0.0})])
    return snapshot(rows, **{**given, "ready_pods": 1, "callers": NOBODY, **fields})


def asleep(**fields):
    return quiet(**{"rows": [], "scale": scale(0), "hpa": hpa(1, 4, annotations=MARK), "ready_pods": 0, **fields})


def play(seen, seconds, of=None, memory=None, start=0.0):
    """Ticks for so long; `seen` gives the snapshot of an instant. The plans, and what is remembered."""
    memory, plans = memory or PolicyState(), []
    for tick in range(int(seconds / INTERVAL) + 1):
        at = 1000.0 + start + tick * INTERVAL
        plan, memory = decide(of or rules(), replace(seen(at - 1000.0), at=at), memory)
        plans.append(plan)
    return plans, memory


def stopped(plans):
    """The ticks in which replicas go to 0."""
    return [place for place, plan in enumerate(plans) if plan.scale is not None and plan.scale.after == 0]


def test_sleep_is_published_one_tick_before_the_replicas_stop():
    plans, _ = play(lambda _: quiet(), 900.0)
    last = int(IDLE_AFTER / INTERVAL)
    assert [plan.publish.asleep for plan in plans[last - 1 : last + 2]] == [False, True, True]
    assert stopped(plans)[0] == last + 1
    assert plans[last].publish.endpoints == ()
    assert plans[last].publish.limit == 0
    assert "scales to zero after 600 s" in hold(plans[4], "replicas").reason


def test_sleep_flag_is_cleared_soon_if_scaling_to_zero_fails():
    """As where a Role forbids it: the replicas stay as they are."""
    plans, _ = play(lambda _: quiet(), 2.0 * IDLE_AFTER)
    last = int(IDLE_AFTER / INTERVAL)
    assert stopped(plans) == [last + 1, last + 2, last + 3, last + 4]
    assert [plan.publish.asleep for plan in plans[last : last + 6]] == [True] * 5 + [False]


def test_sleep_is_announced_again_after_a_data_gap():
    """They were open meanwhile, and may have sent something."""
    gap = IDLE_AFTER + INTERVAL
    plans, _ = play(lambda t: quiet(callers=Unknown("no answer")) if t == gap else quiet(), 900.0)
    last = int(gap / INTERVAL)
    assert [plan.publish.asleep for plan in plans[last - 1 : last + 2]] == [True, False, True]
    assert stopped(plans)[0] == last + 2


BUSY = {"rate": 0.1, "latency": 0.1}


@pytest.mark.slow(except_for=["a client uploads one"])
@pytest.mark.parametrize(
    "use",
    [
        pytest.param({"traffic": Known(Traffic(transfers=1))}, id="a client uploads one"),
        pytest.param({"rows": [instance("a", **BUSY)]}, id="a request was finished"),
        pytest.param({"rows": [instance("a", rate=0.0, extra={Signal.IN_FLIGHT: 1.0})]}, id="a server has one inside"),
        pytest.param({"callers": Known(Callers(in_flight=1.0))}, id="a client has one in flight"),
        pytest.param({"callers": Known(Callers(wait=True))}, id="somebody waits"),
        pytest.param({"queue": queue(depth=1)}, id="one waits in the queue"),
        pytest.param({"queue": queue(in_flight=1)}, id="a worker has one"),
    ],
)
def test_one_request_resets_the_idle_timer_even_after_sleep_is_announced(use):
    for at in (300.0, IDLE_AFTER + INTERVAL):
        plans, _ = play(lambda t, at=at: quiet(**use) if t == at else quiet(), 900.0)
        assert not [tick for tick in stopped(plans) if tick * INTERVAL < at + IDLE_AFTER]
        assert not plans[int(at / INTERVAL)].publish.asleep


DARK = Absent("no series answered")


@pytest.mark.slow
@pytest.mark.parametrize(
    "gap",
    [
        pytest.param({"metrics_problem": "no answer"}, id="Prometheus is away"),
        pytest.param({"rows": [instance("a", rate=DARK, latency=None, errors=None)]}, id="no request rate"),
        pytest.param({"callers": Unknown("no answer")}, id="Redis is away"),
        pytest.param({"queue": Unknown("no answer")}, id="the queue is not known"),
        pytest.param({"instances_complete": False}, id="not all servers are known"),
        pytest.param({"rows": [], "ready_pods": 0}, id="no server is ready"),
    ],
)
def test_missing_data_does_not_count_as_idle(gap):
    plans, _ = play(lambda _: quiet(**gap), 1200.0)
    assert not stopped(plans)
    plans, _ = play(lambda t: quiet(**gap) if t == 300.0 else quiet(), 900.0)
    assert stopped(plans), "one tick without data hides nothing that rates of a whole minute would not show"
    plans, _ = play(lambda t: quiet(**gap) if 300.0 <= t < 400.0 else quiet(), 900.0)
    assert not stopped(plans), "a longer gap may hide a request"


@pytest.mark.slow(except_for=["paused in"])
@pytest.mark.parametrize(
    ("stands", "sleeps"),
    [
        pytest.param({"hpa": hpa(1, 4, paused="true")}, False, id="paused"),
        pytest.param({"hpa": hpa(1, 4, paused="in")}, False, id="paused in"),
        pytest.param({"hpa": hpa(1, 4, paused="out")}, True, id="paused out"),
        pytest.param({"hpa": hpa(1, 4, foreign_owner="somebody")}, False, id="another's"),
        pytest.param({"hpa": hpa(1, 4, adopted=False)}, False, id="not adopted yet"),
        pytest.param({"others": frozenset("a")}, False, id="a canary serves"),
    ],
)
def test_service_sleeps_only_when_nothing_blocks_scale_to_zero(stands, sleeps):
    plans, _ = play(lambda _: quiet(**stands), 900.0)
    assert bool(stopped(plans)) == sleeps
    assert any(plan.publish.asleep for plan in plans) == sleeps


WAITS = {"callers": Known(Callers(wait=True))}


@pytest.mark.parametrize(
    ("stands", "after"),
    [
        pytest.param(WAITS, 1, id="somebody waits"),
        pytest.param({"queue": queue(depth=3)}, 1, id="the queue has work"),
        pytest.param({**WAITS, "hpa": hpa(3, 4, annotations=MARK)}, 3, id="with the HPA's minReplicas"),
        pytest.param({**WAITS, "metrics_problem": "no answer"}, 1, id="while Prometheus is away"),
        pytest.param({}, None, id="nobody waits"),
        pytest.param({"callers": Unknown("no answer")}, None, id="not known who waits"),
        pytest.param({**WAITS, "hpa": hpa(1, 4)}, None, id="a person has put it there"),
        pytest.param({**WAITS, "hpa": hpa(1, 4, annotations=MARK, paused="true")}, None, id="paused"),
        pytest.param({**WAITS, "hpa": hpa(1, 4, annotations=MARK, paused="out")}, None, id="paused out"),
        pytest.param({**WAITS, "hpa": hpa(1, 4, annotations=MARK, paused="in")}, 1, id="paused in"),
    ],
)
def test_sleeping_service_wakes_only_on_a_wake_trigger(stands, after):
    (plan,), _ = play(lambda _: asleep(**stands), 0.0)
    assert (plan.scale and plan.scale.after) == after
    wakes = after is not None or stands == {} or ("callers" in stands and stands["callers"] != WAITS["callers"])
    assert plan.publish.asleep == wakes, "clients wait only where that is worth it"


def test_ranking_is_republished_every_tick_during_a_cold_start():
    """Redis may have lost it."""
    comes = [instance("a", ready=False, rate=None, cpu=None, latency=None, errors=None)]
    (plan,), _ = play(lambda _: quiet(rows=comes, ready_pods=0, published=Known(None)), 0.0)
    assert (plan.publish.endpoints, plan.publish.limit, plan.publish.asleep) == ((), 0, True)


def test_removing_idle_after_wakes_the_service_and_disables_sleep():
    plain = rules(idleAfter=None, minReplicas=1)
    (plan,), _ = play(lambda _: asleep(), 0.0, of=plain)
    assert plan.scale.after == 1
    plans, memory = play(lambda _: quiet(), 1200.0, of=plain)
    assert not stopped(plans)
    assert memory.replicas.idle is None


@pytest.mark.slow
def test_manual_scale_up_of_a_sleeping_service_is_respected():
    _, memory = play(lambda _: asleep(), 3600.0)
    awake = {"hpa": hpa(1, 4, annotations=MARK)}
    plans, _ = play(lambda _: quiet(**awake), 300.0, memory=memory, start=3615.0)
    assert not stopped(plans)
    assert plans[0].scale.before == plans[0].scale.after == 1, "only the mark goes"


def test_schedule_prevents_sleep_and_wakes_the_service():
    day = [{"name": "day", "from": "00:00", "to": "24:00", "timezone": "UTC", "minReplicas": 2}]
    plans, _ = play(lambda _: quiet(), 1200.0, of=rules(schedules=day))
    assert not stopped(plans)
    (plan,), _ = play(lambda _: asleep(), 0.0, of=rules(schedules=day))
    assert plan.scale.after == 2


def test_new_leader_continues_from_the_previous_sleep_state():
    _, memory = play(lambda _: quiet(), 300.0)
    plans, _ = play(lambda _: quiet(), 600.0, memory=memory, start=345.0)
    assert stopped(plans)[0] * INTERVAL + 345.0 <= IDLE_AFTER + 2 * INTERVAL
    plans, _ = play(lambda _: quiet(), 300.0, memory=PolicyState(), start=345.0)
    assert not stopped(plans), "one without a memory begins anew"


def test_a_sleep_that_is_undone_before_the_next_tick_restarts_idle_after():
    plans, memory = play(lambda _: quiet(), IDLE_AFTER + INTERVAL)
    assert stopped(plans) == [len(plans) - 1]
    start = IDLE_AFTER + 2 * INTERVAL
    for after_sync in (hpa(1, 4, annotations=MARK), hpa(1, 4, adopted=False)):
        plans, _ = play(
            lambda t, first=after_sync: quiet(hpa=first) if t == start else quiet(), 900.0, memory=memory, start=start
        )
        assert plans[0].scale.is_undone
        assert not plans[0].publish.asleep
        assert stopped(plans)[0] * INTERVAL > IDLE_AFTER


@pytest.mark.parametrize(
    ("found", "wakes"),
    [
        pytest.param(hpa(1, 4, adopted=False), True, id="replaced"),
        pytest.param(Known(None), True, id="deleted"),
        pytest.param(hpa(1, 4, annotations={"trimtab/sleep-record": "{}"}), False, id="only the mark was removed"),
        pytest.param(hpa(1, 4, adopted=False, paused="true"), False, id="replaced and paused"),
        pytest.param(hpa(1, 4, foreign_owner="somebody"), False, id="replaced by another controller's"),
        pytest.param(hpa(1, 4, annotations={**MARK, "trimtab/sleep-record": "[1"}), True, id="invalid record"),
    ],
)
def test_stored_sleep_state_survives_loss_of_the_hpa_annotations(found, wakes):
    _, memory = play(lambda _: asleep(), 0.0)
    (plan,), _ = play(lambda _: asleep(hpa=found, **WAITS), 0.0, memory=memory, start=INTERVAL)
    assert (plan.scale is not None and plan.scale.after == 1) == wakes


def test_an_observing_policy_does_not_claim_the_sleep_of_another_installation():
    _, memory = play(lambda _: asleep(), 0.0, of=policy(mode="observe", scaling=RULES))
    assert memory.replicas.asleep is None


@pytest.mark.parametrize("unread", ["scale", "hpa"])
@pytest.mark.parametrize("is_ready", [False, True], ids=["starting", "serving"])
def test_a_failed_read_neither_ends_nor_begins_a_cold_start(unread, is_ready):
    service = quiet(rows=[instance("a", ready=is_ready)], ready_pods=None, **{unread: Unknown("timeout")})
    plan, _ = decide(rules(), service, PolicyState())
    assert plan.publish.asleep is not is_ready


def test_a_raised_minimum_is_reset_before_the_replicas_stop():
    plans, _ = play(lambda _: quiet(hpa=hpa(4, 4), scale=scale(4)), 60.0, of=rules(idleAfter="30s"))
    assert plans[stopped(plans)[0] - 1].hpa.after.min_replicas == 1


def test_a_minimum_that_is_still_raised_during_a_sleep_is_reset_at_once():
    plans, _ = play(lambda _: asleep(hpa=hpa(4, 4, annotations=MARK)), INTERVAL)
    assert plans[-1].hpa.after.min_replicas == 1


@pytest.mark.parametrize(
    "before",
    [
        pytest.param({"crashes": CrashState(episode=CrashEpisode(990.0, 2, 1.0))}, id="crashes"),
        pytest.param({"recent_demand": RecentDemandState(stabilized_replicas=4, raised_at=990.0)}, id="a recent peak"),
    ],
)
def test_one_request_wakes_one_replica_whatever_was_needed_before_the_sleep(before):
    memory = PolicyState(replicas=ReplicasState(sampled=True, **before))
    (wake,), memory = play(lambda _: asleep(queue=queue(1)), 0.0, memory=memory)
    plans, _ = play(lambda _: quiet(queue=queue(0, 1)), 30.0, memory=memory, start=INTERVAL)
    assert wake.scale.after == 1
    assert {plan.desired_replicas for plan in plans} == {1}
    assert not any(plan.hpa and plan.hpa.after.min_replicas > 1 for plan in plans)


@pytest.mark.parametrize(("waiting", "grows"), [(1, False), (5, False), (6, True)])
def test_a_cold_start_adds_replicas_only_for_requests_that_the_first_cannot_take(waiting, grows):
    _, memory = play(lambda _: quiet(), 0.0)
    plans, _ = play(lambda _: quiet(rows=[], ready_pods=0, queue=queue(waiting)), 45.0, memory=memory, start=INTERVAL)
    assert any(plan.hpa and plan.hpa.after.min_replicas > 1 for plan in plans) == grows
