"""Real Celery, RQ and Dramatiq workers, which report no metrics, under a policy with only their backlog."""

import contextlib
from datetime import timedelta

import pytest
from support.eventually import eventually
from support.task_fleet import CELERY, DRAMATIQ, INTERVAL_SECONDS, RQ, SLOW_CELERY_ACKS_LATE, TaskFleet

from lab.real_servers.rabbitmq import INSTALLATION, RabbitMq
from lab.task_workers.tasks import PYTHON

MAX_REPLICAS = 3
IDLE_TICKS = 2
SCALING = {"minReplicas": 0, "maxReplicas": MAX_REPLICAS, "idleAfter": f"{IDLE_TICKS * INTERVAL_SECONDS}s"}
BURST_TASKS = 40
"""More than the largest fleet runs and prefetches, so that every pod finds work."""


@pytest.fixture(scope="module")
def rabbitmq(tmp_path_factory):
    if not INSTALLATION.is_dir():
        pytest.skip("RabbitMQ is not installed; run `make test-servers`")
    with RabbitMq(tmp_path_factory.mktemp("rabbitmq")) as server:
        yield server


@pytest.fixture
def start_fleet(request, tmp_path, monkeypatch):
    if not PYTHON.exists():
        pytest.skip("Celery, RQ and Dramatiq are not installed; run `make test-servers`")

    def start(workers, broker="redis", scaling=SCALING):
        virtual_host = None
        if broker == "rabbitmq":
            virtual_host = request.getfixturevalue("rabbitmq").add_virtual_host(tmp_path.name)
        return TaskFleet(workers, scaling, tmp_path, monkeypatch, stack, virtual_host=virtual_host)

    with contextlib.ExitStack() as stack:
        yield start


def grow(fleet, **options):
    """Offer more tasks than the largest fleet finishes, until it runs. Each task takes one tick."""
    slots = fleet.workers.slots

    def submit(count):
        for _ in range(count):
            fleet.tasks.submit(**options)
        eventually(lambda: len(fleet.tasks.running()) == slots * len(fleet.consumers))

    def work():
        fleet.finish_running_tasks()
        submit(slots * MAX_REPLICAS + 1)

    submit(BURST_TASKS)
    fleet.run_until(lambda: len(fleet.consumers) == MAX_REPLICAS, work)
    work()


def assert_each_task_ran_once(fleet):
    fleet.finish_all_tasks()
    assert fleet.tasks.repeated() == set()


def wake_with_one_task(fleet, **options):
    """Submit a task to a sleeping fleet, which must start one pod, and no other while that loads."""
    fleet.tasks.submit(**options)
    for _ in range(fleet.workers.load_ticks + 1):
        fleet.tick()
        assert len(fleet.pods) == 1, fleet.describe()


@pytest.mark.parametrize(
    ("workers", "broker"),
    [
        pytest.param(CELERY, "redis", id="Celery on Redis"),
        pytest.param(SLOW_CELERY_ACKS_LATE, "redis", id="slow Celery with acks_late on Redis"),
        pytest.param(SLOW_CELERY_ACKS_LATE, "rabbitmq", id="slow Celery with acks_late on RabbitMQ"),
        pytest.param(RQ, "redis", id="RQ on Redis"),
        pytest.param(DRAMATIQ, "redis", id="Dramatiq on Redis"),
        pytest.param(DRAMATIQ, "rabbitmq", id="Dramatiq on RabbitMQ"),
    ],
)
def test_the_fleet_grows_shrinks_sleeps_and_wakes_without_losing_a_task(start_fleet, workers, broker):
    fleet = start_fleet(workers, broker)
    grow(fleet)
    fleet.finish_all_tasks()

    oldest_pod, *_, newest_pod = fleet.pods
    fleet.occupy(newest_pod)
    fleet.run_until(lambda: len(fleet.pods) < MAX_REPLICAS)
    assert len(fleet.pods) == MAX_REPLICAS - 1, fleet.describe()
    assert fleet.interrupted, "no pod was stopped during a task"

    fleet.occupy(oldest_pod)
    for _ in range(IDLE_TICKS + 4):
        fleet.tick()
        assert oldest_pod in fleet.pods, "the fleet slept while a task ran"

    fleet.finish_all_tasks()
    fleet.run_until(lambda: not fleet.pods)

    wake_with_one_task(fleet)
    assert_each_task_ran_once(fleet)
    assert fleet.problems == []


@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_a_half_idle_fleet_that_acknowledges_late_does_not_grow(start_fleet, broker):
    replicas = 3
    fleet = start_fleet(SLOW_CELERY_ACKS_LATE, broker, {"minReplicas": replicas, "maxReplicas": 10})
    half_of_the_slots = replicas * fleet.workers.slots // 2
    for task_ticks in (1, 1, 8, 1, 8):  # tasks that are shorter and longer than the target
        for _ in range(half_of_the_slots):
            fleet.tasks.submit()
        eventually(lambda: len(fleet.tasks.running()) == half_of_the_slots)
        for _ in range(task_ticks):
            fleet.tick()
            assert len(fleet.pods) == replicas, fleet.describe()
        fleet.finish_running_tasks()
    assert_each_task_ran_once(fleet)
    assert fleet.problems == []


def test_celery_tasks_with_a_priority_grow_the_fleet_and_wake_it(start_fleet):
    fleet = start_fleet(CELERY)
    grow(fleet, priority=5)
    fleet.finish_all_tasks()
    fleet.run_until(lambda: not fleet.pods)

    wake_with_one_task(fleet, priority=9)
    assert_each_task_ran_once(fleet)


def test_celery_tasks_with_a_countdown_count_only_once_they_are_due(start_fleet):
    fleet = start_fleet(CELERY)
    fleet.run_until(lambda: not fleet.pods)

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
    fleet = start_fleet(CELERY)
    fleet.tasks.submit(countdown=3600)
    eventually(lambda: any("received" in line for pod in fleet.pods.values() for line in pod.last_lines()))
    for _ in range(IDLE_TICKS + 4):
        fleet.tick()
        assert len(fleet.pods) == 1
