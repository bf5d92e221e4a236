"""The servers and clients of `bench plain-fleets` in virtual time, behind the real handler or a model of HAProxy."""

import asyncio
from collections import deque

from support.played_envoy import PlayedEnvoy

from bench.plain_fleets.servers import apply_fault, build_servers
from bench.plain_fleets.testbed import RETRY_PAUSE_SECONDS, Outcome
from lab.clock import VirtualClock, VirtualEventLoop
from trimtab.contract import Admission
from trimtab_gateway.pool.health import HealthState


class Gateway(PlayedEnvoy):
    """`stalled` has the servers that were ever stalled, and `sent` each request's time and server."""

    def __init__(self, clock, servers, slots, profile="http", **options):
        self._news = {}
        super().__init__(clock, routes_by_model=True, **options)
        self.servers = servers
        rules = Admission(slots=slots, max_wait_seconds=600.0) if slots else None
        self.app = self.add(profile, range(1, len(servers) + 1), admission=rules)
        self._rounds = asyncio.create_task(self.app.exchange.run())
        self.stalled = set()
        self.sent = []

    def _on_frame(self, kind, flags, stream_id, body):
        super()._on_frame(kind, flags, stream_id, body)
        if stream_id in self._news:
            self._news[stream_id].set()

    def open(self, line="POST /predict"):
        return self.start(line, {} if line.startswith("POST") else None, x_trimtab_service="app")

    async def post(self, seconds):
        exchange = self.open()
        news = self._news[self._last_stream] = asyncio.Event()
        try:
            while not (number := exchange.server):
                if exchange.error:
                    return 429
                await news.wait()
                news.clear()
            self.sent.append((self.clock.elapsed, number - 1))
            server = self.servers[number - 1]
            work = server.run(seconds)
            status = await (work if server.stops_on_disconnect else asyncio.shield(work))
            exchange.respond({}, int(status), served_by=number)
            return status
        finally:
            exchange.end()
            self.stalled |= {
                n for n, each in enumerate(self.app.pool.servers) if each.health.state is HealthState.STALLED
            }


class Haproxy:
    """`leastconn` with `maxconn`. It finishes a request whose client has left, and retries a 500 elsewhere."""

    DOWN_SECONDS = 30.0

    def __init__(self, clock, servers, slots):
        self._clock = clock
        self._slots = slots
        self._requests = dict.fromkeys(servers, 0)
        self._down_until = dict.fromkeys(servers, 0.0)
        self._waiting = deque()

    async def post(self, seconds):
        return await asyncio.shield(self._forward(seconds))

    async def _forward(self, seconds):
        self._waiting.append(turn := asyncio.Future())
        self._dispatch()
        server = await turn
        status = await server.run(seconds)
        self._requests[server] = self._requests.pop(server) - 1  # equal servers take turns
        if status == 500:
            self._down_until[server] = self._clock.elapsed + self.DOWN_SECONDS
            return await self._forward(seconds)
        asyncio.get_running_loop().call_soon(self._dispatch)
        return status

    def _dispatch(self):
        up = [server for server in self._requests if self._down_until[server] <= self._clock.elapsed]
        while self._waiting and self._requests[server := min(up, key=self._requests.get)] < self._slots:
            self._requests[server] += 1
            self._waiting.popleft().set_result(server)


def run(scenario):
    """Return the result of `await scenario(clock)`."""
    clock = VirtualClock()
    with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock)) as runner:
        return runner.run(scenario(clock))


def play(scene, kind=Gateway, *, seconds=60.0, states_slots=True, draw_patience=None):
    """Play a scene, and return the proxy and the outcome."""
    outcome = Outcome()

    async def complete(proxy, job, clock):
        await asyncio.sleep(job.at_seconds)
        try:
            async with asyncio.timeout(draw_patience() if draw_patience else scene.patience_seconds):
                while await proxy.post(job.seconds) != 200:
                    outcome.failures += 1
                    await asyncio.sleep(RETRY_PAUSE_SECONDS)
        except TimeoutError:
            outcome.lost += 1
        outcome.latencies.append(clock.elapsed - job.at_seconds)

    async def scenario(clock):
        servers = build_servers(scene)
        proxy = kind(clock, servers, scene.slots if states_slots else None)
        asyncio.get_running_loop().call_later(scene.fault_at_share * seconds, apply_fault, scene, servers)
        await asyncio.gather(*(complete(proxy, job, clock) for job in scene.draw_jobs(seconds)))
        return proxy, outcome

    return run(scenario)
