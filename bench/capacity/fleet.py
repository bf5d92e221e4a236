"""Send a workload through real routers to simulated servers."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from heapq import heappop, heappush
from http import HTTPStatus
from itertools import chain, count, takewhile
from math import inf

from bench.capacity.clocks import RealClock, StopClock
from bench.capacity.servers import Arrival, HttpServer, StreamedResponse
from lab.clients.http1 import Client
from lab.mocks.llm.api import CHAT_PATH, ResponseStream
from lab.mocks.llm.profile import PROFILE
from lab.mocks.llm.prompts import BLOCK_TOKENS, chat_body
from lab.models.engine.engine import Request
from lab.simulations.llm_fleets.results import Outcome, RunResult, summarize
from lab.simulations.llm_fleets.workloads import Run, Turn, User

ROUTER_TIMEOUT_SECONDS = 30.0
"""The real time for which a stopped clock waits for a router. After that, the request fails."""


@dataclass
class Attempt:
    """One HTTP request for a turn. `request` is set once it has reached a server. A direct one skips HTTP."""

    user: User
    outcome: Outcome
    is_direct: bool = False
    request: Request | None = None
    call: asyncio.Task[None] | None = None
    routed: asyncio.Event = field(default_factory=asyncio.Event)


type ChooseUrl = Callable[[Attempt], Awaitable[str]]


class Fleet:
    """The simulated servers of one run, and their clients.

    Args:
        extra_headers: returns the headers that the router under test needs for a request.
    """

    def __init__(self, run: Run, speedup: float, extra_headers: Callable[[Outcome], Mapping[str, str]]) -> None:
        self._workload = workload = run.workload
        self._extra_headers = extra_headers
        self.servers = [HttpServer(self._on_request, workload.engine, speedup, workload.ranks) for _ in workload.speeds]
        for server, speed in zip(self.servers, workload.speeds, strict=True):
            server.on_finish = self._on_finish
            server.advance = self._catch_up
            for engine in server.engines:
                engine.speed = speed
        self._engines = [engine for server in self.servers for engine in server.engines]
        self._clock: StopClock | RealClock = StopClock(speedup)
        self._is_over = False
        self._ids = count(1)
        self._idle_clients: dict[str, list[Client]] = defaultdict(list)
        self._due: list[tuple[float, int, Attempt]] = []
        self._unrouted: dict[int, Attempt] = {}
        self._running: dict[int, Attempt] = {}
        self._finishing: list[Attempt] = []
        self._seen_blocks: set[int] = set()
        self._outcomes: list[Outcome] = []
        self._lags: list[float] = []
        for user in run.users():
            self._schedule_turn(user, next(user), after=0.0)
        for user in run.direct_users():
            self._schedule_direct_turn(user, after=0.0)

    async def listen(self) -> list[str]:
        """Start the servers, and return their URLs."""
        for server in self.servers:
            await server.listen()
        return [server.url for server in self.servers]

    async def play(self, choose_url: ChooseUrl, clock: StopClock | RealClock) -> RunResult:
        """Send each request to the URL that is chosen for it, and wait for the responses."""
        self._clock = clock
        real_start = time.monotonic()
        stop_at = self._workload.seconds + PROFILE.ttft_slo_seconds
        while clock.now() < stop_at:
            await clock.wait_until(min(self._due[0][0] if self._due else inf, self._next_server_event(), stop_at))
            self._advance_servers(clock.now())
            while self._due and self._due[0][0] <= clock.now():
                await self._send_next_request(choose_url)
        speedup = stop_at / (time.monotonic() - real_start)
        await self._drain()
        return summarize(self._workload, self._outcomes, self._lags, speedup)

    async def _drain(self) -> None:
        """Give up the requests that a router still holds, and let the servers finish the others at once."""
        self._is_over = True
        for attempt in self._unrouted.values():
            attempt.call.cancel()
        self._unrouted.clear()
        while self._running:
            self._advance_servers(self._next_server_event())
        await self._deliver_responses()
        for client in chain.from_iterable(self._idle_clients.values()):
            client.close()

    def _next_server_event(self) -> float:
        return min(engine.predict_next_event() for engine in self._engines)

    def _advance_servers(self, to: float) -> None:
        for engine in self._engines:
            engine.advance_to(to)

    def _catch_up(self) -> None:
        self._advance_servers(self._clock.now())
        self._clock.interrupt()

    def _schedule_direct_turn(self, user: User, *, after: float) -> None:
        turn = next(user)
        at = after + turn.pause_seconds
        self._schedule(Attempt(user, Outcome(at, turn), is_direct=True), at)

    def _send_directly(self, attempt: Attempt) -> None:
        def on_tokens(_tokens: int) -> None:
            if request.finished_at:
                self._schedule_direct_turn(attempt.user, after=request.finished_at)

        request = attempt.outcome.turn.to_request(self._engines[0].at)
        request.on_tokens = on_tokens
        self._engines[0].submit(request)

    def _schedule_turn(self, user: User, turn: Turn | None, *, after: float) -> None:
        if turn is not None:
            at = after + turn.pause_seconds
            self._schedule(Attempt(user, Outcome(at, turn)), at)

    def _schedule(self, attempt: Attempt, at: float) -> None:
        if at < self._workload.seconds:
            heappush(self._due, (at, next(self._ids), attempt))
            self._clock.interrupt()

    async def _send_next_request(self, choose_url: ChooseUrl) -> None:
        """Send the request that is due. A stop clock waits for earlier responses, and until this one is routed."""
        _, request_id, attempt = heappop(self._due)
        if attempt.is_direct:
            self._send_directly(attempt)
            return
        if self._clock.stops:
            await self._deliver_responses()
        outcome = attempt.outcome
        blocks = outcome.turn.blocks
        seen_blocks = sum(1 for _ in takewhile(self._seen_blocks.__contains__, blocks))
        outcome.new_tokens = max(outcome.turn.input_tokens - seen_blocks * BLOCK_TOKENS, 0)
        outcome.prefill_token_seconds = self._workload.engine.prefill_token_seconds
        self._seen_blocks.update(blocks[seen_blocks:])
        self._outcomes.append(outcome)
        gateway = await choose_url(attempt)
        self._unrouted[request_id] = attempt
        attempt.call = asyncio.create_task(self._call(gateway, request_id, attempt))
        if self._clock.stops:
            timeout = asyncio.get_running_loop().call_later(ROUTER_TIMEOUT_SECONDS, attempt.call.cancel)
            await attempt.routed.wait()
            timeout.cancel()

    async def _call(self, gateway: str, request_id: int, attempt: Attempt) -> None:
        """Make the HTTP call. It succeeds only if it ends with status 200, and not before the server has finished."""
        outcome = attempt.outcome
        turn = outcome.turn
        body = chat_body(request_id, turn.blocks, turn.input_tokens, turn.output_tokens, answer_block=turn.answer_block)
        headers = self._extra_headers(outcome)
        idle_clients = self._idle_clients[gateway]
        client = idle_clients.pop() if idle_clients else Client(CHAT_PATH)
        response = None
        try:
            response = await client.request(gateway, body, lambda: self._on_first_chunk(attempt), headers.items())
        except OSError, EOFError:
            pass  # counted below, as is a cancellation
        finally:
            self._unrouted.pop(request_id, None)
            attempt.routed.set()
            if response and response.status == HTTPStatus.OK and attempt.request and attempt.request.finished_at:
                outcome.succeeded = True
                idle_clients.append(client)
            else:  # a router that refuses without reading the body may close the connection under the next request
                client.close()
                self._on_error(attempt)

    def _on_error(self, attempt: Attempt) -> None:
        """Let the user go on to its next turn, unless `_on_finish` already has."""
        if not (attempt.request and attempt.request.finished_at):
            self._schedule_turn(attempt.user, next(attempt.user, None), after=self._clock.now())

    async def _deliver_responses(self) -> None:
        """Wait until the routers have passed on every response that the servers have finished."""
        calls = [attempt.call for attempt in self._finishing if not attempt.call.done()]
        self._finishing.clear()
        if calls:
            _, stuck = await asyncio.wait(calls, timeout=ROUTER_TIMEOUT_SECONDS)
            for call in stuck:
                call.cancel()

    def _on_first_chunk(self, attempt: Attempt) -> None:
        if attempt.request and not (self._clock.stops or self._is_over):
            self._lags.append(self._clock.now() - attempt.request.first_token_at)

    def _on_request(self, arrival: Arrival) -> None:
        attempt = self._unrouted.pop(arrival.request_id, None)
        if attempt is None:  # a duplicate, or its client has gone
            ResponseStream(arrival.writer).finish()
            return
        now = self._clock.now()
        self._advance_servers(now)
        outcome = attempt.outcome
        request = outcome.turn.to_request(now)
        attempt.request = request
        self._running[id(request)] = attempt
        rank = arrival.server.choose_rank() if arrival.rank is None else arrival.rank
        outcome.engine = self._engines.index(arrival.server.engines[rank])
        outcome.names_rank = arrival.rank is not None
        arrival.server.generate(request, StreamedResponse(arrival.writer, request), rank)
        attempt.routed.set()
        self._clock.interrupt()

    def _on_finish(self, request: Request) -> None:
        attempt = self._running.pop(id(request))
        if attempt.call.done() or not request.finished_at:  # the router has dropped it; see `_on_error`
            return
        outcome = attempt.outcome
        outcome.cached_tokens = request.cached_tokens
        outcome.ttft_seconds = request.first_token_at - outcome.at
        outcome.mean_itl_seconds = (request.finished_at - request.first_token_at) / request.output_tokens
        outcome.longest_pause_seconds = request.longest_pause_seconds
        outcome.finished_at = request.finished_at
        self._finishing.append(attempt)
        turn = next(attempt.user, None)
        self._schedule_turn(attempt.user, turn, after=request.finished_at)
