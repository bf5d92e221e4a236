"""Simulated vLLM servers that transfer KV blocks as its NIXL connector does, in real time."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import replace

from bench.disaggregation.workloads import PROFILE, Turn
from lab.llm.api import CHAT_PATH, ResponseStream, write_response
from lab.llm.server import RealTimeServer
from lab.sim.engine import Engine, Request, _Sequence

LEASE_SECONDS = 30.0
"""How long a prefill server keeps unread KV blocks."""
TRANSFER_SECONDS = 0.01
TRANSFER_TOKEN_SECONDS = 10e-6
"""256 kB for each token, at 200 Gbit/s."""


class TransferEngine(Engine):
    """An engine that can lend a prompt's blocks to another.

    Attributes:
        exports: the requests whose blocks stay pinned after their end.
        imports: for each waiting request that was prefilled elsewhere, that server and its request.
    """

    def __init__(self) -> None:
        super().__init__(PROFILE)
        self.exports: set[Request] = set()
        self.imports: dict[Request, tuple[Server, Request]] = {}
        self.transfers = 0
        self._leases: set[Request] = set()

    def transfer_seconds(self, request: Request) -> float:
        """Return the time to read the blocks that this engine lacks."""
        missing_tokens = request.input_tokens - self._cache.cached_tokens(request.blocks)
        return TRANSFER_SECONDS + TRANSFER_TOKEN_SECONDS * missing_tokens

    def end_lease(self, request: Request) -> bool:
        """Unpin a prefilled prompt, and return whether it was still pinned."""
        if request not in self._leases:
            return False
        self._leases.remove(request)
        self._cache.unpin(request.blocks)
        if not self._planned_steps:
            self._plan(self.at)
            self._update_gauges()
        return True

    def _start_next(self) -> _Sequence | None:
        if self._leases and self._waiting and self._waiting[0].context_tokens > self._free_tokens:
            return None
        sequence = super()._start_next()
        if sequence is not None and sequence.request in self.imports:
            source, prefill = self.imports.pop(sequence.request)
            if source.end_lease(prefill):  # otherwise this engine recomputes the prompt
                sequence.computed_tokens = sequence.context_tokens - 1
                self.transfers += 1
        return sequence

    def _release(self, sequence: _Sequence) -> None:
        request = sequence.request
        if request in self.exports and request.first_token_at:
            self._leases.add(request)
            self._cache.pin(request.blocks)
        super()._release(sequence)


class Server(RealTimeServer):
    """A server for either role. It knows a prompt by the request's `seed`, which is an index into the fleet's turns."""

    engine: TransferEngine

    def __init__(self, fleet: Fleet) -> None:
        super().__init__()
        self._fleet = fleet
        self.engine = self.engines[0] = TransferEngine()

    def respond(self, path: str, body: bytes, writer: asyncio.StreamWriter) -> None:
        if path != CHAT_PATH:
            super().respond(path, body, writer)
            return
        document = json.loads(body)
        number = document["seed"]
        turn = self._fleet.turns[number]
        request = Request(self.engine.at, turn.input_tokens, turn.output_tokens, turn.blocks)
        transfer = document.get("kv_transfer_params") or {}
        if transfer.get("do_remote_decode"):
            self._prefill(number, replace(request, output_tokens=1), writer)
            return
        self._fleet.answers[number] = request
        delay_seconds = 0.0
        if transfer.get("do_remote_prefill"):
            self.engine.imports[request] = self._fleet.prefills[number]
            delay_seconds = self.engine.transfer_seconds(request)
        asyncio.get_running_loop().call_later(delay_seconds, self._decode, request, ResponseStream(writer))

    def end_lease(self, request: Request) -> bool:
        """Unpin a prefilled prompt now, and return whether it was still pinned."""
        self.advance()
        was_pinned = self.engine.end_lease(request)
        self.advance()
        return was_pinned

    def _prefill(self, number: int, request: Request, writer: asyncio.StreamWriter) -> None:
        def offer_blocks(_tokens: int) -> None:
            asyncio.get_running_loop().call_later(LEASE_SECONDS, self.end_lease, request)
            transfer = {"do_remote_prefill": True, "remote_engine_id": self.url, "remote_block_ids": [number]}
            if not writer.is_closing():
                write_response(writer, json.dumps({"choices": [], "kv_transfer_params": transfer}).encode())

        request.on_tokens = offer_blocks
        self._fleet.prefills[number] = (self, request)
        self.engine.exports.add(request)
        self.engine.submit(request)
        self.advance()

    def _decode(self, request: Request, stream: ResponseStream) -> None:
        self.advance()
        self.generate(request, stream)
        self.advance()


class Fleet:
    """One router's servers, and the requests that they got for each turn."""

    def __init__(self, turns: Sequence[Turn], size: int) -> None:
        self.turns = turns
        self.servers = [Server(self) for _ in range(size)]
        self.prefills: dict[int, tuple[Server, Request]] = {}
        self.answers: dict[int, Request] = {}
