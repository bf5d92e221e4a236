"""A server leaves the ranking only if KEDA will really stop it."""

from dataclasses import replace
from itertools import groupby

import pytest
from support.decide.rule_world import fleet
from support.decide.tables import service
from test_decide_scale_to_zero import INTERVAL, NOBODY, WAITS, play, quiet
from test_sleep_under_keda import DIRECT, OF_ANOTHER, SCALING, at_zero, holds, rules, running, scaled, steps

from trimtab_controller.clients.state_codec import decode_state, encode_state
from trimtab_controller.decide.replicas.plan.scale_to_zero import plan_sleep_and_wake
from trimtab_controller.model.plan import Plan, ReplicaNeed
from trimtab_controller.model.reason import AS_WANTED, WAITING, Code
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.sleep_state import IdleState, SleepBackoff
from trimtab_controller.model.snapshot import Known, ScaleView

CRON = {"type": "cron", "name": "office-hours", "metadata": {"start": "0 8 * * *", "end": "0 18 * * *"}}
RANKED, ANNOUNCED, ZERO = (1, True), (1, False), (0, False)
"""The number, and whether the ranking has servers."""


def beside(other=CRON, *, active=(0, 1), **fields):
    """Return a ScaledObject with KEDA's default periods, whose second trigger is `other`."""
    periods = {"deactivation_seconds": 330.0, "cooldown_seconds": 300.0}
    return Known(replace(scaled(**periods | fields).value, metrics=(DIRECT, other), active_triggers=active))


REPORTED = beside(is_active=True)
UNREPORTED = beside(active=(), is_active=True)
"""As KEDA before 2.19 shows an active second trigger."""
ENDED = beside(active=(0,))


def test_a_server_stays_ranked_while_another_trigger_is_active_and_a_hold_names_it():
    plans, _ = play(lambda _: running(REPORTED), 600.0, of=rules())
    assert set(steps(plans)) == {RANKED}
    assert "office-hours" in holds(plans[-1])[Code.KeptByTrigger]
    assert Code.KeptByTrigger in AS_WANTED


def test_the_number_stays_at_one_until_the_ranking_is_empty_when_the_other_trigger_ends():
    plans, _ = play(lambda seconds: running(REPORTED if seconds < 90.0 else ENDED), 120.0, of=rules())
    assert steps(plans)[5:] == [RANKED, ANNOUNCED, ZERO, ZERO]


@pytest.mark.parametrize(
    ("scaled_object", "last_step"),
    [
        pytest.param(beside(active=(0,)), ZERO, id="only the policy's own trigger"),
        pytest.param(beside(DIRECT), ZERO, id="a second trigger on the same number"),
        pytest.param(beside(OF_ANOTHER), RANKED, id="a trigger on another policy's number"),
        pytest.param(beside(has_scaling_modifiers=True), ZERO, id="a formula decides"),
    ],
)
def test_only_an_independent_trigger_prevents_sleep(scaled_object, last_step):
    plans, _ = play(lambda _: running(scaled_object), 45.0, of=rules())
    assert steps(plans)[-1] == last_step


def test_a_trigger_that_interrupts_the_cooldown_returns_the_servers_and_postpones_the_next_sleep():
    plans, _ = play(lambda seconds: running(REPORTED if seconds in {60.0, 75.0} else ENDED), 360.0, of=rules())
    assert steps(plans)[3:] == [ZERO, (1, False), *[RANKED] * 19, ANNOUNCED]


def test_a_sleeping_service_still_promises_a_wake_beside_an_active_trigger():
    (plan,), _ = play(lambda _: at_zero(REPORTED), 0.0, of=rules())
    assert Code.Asleep in holds(plan)


@pytest.mark.parametrize(("is_active", "ticks"), [(True, 7), (False, 27)], ids=["active", "cooling down"])
def test_the_cooldown_is_awaited_only_if_it_has_begun(is_active, ticks):
    plans, _ = play(lambda _: running(beside(active=(), is_active=is_active)), (ticks + 4) * INTERVAL, of=rules())
    assert steps(plans)[3:] == [*[ZERO] * ticks, (1, False), RANKED]


