"""BullMQ's jobs count like those of Trimtab's own queue. `test_bullmq_reader.py` checks the keys against BullMQ."""

import pytest

from lab.cluster.emulator.server import Router

QUEUE = "bull:q"
DISCOVERY = {"resources": [{"name": "deployments", "kind": "Deployment"}]}
HOUR_SCORE = 3600 * 1000 * 0x1000


@pytest.fixture
def controller(world, monkeypatch):
    """Return a function that starts a controller, whose service has no requests and sleeps after 15 s."""
    answer = Router.answer

    def answer_with_discovery(router, request):
        return (200, DISCOVERY) if request.path == "/apis/apps/v1" else answer(router, request)

    monkeypatch.setattr(Router, "answer", answer_with_discovery)
    for server in world.servers.values():
        server.rps = 0.0
    scaling = {"scaleTargetRef": {"name": "chat"}, "minReplicas": 0, "idleAfter": "15s"}
    world.write_chat_policy(concurrency={"output": {"kind": "bullmq", "queue": "q"}}, scaling=scaling)
    return world.start_controller


def replicas(world):
    return world.store.get("deployments", world.namespace, "chat")["spec"]["replicas"]


def holds(controller, world):
    return " ".join(str(hold) for hold in controller.last_plan(world.chat)["holds"])


def now_score(world):
    return int(world.clock.time() * 1000) * 0x1000


JOBS = {
    "waiting": lambda world: world.redis.lpush(f"{QUEUE}:wait", "1"),
    "prioritized": lambda world: world.redis.zadd(f"{QUEUE}:prioritized", {"1": 1}),
    "active": lambda world: world.redis.lpush(f"{QUEUE}:active", "1"),
    "due": lambda world: world.redis.zadd(f"{QUEUE}:delayed", {"1": now_score(world)}),
    "delayed": lambda world: world.redis.zadd(f"{QUEUE}:delayed", {"1": now_score(world) + HOUR_SCORE}),
    "paused": lambda world: (world.redis.hset(f"{QUEUE}:meta", "paused", 1), world.redis.lpush(f"{QUEUE}:wait", "1")),
    "marker": lambda world: world.redis.lpush(f"{QUEUE}:wait", "0:0"),
}


@pytest.mark.slow(except_for=["paused"])
@pytest.mark.parametrize("job", JOBS)
def test_only_jobs_that_can_run_keep_the_service_awake(world, controller, job):
    JOBS[job](world)
    controller()
    world.run_ticks(4)
    assert (replicas(world) == 0) is (job in {"delayed", "paused", "marker"})


@pytest.mark.slow
def test_a_job_wakes_the_service_between_two_ticks(world, controller):
    controller()
    world.run_ticks(4)
    assert (replicas(world), world.redis.hget(f"{QUEUE}:meta", "concurrency")) == (0, "0")
    for name in [name for name in world.servers if name.startswith("chat")]:
        world.store.delete("pods", world.namespace, name)
    world.run_ticks(1)
    JOBS["waiting"](world)
    world.clock.advance(2)
    assert replicas(world) > 0


def test_a_queue_that_cannot_be_read_prevents_sleep_and_a_hold_says_so(world, controller):
    world.redis.set(f"{QUEUE}:wait", "not a list")
    running = controller()
    world.run_ticks(4)
    assert replicas(world) > 0
    assert f"cannot read the BullMQ queue {QUEUE}" in holds(running, world)


@pytest.mark.slow
def test_a_hold_says_that_no_job_can_wake_a_service_whose_queue_cannot_be_read(world, controller):
    running = controller()
    world.run_ticks(4)
    world.redis.set(f"{QUEUE}:wait", "not a list")
    world.run_ticks(1)
    assert "whether a job waits (cannot read the BullMQ queue" in holds(running, world)
