"""Send a workload through real routers to simulated servers, on a virtual clock.

The clock stops while a request travels to its server, and until all finished responses have reached the client. So each
request is routed at its own simulated time, with the true number of requests in flight, and neither the router's
latency nor a busy machine adds to any simulated latency.

Between those stops, one real second is at most `speedup` simulated seconds, and lost time is not made up. Whatever a
router does on a real timer therefore looks up to `speedup` times slower. Polling intervals are shortened to compensate
(see `routers.py`), but the exchange of state between instances is not, for Trimtab or for smg's mesh. At a speedup of
10, Trimtab's delay of about 50 ms is up to 0.5 simulated seconds. When the routers cannot keep up, all such delays
shrink in simulated time. Each result includes the speedup that was reached.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from heapq import heappop, heappush
from itertools import count
from math import inf

from bench.llm_routing.results import Outcome, RunResult, summarize
from bench.llm_routing.servers import FLEET_SIZE, HttpServer
from bench.llm_routing.workloads import Run, Turn, User
from lab.connections import Client
from lab.llm.api import CHAT_PATH, ResponseStream
from lab.llm.profile import PROFILE
from lab.llm.prompts import BLOCK_TOKENS, chat_body
from lab.sim.server import Request

ROUTER_TIMEOUT_SECONDS = 30.0
"""The real time in which a router must forward a request or the end of a response. Otherwise the request fails."""
MIN_SLEEP_SECONDS = 0.005
"""How far the clock may drift from its pace. Less costs more wake-ups, and more sends requests in bursts."""
MIN_STEP_SECONDS = 1e-9
"""Moves a server past two events that coincide."""


@dataclass
class Exchange:
    """A request on its way, from the moment it is sent until the client has the whole response."""

    user: User
    request: Request
    outcome: Outcome
    routed: asyncio.Event = field(default_factory=asyncio.Event)
    call: asyncio.Task[None] | None = None


class Fleet:
    """The simulated servers behind one router, and the clock that they share."""

    def __init__(self, speedup: float) -> None:
        self._speedup = speedup
        self.servers = [HttpServer(self._on_request, speedup) for _ in range(FLEET_SIZE)]
        self._client = Client(CHAT_PATH)
        self._now = 0.0
        self._started_at = 0.0
        self._ends_at = 0.0
        self._real_deadline = 0.0
        self._ids = count(1)
        self._due: list[tuple[float, int, Turn, User]] = []
        self._unrouted: dict[int, Exchange] = {}
        self._running: dict[int, Exchange] = {}
        self._finishing: list[Exchange] = []

    async def listen(self) -> list[str]:
        """Start the servers, and return their URLs."""
        for server in self.servers:
            server.on_finish = self._on_finish
            await server.listen()
        return [server.url for server in self.servers]

    def set_cache_size(self, tokens: int) -> None:
        """Resize each server's KV cache."""
        for server in self.servers:
            server.engine.profile = replace(PROFILE, kv_cache_tokens=tokens)

    async def play(self, run: Run, gateways: Sequence[str]) -> RunResult:
        """Send a run's requests, each to a random gateway, and wait for all responses."""
        self._started_at = self._now
        self._ends_at = self._now + run.workload.seconds
        for user in await asyncio.to_thread(run.users):
            self._schedule_next_turn(user, self._now)
        rng = random.Random(run.name)
        outcomes = []
        real_start = self._real_deadline = time.monotonic()
        while self._due:
            await self._advance_clock(min(self._due[0][0], self._next_server_event()))
            if self._due[0][0] <= self._now:
                await self._deliver_responses()
                outcomes.append(await self._send_next_request(rng.choice(gateways)))
            while not self._due and self._running and self._now < self._ends_at:  # all agents await a response
                await self._advance_clock(self._next_server_event())
        speedup = (self._now - self._started_at) / (time.monotonic() - real_start)
        while self._running:  # nothing is left to route, so the pace no longer matters
            self._advance_servers(self._next_server_event())
        await self._deliver_responses()
        self._client.close()
        return summarize(run, outcomes, speedup)

    def _schedule_next_turn(self, user: User, after: float) -> None:
        turn = next(user, None)
        if turn is not None and after + turn.pause_seconds < self._ends_at:
            heappush(self._due, (after + turn.pause_seconds, next(self._ids), turn, user))

    def _next_server_event(self) -> float:
        next_at = min((server.engine.predict_next_event() for server in self.servers), default=inf)
        return max(next_at, self._now + MIN_STEP_SECONDS)

    async def _advance_clock(self, to: float) -> None:
        """Wait until the pace allows the given simulated time, and advance the servers to it."""
        earliest = time.monotonic() - MIN_SLEEP_SECONDS
        self._real_deadline = max(self._real_deadline + (to - self._now) / self._speedup, earliest)
        wait_seconds = self._real_deadline - time.monotonic()
        if wait_seconds > MIN_SLEEP_SECONDS:
            await asyncio.sleep(wait_seconds)
        self._advance_servers(to)

    def _advance_servers(self, to: float) -> None:
        self._now = to
        for server in self.servers:
            server.engine.advance_to(to)

    async def _send_next_request(self, gateway: str) -> Outcome:
        """Send the request that is due, and wait until it has reached a server or failed."""
        _, request_id, turn, user = heappop(self._due)
        whole_blocks = turn.blocks[: turn.input_tokens // BLOCK_TOKENS]
        request = Request(self._now, turn.input_tokens, turn.output_tokens, turn.output_tokens, blocks=whole_blocks)
        exchange = Exchange(user, request, Outcome(self._now - self._started_at, turn.input_tokens))
        self._unrouted[request_id] = exchange
        body = chat_body(request_id, turn.blocks, turn.input_tokens, turn.output_tokens)
        exchange.call = asyncio.create_task(self._call(gateway, body, exchange))
        timeout = asyncio.get_running_loop().call_later(ROUTER_TIMEOUT_SECONDS, exchange.call.cancel)
        await exchange.routed.wait()
        timeout.cancel()
        if self._unrouted.pop(request_id, None):
            self._schedule_next_turn(user, self._now + PROFILE.ttft_slo_seconds)
        return exchange.outcome

    async def _call(self, gateway: str, body: bytes, exchange: Exchange) -> None:
        """Make the HTTP call. It succeeds only if it ends with status 200, and not before the server has finished."""
        try:
            status = await self._client.post(gateway, body)
            exchange.outcome.succeeded = status == 200 and exchange.outcome.mean_itl_seconds < inf
        except (OSError, EOFError):
            exchange.outcome.succeeded = False
        finally:
            exchange.routed.set()

    async def _deliver_responses(self) -> None:
        """Wait until the routers have passed on every response that the servers have finished."""
        calls = [exchange.call for exchange in self._finishing if not exchange.call.done()]
        self._finishing.clear()
        if calls:
            _, stuck = await asyncio.wait(calls, timeout=ROUTER_TIMEOUT_SECONDS)
            for call in stuck:
                call.cancel()

    def _on_request(self, server: HttpServer, request_id: int, stream: ResponseStream) -> None:
        exchange = self._unrouted.pop(request_id, None)
        if exchange is None:  # a duplicate, or it has timed out
            stream.finish()
            return
        exchange.outcome.server = self.servers.index(server)
        self._running[id(exchange.request)] = exchange
        server.generate(exchange.request, stream)
        exchange.routed.set()

    def _on_finish(self, request: Request) -> None:
        exchange = self._running.pop(id(request))
        exchange.outcome.cached_tokens = request.cached_tokens
        exchange.outcome.ttft_seconds = request.first_token_at - request.at
        exchange.outcome.mean_itl_seconds = (self._now - request.first_token_at) / request.output_tokens
        self._finishing.append(exchange)
        self._schedule_next_turn(exchange.user, self._now)
