"""How many jobs the forwarder keeps open, against a scripted queue and gateway."""

import asyncio

from trimtab.queue import Job
from trimtab_gateway.jobs import forwarder
from trimtab_gateway.jobs.formats import StoredRequest, StoredResponse
from trimtab_gateway.jobs.gateway import Capacity, Reply


class Scene:
    """Stands for both the queue, which never runs out, and the gateway, whose replies the test gives."""

    def __init__(self, clock, slots, attempt=1):
        self.queues = {"p": Capacity(slots, slots, slots)}
        self.attempt = attempt
        self.open = []
        self.settled = []
        self.forwarder = forwarder.Forwarder("p", self, self, clock)

    async def take(self, count, **_):
        lease = b"1:n:1:0:1:%d:0:1:0:0:1:0:0:id" % self.attempt
        return [Job(lease, StoredRequest("/", {}, b"").pack()) for _ in range(count)]

    async def complete(self, *_):
        self.settled.append("completed")

    async def release(self, *_, **__):
        self.settled.append("released")

    async def send(self, *_):
        self.open.append(asyncio.get_running_loop().create_future())
        return await self.open[-1]

    async def step(self, status=None):
        """Answer the open jobs, if there is a status, and return how many are open after the next take."""
        for reply in [self.open.pop() for _ in range(len(self.open) if status else 0)]:
            reply.set_result(Reply(StoredResponse(status, {}, b""), is_from_server=True, was_reset=False))
        await settle()
        await self.forwarder.take()
        await settle()
        return len(self.open)


async def settle():
    for _ in range(10):
        await asyncio.sleep(0)


def test_only_fast_jobs_are_prefetched(clock):
    async def run():
        scene = Scene(clock, slots=4)
        counts = [await scene.step(), await scene.step(200), await scene.step(200)]
        slow = Scene(clock, slots=1)
        return [*counts, await slow.step(), await slow.step(200)]

    assert asyncio.run(run()) == [4, 6, 8, 1, 1]


def test_an_outage_is_probed_with_one_job_at_a_time_until_one_succeeds(clock, monkeypatch):
    monkeypatch.setattr(forwarder, "BACKOFF_SECONDS", 0)

    async def run():
        scene = Scene(clock, slots=4)
        return [await scene.step(status) for status in (None, 503, 503, 200)], scene.settled

    assert asyncio.run(run()) == ([4, 1, 1, 4], ["released"] * 5 + ["completed"])


def test_jobs_that_have_failed_twice_run_one_at_a_time(clock):
    async def run():
        return [await Scene(clock, slots=4, attempt=attempt).step() for attempt in (2, 3)]

    assert asyncio.run(run()) == [4, 1]
