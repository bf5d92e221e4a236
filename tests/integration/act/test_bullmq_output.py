"""The limit is written to a real BullMQ queue, whose workers respect and follow it."""

import asyncio
import contextlib
from pathlib import Path

import pytest
from bullmq import Queue, Worker
from support.eventually import PATIENCE_SECONDS, eventually
from support.redis_lab import RedisServer

from lab.ports import free_port
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, Unreachable
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.act.actor import Actor
from trimtab_controller.act.bullmq import OutputWriter
from trimtab_controller.clients.redis import connect
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import Plan, Publish

pytestmark = pytest.mark.integration

SUPPORT = Path(__file__).parents[2] / "support"


def make_policy(name="svc", mode="enforce", **output):
    return LoadPolicy.model_validate(
        {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": name, "namespace": "models"},
            "spec": {
                "mode": mode,
                "instances": {"selector": {"service": name}},
                "signals": {"preset": "fastapi"},
                "concurrency": {"output": output},
            },
        }
    )


@pytest.fixture
def server(tmp_path):
    with RedisServer(tmp_path / "redis") as server:
        yield server


@pytest.fixture
def settings(server):
    return Settings(redis_url=server.url, redis_timeout_seconds=PATIENCE_SECONDS)


@pytest.fixture
def writer(settings):
    with contextlib.closing(connect(settings)) as redis, contextlib.closing(OutputWriter(settings, redis)) as writer:
        yield writer


def write(writer, policy, limit):
    (outcome,) = writer.write(policy, limit)
    return outcome


# BullMQ

BULLMQ = {"kind": "bullmq", "queue": "inference"}


def test_bullmq_workers_keep_to_the_limit_and_follow_it(server, writer):
    """One worker that would run 20 jobs at once, through a limit of 3, then of 7, then a pause."""
    policy = make_policy(**BULLMQ)

    async def scenario():
        running, most, done, wanted = 0, 0, 0, 3

        async def handler(_job, _token):
            nonlocal running, most, done
            running += 1
            most = max(most, running)
            while most < wanted:  # noqa: ASYNC110 - until the others are there, however busy the machine is
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.05)
            running -= 1
            done += 1

        async def reach(count):
            async with asyncio.timeout(PATIENCE_SECONDS):
                while done < count:  # noqa: ASYNC110 - as in the balancer's tests
                    await asyncio.sleep(0.01)

        queue = Queue("inference", {"connection": server.url})
        assert write(writer, policy, 3).result is Result.DONE
        assert await queue.getGlobalConcurrency() == 3
        for _ in range(9):
            await queue.add("job", {})
        worker = Worker("inference", handler, {"connection": server.url, "concurrency": 20, "drainDelay": 1})
        await reach(9)
        assert most == 3
        assert write(writer, policy, 7).result is Result.DONE
        wanted = 7
        for _ in range(14):
            await queue.add("job", {})
        await reach(23)
        assert most == 7
        write(writer, policy, 0)
        await queue.add("job", {})
        await asyncio.sleep(1.0)  # nothing may happen in this time
        assert done == 23
        write(writer, policy, 1)
        await reach(24)
        await worker.close(force=True)
        await queue.close()

    asyncio.run(scenario())


def test_bullmq_limit_is_written_only_when_it_differs(server, writer):
    policy = make_policy(**BULLMQ)
    first = write(writer, policy, 5)
    assert first.result is Result.DONE
    assert "is the name right?" in first.detail
    assert write(writer, policy, 5).result is Result.UNCHANGED
    with server.client(decode_responses=True) as redis:
        redis.hset("bull:inference:meta", mapping={"concurrency": "99", "opts.maxLenEvents": "10000"})
        again = write(writer, policy, 5)
        assert (again.result, again.detail) == (Result.DONE, "BullMQ: bull:inference: concurrency 99 -> 5")
        assert redis.hgetall("bull:inference:meta") == {"concurrency": "5", "opts.maxLenEvents": "10000"}


def test_bullmq_can_use_another_redis_and_prefix(tmp_path, writer):
    secret = tmp_path / "url"
    with RedisServer(tmp_path / "other") as other, other.client() as admin:
        admin.config_set("requirepass", "pw")
        secret.write_text(f"redis://:pw@127.0.0.1:{other.port}/3\n")
        policy = make_policy(**BULLMQ, prefix="mine", urlFile=str(secret))
        assert write(writer, policy, 5).result is Result.DONE
        with other.client(db=3, password="pw") as redis:
            assert redis.hget("mine:inference:meta", "concurrency") == b"5"
    with pytest.raises(Unreachable):
        write(writer, policy, 6)
    secret.unlink()
    with pytest.raises(Denied, match="urlFile"):
        write(writer, policy, 6)


# In the daemon


@pytest.fixture
def actor(settings):
    with contextlib.closing(connect(settings)) as redis:
        actor = Actor(settings, kube=None, redis=redis)
        yield actor
        actor.close()


