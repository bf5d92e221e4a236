"""A service sleeps, wakes, pauses and is uninstalled in a closed loop with an HPA or KEDA."""

import pytest

from lab.simulations.life_cycle.player import play
from lab.simulations.life_cycle.scenes import Event, LifeCycleScene, draw_scene
from trimtab_controller.act.bullmq import OutputWriter
from trimtab_controller.act.limit_release import LimitRelease
from trimtab_controller.decide.replicas.plan import keda_metric, scale_to_zero, usage

REQUEST = Event(600, "requests", 20, "1")
SURGE = [Event(at, "requests", 20, "12") for at in range(100, 400, 20)]
PAUSE = Event(30, "pause", 900, "trimtab/paused=true")
OUTAGE = Event(20, "outage", 200)
OFFICE_HOURS = Event(0, "trigger", 1700)
QUEUES = {"own": {"uses_queue": True}, "BullMQ": {"uses_queue": True, "bullmq_version": 6}}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_a_random_life_cycle_has_no_violation(seed):
    assert play(draw_scene(seed)).violations == {}


@pytest.mark.slow
@pytest.mark.parametrize("trigger", ["", "direct", "prometheus"], ids=["HPA", "direct", "prometheus"])
def test_a_service_sleeps_and_wakes_as_often_whoever_sets_its_replicas(trigger):
    outcome = play(LifeCycleScene(trigger=trigger, events=(REQUEST,)))
    assert (outcome.sleeps, outcome.wakes, outcome.violations) == (2, 1, {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "name", "replacement", "events", "violation"),
    [
        (scale_to_zero, "_announce_asleep", lambda plan, *_: plan, (), "stopped"),
        (
            keda_metric,
            "limit_desired",
            lambda _, desired: desired,
            (PAUSE, *SURGE),
            "pause",
        ),
        (usage, "_evidence_of_requests", lambda *_, **__: None, (REQUEST,), "starved"),
        (keda_metric, "may_sleep", lambda _: False, (), "awake"),
    ],
    ids=["stopped", "pause", "starved", "awake"],
)
def test_the_simulator_notices_a_missing_rule(monkeypatch, module, name, replacement, events, violation):
    monkeypatch.setattr(module, name, replacement)
    assert violation in play(LifeCycleScene(events=events)).violations


@pytest.mark.slow
@pytest.mark.parametrize("version", [5, 6])
@pytest.mark.parametrize(
    ("events", "wakes"),
    [
        ((Event(600, "requests", 20, "1"),), 1),
        ((Event(600, "requests", 20, "1 prioritized"),), 1),
        ((Event(600, "requests", 20, "1 delayed"),), 1),
        ((Event(1700, "requests", 20, "1 delayed"),), 0),
        ((Event(500, "queue pause", 1800), REQUEST), 0),
    ],
    ids=["waiting", "prioritized", "due", "not due", "paused"],
)
def test_only_a_bullmq_job_that_can_run_wakes_the_service(version, events, wakes):
    outcome = play(LifeCycleScene(uses_queue=True, bullmq_version=version, events=events))
    assert (outcome.wakes, outcome.violations) == (wakes, {})


@pytest.mark.slow
@pytest.mark.parametrize("queue", QUEUES)
@pytest.mark.parametrize("edit", ["observe", "no concurrency", "removed"])
def test_a_queue_stalls_only_if_its_limit_is_not_released_after_an_edit_and_a_restart(monkeypatch, queue, edit):
    events = (OUTAGE, Event(60, "restart", 60, "killed"), Event(90, "edit", 1800, edit), Event(150, "trigger", 1800))
    scene = LifeCycleScene(second_trigger="last", reports_triggers=True, events=events, **QUEUES[queue])
    assert play(scene).violations == {}
    monkeypatch.setattr(LimitRelease, "release", lambda *_: [])
    assert "stalled" in play(scene).violations


@pytest.mark.slow
def test_the_simulator_notices_a_release_that_overwrites_a_persons_limit(monkeypatch):
    events = (OUTAGE, Event(61, "edit", 1800, "observe"), Event(62, "limit", 0, "3"))
    scene = LifeCycleScene(events=events, **QUEUES["BullMQ"])
    assert play(scene).violations == {}
    release = OutputWriter.release
    monkeypatch.setattr(OutputWriter, "release", lambda self, output, _, limit: release(self, output, (3,), limit))
    assert "overwritten" in play(scene).violations


@pytest.mark.slow
@pytest.mark.parametrize("reports_triggers", [True, False])
def test_a_server_is_unranked_only_if_a_second_trigger_is_ignored(monkeypatch, reports_triggers):
    scene = LifeCycleScene(second_trigger="first", reports_triggers=reports_triggers, events=(OFFICE_HOURS,))
    assert play(scene).violations == {}
    monkeypatch.setattr(keda_metric, "why_keda_would_not_stop", lambda *_: None)
    assert "unranked" in play(scene).violations


@pytest.mark.slow
def test_the_simulator_notices_a_write_for_a_policy_that_was_never_enforced(monkeypatch):
    scene = LifeCycleScene(is_enforced=False, **QUEUES["BullMQ"])
    assert play(scene).violations == {}

    def write_limit(release, *_):
        release._redis.hset("bull:q:meta", "concurrency", 4)
        return []

    monkeypatch.setattr(LimitRelease, "tick", write_limit)
    assert "observe" in play(scene).violations
