"""The order in which tenants, single jobs and batches start."""

from asyncio import sleep

import pytest
from support.job_scene import BlockingQueue

from trimtab import QueueFull
from trimtab.errors import IdReused
from trimtab.queue import Request


@pytest.mark.parametrize(
    "large",
    [{"window": 86_400}, {"window": 600}, {"priority": 1000}, {"has_lane": False}],
    ids=["a batch", "a short window", "a high priority", "stored by 0.6.0"],
)
def test_a_small_batch_takes_turns_with_another_tenants_backlog(play, large):
    async def story(scene):
        backlog = await scene.submit(400, tenant="a", **large)
        await sleep(3)
        assert await scene.outcomes(await scene.submit(3, tenant="b", window=86_400), 9) == {200: 3}
        assert [each for each in scene.sent if each in backlog][:7] == backlog[:7]

    play(story, servers=1)


@pytest.mark.parametrize(
    ("priority", "window", "lines"),
    [(0, 86_400, 0), (0, 100, 5), (-1, 86_400, 15)],
    ids=["after normal jobs", "a quarter if it is urgent", "before low priority"],
)
def test_a_batchs_share_of_its_tenants_starts(play, priority, window, lines):
    async def story(scene):
        await scene.submit(100, priority=priority)
        batch = await scene.submit(50, window=window)
        await sleep(30)
        assert sum(each in batch for each in scene.sent[4:24]) == lines

    play(story, servers=1)


def test_old_jobs_of_low_priority_do_not_let_a_batch_overtake_normal_ones(play):
    async def story(scene):
        await scene.queue.pause()
        old = await scene.submit(10, priority=-1)
        await sleep(40)
        normal = await scene.submit(5)
        await scene.submit(30, window=86_400)
        await scene.queue.resume()
        await sleep(20)
        assert scene.sent[:15] == old + normal

    play(story, servers=1)


def test_a_job_that_arrives_during_a_batch_gets_the_next_free_slot(play):
    job_seconds = 1.0

    async def story(scene):
        batch = await scene.submit(3, window=86_400)
        await sleep(job_seconds / 2)
        (job,) = await scene.submit()
        await sleep(job_seconds)
        assert scene.sent == [batch[0], job]

    play(story, servers=1, seconds=job_seconds)


@pytest.mark.parametrize(("seconds", "most"), [(10, 4), (0.1, 8)], ids=["slow", "fast"])
def test_only_fast_jobs_are_prefetched(play, seconds, most):
    async def story(scene):
        await scene.submit(200)
        await sleep(1)
        assert sum(scene.running.values()) == most

    play(story, servers=4, seconds=seconds)


def test_a_paused_queue_starts_nothing_until_it_is_resumed(play):
    async def story(scene):
        await scene.queue.pause("new weights")
        ids = await scene.submit(2)
        assert await scene.outcomes(ids, 5) == {"queued": 2}
        assert (await scene.queue.inspect()).paused == "new weights"
        await scene.queue.resume()
        assert await scene.outcomes(ids, 5) == {200: 2}

    play(story)


def test_no_key_of_a_lane_outlives_its_jobs(play):
    async def story(scene):
        ids = await scene.submit(6)
        await scene.queue.cancel(ids[3])
        await scene.queue.complete((await scene.queue.take())[0])  # a worker without lanes
        await sleep(10)
        assert scene._client.keys("*lane*") == []

    play(story)


def test_a_full_queue_still_gives_another_tenant_an_equal_share(play):
    async def story(scene):
        await scene.queue.pause()
        scene.queue = BlockingQueue(scene._client, max_length=10)
        await scene.submit(10, tenant="a")
        await scene.submit(5, tenant="b")
        for tenant in "ab":
            with pytest.raises(QueueFull):
                await scene.submit(tenant=tenant, path="/other")

    play(story)


@pytest.mark.parametrize("is_running", [False, True], ids=["queued", "running"])
def test_a_digest_identifies_a_repeated_request_whose_bytes_differ(play, is_running):
    async def story(scene):
        await scene.queue.enqueue_many([Request(b"file 1", "job", digest="a" * 16)])
        await scene.queue.take(int(is_running))
        await scene.queue.enqueue_many([Request(b"file 2", "job", digest="a" * 16)])
        with pytest.raises(IdReused):
            await scene.queue.enqueue_many([Request(b"file 3", "job", digest="b" * 16)])

    play(story)