def plan(policy, limit=8, default=None):
    publish = Publish((), limit, panic=False, valid_for_seconds=60, default_limit=default)
    return policy, Plan(policy.key, 1000.0, publish)


def act(actor, *tasks, valid=lambda: True):
    outcomes = actor.act(tasks, Fence(1, valid), Deadline.after(PATIENCE_SECONDS))
    return [(outcome.policy.rpartition("/")[2], outcome.actuator, outcome.result) for outcome in outcomes], outcomes


def test_the_limit_is_published_and_then_written_to_the_queue(server, actor):
    found, outcomes = act(actor, plan(make_policy(**BULLMQ)))
    assert found == [("svc", "publish", Result.DONE), ("svc", "output", Result.DONE)]
    assert "concurrency none -> 8" in outcomes[1].detail
    with server.client() as redis:
        assert redis.hget("bull:inference:meta", "concurrency") == b"8"
    assert act(actor, plan(make_policy(**BULLMQ)))[0][1] == ("svc", "output", Result.UNCHANGED)


def test_connection_to_an_unused_redis_is_closed(tmp_path, actor):
    with RedisServer(tmp_path / "theirs") as theirs, theirs.client() as look:
        act(actor, plan(make_policy(**BULLMQ, url=theirs.url)))
        assert len(look.client_list()) == 2
        actor.retain_only(set())
        eventually(lambda: len(look.client_list()) == 1)


def test_a_queue_that_is_down_fails_alone(actor):
    down = make_policy("down", **BULLMQ, url=f"redis://127.0.0.1:{free_port()}/0")
    found, outcomes = act(actor, plan(down), plan(make_policy("well", **BULLMQ)))
    assert found == [
        ("down", "publish", Result.DONE),
        ("down", "output", Result.FAILED),
        ("well", "publish", Result.DONE),
        ("well", "output", Result.DONE),
    ]
    assert [outcome.system for outcome in outcomes if outcome.result is Result.FAILED] == ["BullMQ"]


def test_a_replica_that_does_not_lead_and_a_policy_that_observes_write_nothing(server, actor):
    found, _ = act(actor, plan(make_policy(**BULLMQ)), valid=lambda: False)
    assert found == [("svc", "publish", Result.REFUSED), ("svc", "output", Result.REFUSED)]
    found, _ = act(actor, plan(make_policy(mode="observe", **BULLMQ)))
    assert found == []
    with server.client() as redis:
        assert redis.keys("bull:*") == []


def test_without_a_known_limit_the_queue_is_left_as_it_is(actor):
    found, _ = act(actor, plan(make_policy(**BULLMQ), limit=None))
    assert found == [("svc", "publish", Result.DONE)]


# A clean stop


def told(actor, *tasks):
    act(actor, *tasks)
    return [policy for policy, _ in tasks]


def leave(actor, policies, *, valid=lambda: True):
    return [
        outcome.result for outcome in actor.before_stop(policies, Fence(1, valid), Deadline.after(PATIENCE_SECONDS))
    ]


@pytest.mark.parametrize(
    ("limit", "default", "stays"),
    [
        pytest.param(1, 20, 20, id="a small limit gives way to the default"),
        pytest.param(40, 20, 40, id="a larger one stays"),
        pytest.param(1, None, 1, id="no default is known"),
        pytest.param(None, 20, None, id="it was never told one"),
    ],
)
def test_shutdown_leaves_no_queue_below_the_default_limit(server, actor, limit, default, stays):
    policies = told(actor, plan(make_policy(**BULLMQ), limit, default))
    found = leave(actor, policies)
    assert found == ([Result.DONE] if stays == default else [])
    with server.client() as redis:
        held = redis.hget("bull:inference:meta", "concurrency")
    assert held == (None if stays is None else str(stays).encode())


def test_shutdown_uses_the_last_known_default_limit(server, actor):
    policy = make_policy(**BULLMQ)
    told(actor, plan(policy, 3, 20))
    told(actor, plan(policy, 2, None))
    assert leave(actor, [policy]) == [Result.DONE]
    with server.client() as redis:
        assert redis.hget("bull:inference:meta", "concurrency") == b"20"


def test_shutdown_writes_nothing_as_standby_or_for_a_removed_policy(server, actor):
    policies = told(actor, plan(make_policy(**BULLMQ), 1, 20))
    assert leave(actor, []) == []
    assert leave(actor, policies, valid=lambda: False) == [Result.REFUSED]
    with server.client() as redis:
        assert redis.hget("bull:inference:meta", "concurrency") == b"1"


def test_unreachable_queue_does_not_delay_the_others_at_shutdown(actor):
    down = make_policy("down", **BULLMQ, url=f"redis://127.0.0.1:{free_port()}/0")
    policies = told(actor, plan(down, 1, 20), plan(make_policy("well", **BULLMQ), 1, 20))
    assert leave(actor, policies) == [Result.FAILED, Result.DONE]
