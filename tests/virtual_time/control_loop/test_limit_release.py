"""A limit that no policy steers any more does not stay low, in Trimtab's own queue or in BullMQ."""

import pytest
from virtual_world import REPLICAS

from trimtab.contract import Keys

DEFAULT_LIMIT = 5 * 10
"""`perInstance` for each replica that the HPA may have."""
BULLMQ = {"kind": "bullmq", "queue": "q"}
META = "bull:q:meta"
EDITS = {
    "observe": lambda world: write_chat(world, mode="observe"),
    "no concurrency": lambda world: world.write_chat_policy(concurrency=None),
    "no policy": lambda world: (world.policies / "chat.yaml").unlink(),
}


def write_chat(world, output=BULLMQ, **sections):
    world.write_chat_policy(concurrency={"queue": "chat", "output": output}, **sections)


def limits(world):
    """Return the limit of Trimtab's own queue, and that of BullMQ."""
    return world.redis.get(Keys(world.chat).limit), world.redis.hget(META, "concurrency")


@pytest.fixture
def controller(world):
    """A controller that has stopped both queues, because no server is ready."""
    write_chat(world)
    running = world.start_controller()
    assert limits(world) == (str(5 * REPLICAS),) * 2
    for name in [name for name in world.servers if name.startswith("chat")]:
        world.store.delete("pods", world.namespace, name)
    world.run_ticks(1)
    assert limits(world) == ("0", "0")
    return running


@pytest.mark.slow(except_for=["no policy-restarted", "observe-running"])
@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("edit", EDITS)
def test_both_limits_are_released(world, controller, edit, restarts):
    if restarts:
        controller.kill()
    EDITS[edit](world)
    if restarts:
        world.start_controller()
    else:
        world.run_ticks(1)
    assert limits(world) == (None, str(DEFAULT_LIMIT))


def test_values_that_a_person_has_set_stay(world, controller):
    controller.kill()
    world.redis.set(Keys(world.chat).limit, 1)
    world.redis.hset(META, "concurrency", 1)
    EDITS["observe"](world)
    world.start_controller()
    assert limits(world) == ("1", "1")


@pytest.mark.slow
def test_a_limit_is_released_only_once(world, controller):
    EDITS["observe"](world)
    world.run_ticks(1)
    world.redis.hset(META, "concurrency", 0)
    controller.kill()
    world.start_controller()
    assert limits(world) == (None, "0")


@pytest.mark.slow
def test_nothing_is_written_for_a_policy_that_was_never_enforced(world):
    world.redis.set(Keys(world.chat).limit, 0, ex=600)
    world.redis.hset(META, "concurrency", 0)
    EDITS["observe"](world)
    world.start_controller()
    EDITS["no policy"](world)
    world.run_ticks(1)
    assert limits(world) == ("0", "0")


@pytest.mark.slow
@pytest.mark.usefixtures("controller")
def test_only_the_former_queue_is_released_when_the_output_changes(world):
    write_chat(world, BULLMQ | {"queue": "other"})
    world.run_ticks(1)
    assert limits(world) == ("0", str(DEFAULT_LIMIT))
    assert world.redis.hget("bull:other:meta", "concurrency") == "0"


@pytest.mark.slow
@pytest.mark.usefixtures("controller")
def test_a_renamed_policy_keeps_its_queue_stopped(world):
    text = (world.policies / "chat.yaml").read_text()
    (world.policies / "chat.yaml").write_text(text.replace("metadata:\n  name: chat", "metadata:\n  name: renamed"))
    world.run_ticks(1)
    assert world.seq(f"{world.namespace}/renamed")
    assert limits(world) == (None, "0")


@pytest.mark.slow
def test_an_invalid_file_does_not_count_as_a_removal(world, controller):
    controller.kill()
    world.redis.delete("trimtab:policies:default")
    (world.policies / "chat.yaml").write_text("spec: [")
    world.start_controller()
    assert limits(world) == ("0", "0")


@pytest.mark.slow
@pytest.mark.usefixtures("controller")
def test_a_release_that_fails_is_repeated(world):
    EDITS["no policy"](world)
    world.to_redis.refuse()
    world.run_ticks(1)
    world.to_redis.heal()
    world.run_ticks(3)
    assert limits(world) == (None, str(DEFAULT_LIMIT))
