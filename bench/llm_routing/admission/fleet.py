"""Send a workload through real routers to simulated servers, on a uniformly scaled real clock.

A router that holds requests does so on real timers, so this clock never stops: one real second is always `speedup`
simulated seconds. Every real delay therefore looks `speedup` times longer, including that of a busy machine. To expose
this, each run records its lag: how long after its simulated time each first token reached the client.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from itertools import chain, count
from math import inf

from bench.llm_routing.admission.results import RunResult, TurnOutcome, summarize
from bench.llm_routing.fleet import MIN_STEP_SECONDS, ROUTER_TIMEOUT_SECONDS
from bench.llm_routing.servers import FLEET_SIZE, HttpServer
from bench.llm_routing.workloads import Run, Turn, User
from lab.connections import Client, ResponseHead
from lab.llm.api import CHAT_PATH, ResponseStream
from lab.llm.profile import PROFILE
from lab.llm.prompts import BLOCK_TOKENS, chat_body
from lab.sim.server import Request, Server

REFUSAL_STATUSES = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.SERVICE_UNAVAILABLE)
"""The peers answer 408 or 503 for some refusals."""
DEFAULT_RETRY_AFTER_SECONDS = 1.0
RETRY_COUNT_HEADER = "x-stainless-retry-count"
"""How the SDKs of OpenAI and Anthropic mark a retry."""


@dataclass
class Attempt:
    """One HTTP request. `request` is set once it has reached a server."""

    turn: Turn
    outcome: TurnOutcome
    first_sent_at: float
    request: Request | None = None
    is_finished: bool = False


class RealTimeFleet:
    """The simulated servers behind one router, and their clients."""

    def __init__(self, speedup: float, engine_type: type[Server]) -> None:
        self._speedup = speedup
        self.servers = [HttpServer(self._on_request, speedup, engine_type) for _ in range(FLEET_SIZE)]
        self._idle_clients: dict[str, list[Client]] = defaultdict(list)
        self._real_origin = time.monotonic()
        self._skipped_seconds = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._ids = count(1)
        self._unrouted: dict[int, Attempt] = {}
        self._running: dict[int, Attempt] = {}
        self._gateways: Sequence[str] = ()
        self._rng = random.Random()
        self._started_at = 0.0
        self._ends_at = 0.0
        self._is_draining = False
        self._outcomes: list[TurnOutcome] = []
        self._lags: list[float] = []
        self._peak_in_flight = 0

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

    async def play(self, run: Run, users: Sequence[User], gateways: Sequence[str], *, retries: bool) -> RunResult:
        """Send the users' requests, each to a random gateway. With `retries`, a user repeats a refused request."""
        self._gateways = gateways
        self._rng.seed(run.name)
        self._outcomes = []
        self._lags = []
        self._peak_in_flight = 0
        self._is_draining = False
        self._started_at = self._now()
        self._ends_at = self._started_at + run.workload.seconds
        tasks = [asyncio.create_task(self._play_user(user, retries)) for user in users]
        await self._sleep_until(self._ends_at + PROFILE.ttft_slo_seconds)
        # A request without a first token is now a violation, and inter-token latency does not depend on the router.
        self._is_draining = True
        self._advance_servers()
        finished, stuck = await asyncio.wait(tasks, timeout=ROUTER_TIMEOUT_SECONDS)
        for task in stuck:
            task.cancel()
        await asyncio.gather(*stuck, return_exceptions=True)
        for task in finished:
            task.result()
        for client in chain.from_iterable(self._idle_clients.values()):
            client.close()
        return summarize(run.workload, self._outcomes, self._lags, self._peak_in_flight)

    def _now(self) -> float:
        return (time.monotonic() - self._real_origin) * self._speedup + self._skipped_seconds

    async def _sleep_until(self, at: float) -> None:
        await asyncio.sleep((at - self._now()) / self._speedup)

    async def _play_user(self, user: User, retries: bool) -> None:
        due_at = self._started_at
        for turn in user:
            due_at += turn.pause_seconds
            if due_at >= self._ends_at:
                return
            await self._sleep_until(due_at)
            await self._play_turn(turn, due_at, retries)
            due_at = self._now()

    async def _play_turn(self, turn: Turn, due_at: float, retries: bool) -> None:
        """Send a request, and with `retries` repeat it until it succeeds or the run ends."""
        outcome = TurnOutcome(due_at - self._started_at, turn.input_tokens)
        self._outcomes.append(outcome)
        first_sent_at = self._now()
        while True:
            response = await self._send(Attempt(turn, outcome, first_sent_at))
            if outcome.succeeded or not retries:
                return
            await self._sleep_until(min(self._now() + read_retry_after(response), self._ends_at))
            if self._now() >= self._ends_at:
                return

    async def _send(self, attempt: Attempt) -> ResponseHead | None:
        """Make one HTTP call and record its result. Return None if the connection failed."""
        turn = attempt.turn
        outcome = attempt.outcome
        request_id = next(self._ids)
        body = chat_body(request_id, turn.blocks, turn.input_tokens, turn.output_tokens)
        headers = {RETRY_COUNT_HEADER: str(outcome.attempts)}
        outcome.attempts += 1
        self._unrouted[request_id] = attempt
        gateway = self._rng.choice(self._gateways)
        idle_clients = self._idle_clients[gateway]
        client = idle_clients.pop() if idle_clients else Client(CHAT_PATH)
        response = None
        try:
            response = await client.request(gateway, body, lambda: self._on_first_chunk(attempt), headers)
        except (OSError, EOFError):
            pass  # counted below, as is a cancellation
        finally:
            self._unrouted.pop(request_id, None)
            status = response.status if response else None
            if status == HTTPStatus.OK and attempt.is_finished:
                outcome.succeeded = True
            elif status in REFUSAL_STATUSES and attempt.request is None:
                outcome.refusals += 1
            else:
                outcome.failures += 1
        if outcome.succeeded:
            idle_clients.append(client)
        else:  # a router that refuses without reading the body may close the connection under the next request
            client.close()
        return response

    def _on_first_chunk(self, attempt: Attempt) -> None:
        if attempt.request is None:  # the body of a refusal
            return
        now = self._now()
        attempt.outcome.ttft_seconds = now - attempt.first_sent_at
        if not self._is_draining:
            self._lags.append(now - attempt.request.first_token_at)

    def _on_request(self, server: HttpServer, request_id: int, stream: ResponseStream) -> None:
        attempt = self._unrouted.pop(request_id, None)
        if attempt is None:  # a duplicate, or its client has gone
            stream.finish()
            return
        turn = attempt.turn
        now = self._now()
        server.engine.advance_to(now)
        whole_blocks = turn.blocks[: turn.input_tokens // BLOCK_TOKENS]
        attempt.request = Request(now, turn.input_tokens, turn.output_tokens, turn.output_tokens, blocks=whole_blocks)
        attempt.outcome.wait_seconds = now - attempt.first_sent_at
        self._running[id(attempt.request)] = attempt
        self._peak_in_flight = max(self._peak_in_flight, len(self._running))
        server.generate(attempt.request, stream)
        self._advance_servers()

    def _on_finish(self, request: Request) -> None:
        attempt = self._running.pop(id(request))
        attempt.is_finished = True
        attempt.outcome.cached_tokens = request.cached_tokens
        attempt.outcome.mean_itl_seconds = (request.finished_at - request.first_token_at) / request.output_tokens

    def _advance_servers(self) -> None:
        """Bring the servers up to the clock, and set a timer for their next event. While draining, skip to the end."""
        if self._timer is not None:
            self._timer.cancel()
        while True:
            now = self._now()
            for server in self.servers:
                server.engine.advance_to(now)
            next_event_at = min(server.engine.predict_next_event() for server in self.servers)
            if next_event_at == inf:
                return
            wait_seconds = max(next_event_at - now, MIN_STEP_SECONDS)
            if not self._is_draining:
                break
            self._skipped_seconds += wait_seconds
        self._timer = asyncio.get_running_loop().call_later(wait_seconds / self._speedup, self._advance_servers)


def read_retry_after(response: ResponseHead | None) -> float:
    """Return the simulated seconds to wait before a retry. The header has whole seconds, which cannot be scaled."""
    value = response.header("retry-after") if response else ""
    return float(value) if value.isdigit() else DEFAULT_RETRY_AFTER_SECONDS
