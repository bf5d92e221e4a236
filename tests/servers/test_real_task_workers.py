"""Real Celery, RQ and Dramatiq workers, which report no metrics, under a policy with only their backlog."""

import contextlib
from datetime import timedelta

import pytest
from support.eventually import eventually
from support.task_fleet import FRAMEWORKS, INTERVAL_SECONDS, TaskFleet

from lab.task_workers.tasks import PYTHON

MAX_REPLICAS = 3
IDLE_TICKS = 2
SCALING = {"minReplicas": 0, "maxReplicas": MAX_REPLICAS, "idleAfter": f"{IDLE_TICKS * INTERVAL_SECONDS}s"}
BURST_TASKS = 40
"""More than the largest fleet runs and prefetches, so that every pod finds work."""


@pytest.fixture
def start_fleet(tmp_path, monkeypatch):
    if not PYTHON.exists():
        pytest.skip("Celery, RQ and Dramatiq are not installed; run `make test-servers`")
    with contextlib.ExitStack() as stack:
        yield lambda kind: TaskFleet(kind, SCALING, tmp_path, monkeypatch, stack)


def grow(fleet, **options):
    """Offer more tasks than the largest fleet finishes, until it runs. Each task takes one tick."""
    slots = fleet.framework.slots

    def submit(count):
        for _ in range(count):
            fleet.tasks.submit(**options)
        eventually(lambda: len(fleet.tasks.running()) == slots * len(fleet.pods))

    def work():
        fleet.finish_running_tasks()
        submit(slots * MAX_REPLICAS + 1)

    submit(BURST_TASKS)
    fleet.run_until(lambda: len(fleet.pods) == MAX_REPLICAS, work)
    work()


def assert_each_task_ran_once(fleet):
    fleet.finish_all_tasks()
    assert fleet.tasks.repeated() == set()


@pytest.mark.parametrize("kind", FRAMEWORKS)
def test_the_fleet_grows_shrinks_sleeps_and_wakes_without_losing_a_task(start_fleet, kind):
    fleet = start_fleet(kind)
    let_workers_report = fleet.wait_for_heartbeats if kind == "celery" else lambda: None
    grow(fleet)
    fleet.finish_all_tasks()

    fleet.occupy_each_pod()
    fleet.run_until(lambda: len(fleet.pods) <= 1)
    assert len(fleet.interrupted) == MAX_REPLICAS - 1

    for _ in range(IDLE_TICKS + 4):
        let_workers_report()
        fleet.tick()
        assert len(fleet.pods) == 1, "the fleet slept while a task ran"

    fleet.finish_all_tasks()
    fleet.run_until(lambda: not fleet.pods, let_workers_report)

    fleet.tasks.submit()
    fleet.tick()
    assert fleet.pods
    assert_each_task_ran_once(fleet)


def test_celery_tasks_with_a_priority_grow_the_fleet_and_wake_it(start_fleet):
    fleet = start_fleet("celery")
    grow(fleet, priority=5)
    fleet.finish_all_tasks()
    fleet.run_until(lambda: not fleet.pods, fleet.wait_for_heartbeats)

    fleet.tasks.submit(priority=9)
    fleet.tick()
    assert fleet.pods
    assert_each_task_ran_once(fleet)


def test_celery_tasks_with_a_countdown_count_only_once_they_are_due(start_fleet):
    fleet = start_fleet("celery")
    fleet.run_until(lambda: not fleet.pods, fleet.wait_for_heartbeats)

    # Celery sends a countdown as the time at which it ends, which must here be a time of the controller's clock.
    countdown_ticks = 8
    due_at = fleet.clock.now() + timedelta(seconds=countdown_ticks * INTERVAL_SECONDS + 1)
    for _ in range(BURST_TASKS):
        fleet.tasks.submit(eta=due_at.isoformat())
    for _ in range(countdown_ticks):
        fleet.tick()
        assert not fleet.pods

    fleet.tick()
    assert fleet.pods
    fleet.run_until(lambda: len(fleet.pods) > 1, fleet.finish_running_tasks)
    assert_each_task_ran_once(fleet)


def test_a_celery_worker_that_holds_a_task_with_a_countdown_stays_awake(start_fleet):
    fleet = start_fleet("celery")
    fleet.tasks.submit(countdown=3600)
    eventually(lambda: any("received" in line for pod in fleet.pods.values() for line in pod.last_lines()))
    for _ in range(IDLE_TICKS + 4):
        fleet.wait_for_heartbeats()
        fleet.tick()
        assert len(fleet.pods) == 1
