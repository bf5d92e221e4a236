"""The forwarder and the queue's scripts in virtual time, in front of simulated servers."""

import asyncio
import itertools
import json
from collections import Counter
from random import Random

from lab.clock import VirtualEventLoop
from trimtab.queue import AsyncRequestQueue, Request, protocol
from trimtab_gateway.jobs.formats import StoredRequest, StoredResponse
from trimtab_gateway.jobs.gateway import Reply
from trimtab_gateway.jobs.lanes import lane_of
from trimtab_gateway.jobs.loops import repeat
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.running.forwarder import Forwarder
from trimtab_gateway.jobs.services import Services
from trimtab_gateway.jobs.storage.bodies import Bodies
from trimtab_gateway.jobs.storage.store import MAX_ATTEMPTS

POLICY = "serve/images"
TIMEOUT_SECONDS = 60


class BlockingQueue(AsyncRequestQueue):
    """A queue whose calls take no virtual time, and whose leases need no renewal."""

    def __init__(self, client, **settings):
        super().__init__(POLICY, default_limit=10_000, lease_seconds=1e6, result_ttl_seconds=1e6, **settings)
        self._client = client
        self._loaded = set()

    async def _run_script(self, lua, arguments, **_):
        if lua.sha not in self._loaded:
            self._loaded.add(lua.sha)
            self._client.script_load(lua.text)
        return self._client.evalsha(lua.sha, 2, *self.protocol.all_keys, *arguments)

    async def _step(self, settlements, take, lane_arguments):
        arguments = [*self.protocol.next(take, settlements), *lane_arguments]
        reply = await self._run_script(protocol.script("next"), arguments)
        return 0.0, protocol.parse_jobs(reply), protocol.lost_ids(reply, settlements)

    async def idle(self, seconds):
        await asyncio.sleep(seconds)
        return True


class JobScene:
    """Stands for the storage and the gateway.

    A fault is a status, `reset`, `hang`, or `crash`, which also resets the other jobs on its server. `fault` applies to
    all servers, `broken` to some, and a job's `answer` to that job.
    """

    def __init__(self, client, clock, *, servers=2, slots=1, seconds=1.0, seed=0, **options):
        self.clock = clock
        self.seconds = seconds
        self.slots = slots
        self.random = Random(seed)
        self.redis = self
        self._client = client
        self.queue = BlockingQueue(client, max_attempts=MAX_ATTEMPTS)
        self.bodies = Bodies(self, "")
        self.services = Services(is_standalone=True)
        self.running = {f"server-{number}": 0 for number in range(servers)}
        self.crashes = Counter()
        self.fault = None
        self.broken = {}
        self.sent = []
        self.numbers = itertools.count()
        self.list_models()
        self.forwarder = Forwarder(POLICY, self, self, JobOptions(**options), clock)

    def list_models(self, *models, policy=POLICY):
        count = len(self.running)
        capacity = {"servers": count, "healthy_servers": count, "job_slots": count * self.slots}
        self.services.update([{"policy": policy, "accepts_jobs": True, "models": models, **capacity}])

    lane_of = staticmethod(lane_of)

    def jobs(self, _policy):
        return self.queue

    def client(self, _policy):
        return self

    async def hget(self, key, field):
        return self._client.hget(key, field)

    async def submit(self, count=1, *, tenant="", window=None, priority=0, deadline=None, has_lane=True, **body):
        """Enqueue jobs, or with a window the lines of a batch, and return their ids."""
        stored = StoredRequest("/generate", {"x-trimtab-tenant": tenant}, json.dumps(body).encode())
        lane = lane_of(stored, f"batch_{window}" if window else "") if has_lane else ""
        ids = [f"job_{next(self.numbers):05}" for _ in range(count)]
        requests = (Request(stored.pack(), each, priority, deadline, due=window, lane=lane) for each in ids)
        await self.queue.enqueue_many(requests)
        self.clock.step_wall_clock(count * 2e-6)
        return ids

    async def send(self, _policy, request, job_id, failed_on):
        body = json.loads(request.body)
        others = [name for name in self.running if name != failed_on] or [failed_on]
        server = min(others, key=lambda name: (self.running[name], self.random.random()))
        self.sent.append(job_id)
        fault = self.fault or self.broken.get(server) or self.broken.get(body.get("model")) or body.get("answer")
        seconds = {None: self.seconds, "hang": TIMEOUT_SECONDS}.get(fault, 0.01) * self.random.uniform(0.8, 1.2)
        crashes = self.crashes[server]
        self.running[server] += 1
        await asyncio.sleep(seconds)
        self.running[server] -= 1
        self.crashes[server] += fault == "crash"
        fault = "reset" if self.crashes[server] > crashes else fault
        status = {None: 200, "reset": 503, "hang": 504}.get(fault, fault)
        response = StoredResponse(status, {}, job_id.encode())
        return Reply(response, fault not in ("reset", "hang"), fault == "reset", server)

    async def outcomes(self, ids, within_seconds=0):
        """Count the jobs by their own stored status, or else by their state, once all have ended or time is up."""
        deadline = self.clock.monotonic() + within_seconds
        while self.clock.monotonic() < deadline and (await self.queue.lanes.read()).unfinished:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(1)
        counts = Counter()
        for status in await self.queue.statuses(ids, result_bytes=None):
            response = status.result and StoredResponse.unpack(status.result)
            assert not response or response.body == status.id.encode()
            counts[response.status if response else status.state.replace("running", "queued")] += 1
        return counts

    def play(self, story):
        """Run a coroutine function beside the forwarder, whose errors end it."""

        async def run():
            async with asyncio.TaskGroup() as group:
                loop = group.create_task(repeat("take jobs", self.forwarder.take))
                result = await story(self)
                loop.cancel()
            return result

        with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(self.clock)) as runner:
            return runner.run(run())
