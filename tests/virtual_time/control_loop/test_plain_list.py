"""The controller reads a plain Redis list that a policy names, and warns of one that it does not."""

import pytest
from support.backlog_reading import URGENT, celery_task, heartbeat, prefetch
from test_bullmq_demand import controller, holds, replicas  # noqa: F401 - a fixture

SLEEPING = {"scaleTargetRef": {"name": "chat"}, "minReplicas": 0, "idleAfter": "15s"}


@pytest.fixture
def start(world, controller):  # noqa: F811 - the imported fixture
    world.write_chat_policy(concurrency=None, backlog={"list": "celery"}, scaling=SLEEPING)
    return controller


def run_with_heartbeats(world, ticks, running):
    for _ in range(ticks):
        for pod in ("chat-0", "chat-1", "chat-2"):
            heartbeat(world.redis, f"celery@{pod}", running)
        world.run_ticks(1)


@pytest.mark.slow(except_for=["with a priority"])
@pytest.mark.parametrize("key", ["celery", URGENT], ids=["ordinary", "with a priority"])
def test_an_item_wakes_the_service_between_two_ticks_and_stays_in_its_list(world, start, key):
    start()
    run_with_heartbeats(world, 4, running=0)
    assert replicas(world) == 0
    for name in [name for name in world.servers if name.startswith("chat")]:
        world.store.delete("pods", world.namespace, name)
    world.run_ticks(1)
    world.redis.lpush(key, "task")
    world.clock.advance(2)
    assert (replicas(world), world.redis.llen(key)) == (1, 1)


def test_a_task_that_only_the_heartbeats_show_prevents_sleep(world, start):
    start()
    run_with_heartbeats(world, 4, running=1)
    assert replicas(world) > 0


def test_running_tasks_that_are_acknowledged_late_do_not_wait_in_the_services_queue(world, start):
    prefetch(world.redis, *(celery_task() for _ in range(4)))
    app = start().app
    run_with_heartbeats(world, 2, running=1)
    service = app.once(app.store.policies).snapshot.services[world.chat]
    assert (service.backlog.value.running, service.queue.value.depth, service.queue.value.in_list) == (3, 1, 1)


def test_the_likely_key_is_logged_once(world, start):
    world.redis.lpush("shop:celery", "task")
    running = start()
    world.run_ticks(2)
    (warning,) = running.lines("backlog key")
    assert 'prefix: "shop:"' in warning["message"]


def test_missing_rules_are_logged_once_and_refused_heartbeats_prevent_sleep(world, start, virtual_redis, tmp_path):
    rules = "(%R~celery* %R~unacked +llen +lindex +eval_ro +hlen +hscan +watch +multi +exec)"
    world.redis.execute_command("ACL SETUSER", "reader", "on", ">password", "+@connection", "+cluster|slots", rules)
    (tmp_path / "url").write_text(virtual_redis.url.replace("://", "://reader:password@"))
    backlog = {"celery": "celery", "urlFile": str(tmp_path / "url")}
    world.write_chat_policy(
        concurrency=None, signals=None, instances=None, slo={"latency": "1m"}, backlog=backlog, scaling=SLEEPING
    )
    try:
        running = start()
        run_with_heartbeats(world, 4, running=0)
    finally:
        world.redis.acl_deluser("reader")
    (warning,) = running.lines("backlog access")
    assert "+smembers" in warning["message"]
    assert replicas(world) > 0
    assert "refuses the subscription" in holds(running, world)


def test_a_key_of_another_type_prevents_sleep_and_a_hold_says_so(world, start):
    world.redis.set("celery", "not a list")
    running = start()
    world.run_ticks(4)
    assert replicas(world) > 0
    assert "cannot read the Redis list celery" in holds(running, world)
    assert "cannot read the Redis list celery" in str(running.lines("problem"))
    assert "is not a list; name the list" in str(running.lines("problem"))


@pytest.mark.parametrize(
    ("backlog", "is_list", "warns"),
    [
        pytest.param(None, True, True, id="not named"),
        pytest.param({"list": "chat"}, True, False, id="named"),
        pytest.param(None, False, False, id="not a list"),
    ],
)
def test_a_list_with_the_name_of_the_queue_is_reported_with_its_length(world, backlog, is_list, warns):
    world.write_chat_policy(backlog=backlog)
    (world.redis.lpush if is_list else world.redis.sadd)("chat", *range(987))
    running = world.start_controller()
    assert ("987 items wait in the plain Redis list chat" in str(world.log.lines)) == warns
    assert running.lines("problem") == []
