"""Plays a scene of ordinary load in virtual time, through the gateway's code or through least-request.

Like `player`, it also runs as a script, through which a later release plays its scenes on this one.
"""

import json
import pickle
import sys
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from statistics import fmean
from typing import NamedTuple
from unittest.mock import patch

from lab.models.engine.engine import Request as EngineRequest
from lab.models.engine.engine_profile import EngineProfile
from lab.simulations.llm_fleets.attempt import CHAT_HEADERS, Attempt, prompt_of
from lab.simulations.llm_fleets.engines import TimedEngine
from lab.simulations.llm_fleets.gateways import Gateways, Timeline
from lab.simulations.llm_fleets.results import STALL_SECONDS
from lab.simulations.llm_fleets.workloads import Turn
from lab.simulations.routing.player import Score
from trimtab.contract import Admission
from trimtab_gateway.engines.reading import Reading
from trimtab_gateway.pool import poll_schedule
from trimtab_gateway.pool.membership import Member
from trimtab_gateway.request.headers import Request

STEPS_PER_POLL = 50
"""Without admission control, a gateway polls once in this many decoding steps. Fewer take more CPU time."""
MAX_SECONDS = 100_000
"""A scene that takes longer has lost a request."""


class OrdinaryScene(NamedTuple):
    """A fleet of equal servers with room to spare.

    Attributes:
        users: each one's turns, and whether they are measured. A turn's blocks also cover its answer.
        slo: the rules of admission control; None if it is off.
    """

    seed: int
    engine: EngineProfile
    servers: int
    users: Sequence[Sequence[tuple[Turn, bool]]]
    is_streaming: bool = True
    gateways: int = 1
    slo: Admission | None = None


class _Call(NamedTuple):
    turn: Turn
    is_measured: bool
    user: int
    sent_at: float


class _Engine(TimedEngine):
    def cache_answer(self, turn: Turn) -> None:
        """Keep an answer's blocks, as vLLM does."""
        self._cache.pin(turn.blocks)
        self._cache.unpin(turn.blocks)


class LeastRequestPlayer:
    """Sends each request to the server with the fewest in flight. Ties go round robin, as in nginx."""

    def __init__(self, scene: OrdinaryScene) -> None:
        self.scene = scene
        self.timeline = Timeline()
        self.refused: set[_Call] = set()
        addresses = [f"127.0.0.{number + 1}:80" for number in range(scene.servers)]
        self._engines = {address: _Engine(scene.engine, self.timeline) for address in addresses}
        self._in_flight = dict.fromkeys(addresses, 0)
        self._users = [iter(turns) for turns in scene.users]
        self._ended: list[tuple[_Call, EngineRequest]] = []

    def score(self) -> Score:
        """Play the scene until every request has ended. A request is good unless it was refused at first."""
        for user in range(len(self._users)):
            self._schedule(user)
        requests = sum(map(len, self.scene.users))
        for second in range(MAX_SECONDS):
            self.timeline.run(until=second)
            if len(self._ended) == requests:
                return self._summarize()
        raise TimeoutError(f"scene {self.scene.seed} did not end")

    def _summarize(self) -> Score:
        measured = {call: request for call, request in self._ended if call.is_measured}
        return Score(
            good=fmean(call not in self.refused for call in measured),
            stalled=fmean(request.longest_pause_seconds > STALL_SECONDS for request in measured.values()),
            latency_seconds=fmean(request.finished_at - call.sent_at for call, request in measured.items()),
        )

    def _schedule(self, user: int) -> None:
        turn, is_measured = next(self._users[user], (None, False))
        if turn is not None:
            call = _Call(turn, is_measured, user, self.timeline.monotonic() + turn.pause_seconds)
            self.timeline.call_later(turn.pause_seconds, partial(self.send, call))

    def send(self, call: _Call) -> None:
        """Route a request."""
        address = min(self._in_flight, key=self._in_flight.__getitem__)
        self._in_flight[address] = self._in_flight.pop(address) + 1

        def on_end() -> None:
            self._in_flight[address] -= 1

        self.submit(call, address, lambda: None, on_end)

    def submit(self, call: _Call, address: str, on_first_token: Callable[[], None], on_end: Callable[[], None]) -> None:
        """Give a request to a server."""
        turn = call.turn
        engine = self._engines[address]

        def on_tokens(tokens: int) -> None:
            if tokens == 1 and self.scene.is_streaming:
                on_first_token()
            if tokens == turn.output_tokens:
                engine.cache_answer(turn)
                on_end()
                self._ended.append((call, request))
                self._schedule(call.user)

        blocks = turn.blocks[: turn.input_tokens // engine.profile.block_tokens]
        request = EngineRequest(self.timeline.monotonic(), turn.input_tokens, turn.output_tokens, blocks, on_tokens)
        engine.submit(request)


class GatewayPlayer(LeastRequestPlayer):
    """Sends each request through a random one of the scene's gateways."""

    def __init__(self, scene: OrdinaryScene) -> None:
        super().__init__(scene)
        members = [Member(f"http://{address}", cache_tokens=scene.engine.kv_cache_tokens) for address in self._engines]
        self.gateways = Gateways(self.timeline, members, scene.slo, scene.gateways, scene.seed)
        self._random = Random(scene.seed)

    def score(self) -> Score:
        tick_seconds = poll_schedule.TICK_SECONDS
        if self.scene.slo is None:
            tick_seconds = min(STEPS_PER_POLL * self.scene.engine.overhead_seconds, poll_schedule.SHARED_SECONDS)
        with patch.object(poll_schedule, "TICK_SECONDS", tick_seconds):
            self.gateways.poll_servers(lambda address: Reading([self._engines[address].read()]), until=inf)
            self.gateways.share_state(until=inf)
            return super().score()

    def send(self, call: _Call) -> None:
        service = self._random.choice(self.gateways.services)
        request = Request(dict(CHAT_HEADERS), True, is_streaming=self.scene.is_streaming)
        request.is_later_turn = call.turn.is_later_turn
        prompt = prompt_of(call.turn, self.scene.engine.block_tokens)
        Attempt(service, request, prompt, partial(self._on_admitted, call), partial(self._on_refused, call)).start()

    def _on_refused(self, call: _Call, _reason: str, retry_after_seconds: int) -> None:
        """Send the request again, so that the refusal adds to its latency."""
        self.refused.add(call)
        self.timeline.call_later(retry_after_seconds, partial(self.send, call))

    def _on_admitted(self, call: _Call, attempt: Attempt) -> None:
        self.submit(call, attempt.assignment.address, attempt.on_first_token, attempt.on_end)


if __name__ == "__main__":
    scenes = pickle.load(sys.stdin.buffer)
    print(json.dumps([GatewayPlayer(OrdinaryScene(*fields)).score() for fields in scenes]))
