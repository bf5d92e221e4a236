"""The controller's reading of a real BullMQ queue."""

import asyncio
from contextlib import closing
from importlib.resources import files

import pytest
from bullmq import FlowProducer, Queue, Worker
from redis import Redis
from support.eventually import PATIENCE_SECONDS

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_controller.model.snapshot import QueueView, Unknown, known
from trimtab_controller.observe.bullmq import BullMqReader

pytestmark = pytest.mark.integration

TOKEN = "worker-1"


@pytest.fixture
def url(redis_server):
    return f"redis://127.0.0.1:{redis_server()}"


@pytest.fixture
def read(policy, redis_client, url):
    """Read queues that are in another Redis than the controller's own."""
    with closing(BullMqReader(Settings(redis_timeout_seconds=PATIENCE_SECONDS), redis_client)) as reader:

        def read(*urls):
            outputs = [{"kind": "bullmq", "queue": "q", "url": each} for each in urls or (url,)]
            sections = [{"adaptive": True, "max": 50, "output": output} for output in outputs]
            policies = [policy(f"p{n}", concurrency=section) for n, section in enumerate(sections)]
            reader.start(policies, SYSTEM_CLOCK.time())
            results = list(reader.results(policies, Deadline.after(PATIENCE_SECONDS)).values())
            return results if urls else results[0]

        yield read


def test_waiting_and_active_jobs_count_but_not_delayed_or_paused_ones(read, url):
    async def scenario():
        started, finish = asyncio.Event(), asyncio.Event()

        async def handle(*_):
            started.set()
            await finish.wait()

        queue = Queue("q", {"connection": url})
        for options in ({}, {}, {"priority": 3}, {"delay": 3_600_000}):
            await queue.add("job", {}, options)
        assert known(read().jobs) == QueueView(3, 0)
        worker = Worker("q", handle, {"connection": url})
        await asyncio.wait_for(started.wait(), PATIENCE_SECONDS)
        assert known(read().jobs) == QueueView(2, 1)
        await queue.pause()
        assert known(read().jobs) == QueueView(0, 1)
        finish.set()
        await worker.close()
        await queue.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("backoff", [{}, {"backoff": {"type": "fixed", "delay": 10}}], ids=["at once", "backoff"])
def test_every_failed_attempt_counts_also_if_it_is_retried_or_removed(read, url, backoff):
    async def scenario():
        attempts, done = [], asyncio.Event()

        async def handle(job, _token):
            attempts.append(job.name)
            if len(attempts) == 4:
                done.set()
            if job.name == "bad":
                raise RuntimeError("503")

        queue = Queue("q", {"connection": url})
        first = read().attempts
        await queue.add("later", {}, {"delay": 3_600_000})
        for name in ("good", "bad"):
            await queue.add(name, {}, {"attempts": 3, "removeOnComplete": True, "removeOnFail": True, **backoff})
        worker = Worker("q", handle, {"connection": url})
        await asyncio.wait_for(done.wait(), PATIENCE_SECONDS)
        await worker.close()
        await queue.close()
        totals = read().attempts
        assert (totals.since, totals.succeeded, totals.failed) == (first.since, 1, 3)
        assert read().attempts == totals

    asyncio.run(scenario())


async def end_attempt(job, how, redis):
    """End an active job's attempt as a worker does."""
    if how == "fail":
        await job.moveToFailed(RuntimeError("503"), TOKEN)
    elif how == "postpone":
        await job.moveToDelayed(0, TOKEN)
    elif how == "limit":  # the Python port ships the script behind RateLimitError, but does not call it
        script = files("bullmq").joinpath("commands/moveJobFromActiveToWait-9.lua").read_text(encoding="utf-8")
        names = ("active", "wait", "stalled", "paused", "meta", "limiter", "prioritized", "marker", "events")
        redis.eval(script, len(names), *(f"bull:q:{name}" for name in names), job.id, TOKEN, f"bull:q:{job.id}")
    else:
        await job.moveToCompleted("done", TOKEN)


@pytest.mark.parametrize("is_read_each_time", [True, False], ids=["a tick for each attempt", "one tick"])
@pytest.mark.parametrize(
    ("unseen", "seen", "options"),
    [
        pytest.param("", "postpone postpone", {}, id="postponed"),
        pytest.param("", "postpone postpone", {"removeOnComplete": True}, id="postponed and removed"),
        pytest.param("", "limit limit", {}, id="rate-limited"),
        pytest.param("", "fail postpone limit postpone", {}, id="postponed after a failure"),
        pytest.param("", "postpone fail limit fail", {}, id="retried after it was postponed"),
        pytest.param("", "fail postpone fail", {"backoff": {"type": "fixed", "delay": 1}}, id="with a backoff"),
        pytest.param("fail", "postpone postpone", {}, id="failed before the controller started"),
        pytest.param("fail", "fail", {}, id="failed before and after the controller started"),
    ],
)
def test_only_a_return_after_a_failure_counts_as_failed(read, url, unseen, seen, options, is_read_each_time):
    async def scenario(redis):
        queue = Queue("q", {"connection": url})
        worker = Worker("q", None, {"connection": url, "autorun": False})

        async def attempt(how):
            job = None
            async with asyncio.timeout(PATIENCE_SECONDS):
                while job is None:
                    job = await worker.moveToActive(TOKEN)
            await end_attempt(job, how, redis)

        await queue.add("job", {}, {"attempts": 5, **options})
        for how in unseen.split():
            await attempt(how)
        read()
        for how in (*seen.split(), "complete"):
            await attempt(how)
            if is_read_each_time:
                read()
        await worker.close(force=True)
        await queue.close()

    with Redis.from_url(url) as redis:
        asyncio.run(scenario(redis))
    totals = read().attempts
    assert (totals.succeeded, totals.failed) == (1, seen.count("fail"))


def test_a_parent_that_is_delayed_after_its_children_has_not_failed(read, url):
    async def scenario():
        flows = FlowProducer(url)
        worker = Worker("q", None, {"connection": url, "autorun": False})
        child = {"name": "child", "queueName": "q", "data": {}}
        await flows.add({**child, "name": "parent", "opts": {"delay": 3_600_000}, "children": [child]})
        await end_attempt(await worker.moveToActive(TOKEN), "complete", None)
        await worker.close(force=True)
        await flows.close()

    read()
    asyncio.run(asyncio.wait_for(scenario(), PATIENCE_SECONDS))
    totals = read().attempts
    assert (totals.succeeded, totals.failed) == (1, 0)


def test_a_redis_that_is_down_makes_only_its_own_queue_unknown(read, url, refusing_address):
    down, up = read(f"redis://{refusing_address}", url)
    assert isinstance(down.jobs, Unknown)
    assert down.problem.startswith("BullMQ: policy models/p0: cannot read the BullMQ queue bull:q")
    assert (known(up.jobs), up.problem) == (QueueView(0, 0), None)
