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
BREAKAGES = {"crash": ("reset", 0.01), "kill engine": (500, 0.3), "deadlock": ("hang", 90)}
"""What a server's jobs get once one has broken it, and for how many seconds until it closes its port."""
RESTART_SECONDS = 3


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

    A fault is a status, `reset` or `hang`. `fault` applies to all servers, `broken` to some, and a job's `answer` to
    that job. An answer in `BREAKAGES` also fails the other jobs on its server, until that has restarted.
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
        self.breakages = {}
        self.breaks = Counter()
        self.down = set()
        self.replies = {name: [] for name in self.running}
        self.error_share = 0.0
        self.headers = {}
        self.body_prefix = b""
        self.documented_paths = None
        self.fault = None
        self.broken = {}
        self.sent = []
        self.numbers = itertools.count()
        self.list_models()
        self.forwarder = Forwarder(POLICY, self, self, JobOptions(**options), clock)

    def list_models(self, *models, policy=POLICY):
        count = len(self.running)
        capacity = {"servers": count, "healthy_servers": count - len(self.down), "job_slots": count * self.slots}
        self.services.update([{"policy": policy, "accepts_jobs": True, "models": models, **capacity}])

    lane_of = staticmethod(lane_of)

    def jobs(self, _policy):
        return self.queue

    def client(self, _policy):
        return self

    async def hget(self, key, field):
        return self._client.hget(key, field)

    async def submit(
        self, count=1, *, tenant="", window=None, priority=0, deadline=None, has_lane=True, path="/generate", **body
    ):
        """Enqueue jobs, or with a window the lines of a batch, and return their ids."""
        stored = StoredRequest(path, {"x-trimtab-tenant": tenant}, json.dumps(body).encode())
        lane = lane_of(stored, f"batch_{window}" if window else "", priority=priority) if has_lane else ""
        ids = [f"job_{next(self.numbers):05}" for _ in range(count)]
        requests = (Request(stored.pack(), each, priority, deadline, due=window, lane=lane) for each in ids)
        await self.queue.enqueue_many(requests)
        self.clock.step_wall_clock(count * 2e-6)
        return ids

    async def send(self, _policy, request, job_id, failed_on, _service):
        body = json.loads(request.body)
        listening = [name for name in self.running if name not in self.down]
        if not listening:
            return Reply(StoredResponse(503, {}, b""), False, False)
        others = [name for name in listening if name != failed_on] or listening
        server = min(others, key=lambda name: (self.running[name], self.random.random()))
        self.sent.append(job_id)
        fault = (
            self.fault or self.breakages.get(server) or self.broken.get(server) or self.broken.get(body.get("model"))
        )
        fault = fault or self.broken.get((server, request.target))
        fault = fault or body.get("answer") or (500 if self.random.random() < self.error_share else None)
        self.running[server] += 1
        fault = await self._process(server, job_id, fault)
        self.running[server] -= 1
        status = {None: 200, "reset": 503, "hang": 504}.get(fault, fault)
        response = StoredResponse(status, self.headers, self.body_prefix + job_id.encode())
        lacks_route = self.documented_paths is not None and request.target not in self.documented_paths
        return Reply(response, fault not in ("reset", "hang"), fault == "reset", server, lacks_route=lacks_route)

    async def _process(self, server, job_id, fault):
        """Take a job's time, and return its fault, or that of a breakage meanwhile."""
        timeout_at = self.clock.monotonic() + TIMEOUT_SECONDS
        reply = asyncio.get_running_loop().create_future()
        self.replies[server].append(reply)
        await asyncio.wait([reply], timeout=(0.01 if fault else self.seconds) * self.random.uniform(0.8, 1.2))
        if fault in BREAKAGES and not reply.done():
            self.breaks[job_id] += 1
            self._break(server, *BREAKAGES[fault])
        self.replies[server].remove(reply)
        fault = reply.result() if reply.done() else fault
        if fault == "hang":
            await asyncio.sleep(timeout_at - self.clock.monotonic())
        return fault

    def _break(self, server, fault, seconds):
        self.breakages[server] = fault
        for reply in self.replies[server]:
            reply.set_result(fault)
        loop = asyncio.get_running_loop()
        loop.call_later(seconds, self._toggle_port, server)
        loop.call_later(seconds + RESTART_SECONDS / 2, self.breakages.pop, server)
        loop.call_later(seconds + RESTART_SECONDS, self._toggle_port, server)

    def _toggle_port(self, server):
        self.down ^= {server}
        self.list_models()

    async def outcomes(self, ids, within_seconds=0):
        """Count the jobs by their own stored status, or else by their state, once all have ended or time is up."""
        deadline = self.clock.monotonic() + within_seconds
        while self.clock.monotonic() < deadline and (await self.queue.lanes.read()).unfinished:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(1)
        counts = Counter()
        for status in await self.queue.statuses(ids, result_bytes=None):
            response = status.result and StoredResponse.unpack(status.result)
            assert not response or response.body == self.body_prefix + status.id.encode()
            counts[response.status if response else status.state.replace("running", "queued")] += 1
        return counts

    def play(self, story):
        """Run a coroutine function beside the forwarder, whose errors end it."""

        async def run():
            async with asyncio.TaskGroup() as group:
                self.taking = group.create_task(repeat("take jobs", self.forwarder.take))
                result = await story(self)
                self.taking.cancel()
            return result

        with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(self.clock)) as runner:
            return runner.run(run())