def test_without_a_report_the_sleep_is_announced_at_growing_intervals_and_no_ranked_server_has_a_zero():
    plans, _ = play(lambda _: running(UNREPORTED), 2700.0, of=rules())
    periods = [len(list(ticks)) for is_ranked, ticks in groupby(bool(p.publish.endpoints) for p in plans) if is_ranked]
    lag_seconds = 2 * INTERVAL  # from the last 0 until the servers are ranked again
    assert [ticks * INTERVAL + lag_seconds for ticks in periods[1:4]] == [300.0, 600.0, 1200.0]
    assert (0, True) not in steps(plans)
    assert "40 min" in holds(plans[-1])[Code.SleepPostponed]
    assert Code.SleepPostponed not in WAITING | AS_WANTED


def with_backoff(seconds, *, since):
    _, memory = play(lambda _: running(UNREPORTED), 0.0, of=rules())
    return replace(memory, replicas=replace(memory.replicas, sleep_backoff=SleepBackoff(since, seconds)))


def test_the_interval_grows_to_at_most_an_hour():
    _, memory = play(lambda _: running(UNREPORTED), 180.0, of=rules(), memory=with_backoff(2400.0, since=-1400.0))
    assert memory.replicas.sleep_backoff.seconds == 3600.0


def test_the_interval_survives_a_restart_and_a_request():
    _, memory = play(lambda _: running(UNREPORTED), 180.0, of=rules())
    restored = decode_state(encode_state("models/m", memory), "models/m", 1195.0)

    def seen(seconds):
        return running(UNREPORTED, **WAITS if seconds == 210.0 else {})

    plans, _ = play(seen, 225.0, of=rules(), memory=restored, start=195.0)
    assert set(steps(plans)) == {RANKED}


@pytest.mark.parametrize(
    ("seen", "scaling"),
    [(at_zero, SCALING), (running, {"scaleTargetRef": SCALING["scaleTargetRef"]})],
    ids=["a real sleep", "removing idleAfter"],
)
def test_the_interval_is_reset_once_it_no_longer_applies(seen, scaling):
    _, memory = play(lambda _: seen(), 0.0, of=rules(scaling=scaling), memory=with_backoff(600.0, since=990.0))
    assert memory.replicas.sleep_backoff is None


def test_a_failed_stop_under_an_hpa_starts_no_backoff():
    plans, memory = play(lambda _: quiet(), 120.0, of=rules(scaling=SCALING | {"scaleTargetRef": {"name": "m"}}))
    assert [plan.publish.asleep for plan in plans[-3:]] == [True, False, False]
    assert memory.replicas.sleep_backoff is None


@pytest.mark.parametrize(
    ("scaled_object", "backoff", "sleeps"),
    [
        pytest.param(ENDED, None, True, id="KEDA would stop it"),
        pytest.param(REPORTED, None, False, id="another trigger is active"),
        pytest.param(UNREPORTED, SleepBackoff(900.0, 300.0), False, id="the last stop did not come"),
    ],
)
def test_a_pool_member_offers_its_gpus_early_only_if_keda_would_stop_it(scaled_object, backoff, sleeps):
    policy = rules(scaling=SCALING | {"idleAfter": "1h"})
    view = service(fleet(0, size=1), policy, hpa=scaled_object, scale=Known(ScaleView(1, 1)), callers=NOBODY)
    state = ReplicasState(sampled=True, idle=IdleState(400.0, 985.0, wanted_by="models/b"), sleep_backoff=backoff)
    plan, state = plan_sleep_and_wake(
        view, state, Plan("models/m", 1000.0, need=ReplicaNeed(1, 8, 0.0, 0.0, 0, 1)), 60.0
    )
    assert (plan.need.may_sleep, state.idle.announced_ticks > 0) == (sleeps, sleeps)
