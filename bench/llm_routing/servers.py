"""The benchmark's simulated model server, with every route that one of the routers needs."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable
from functools import lru_cache

from lab.llm.api import CHAT_PATH, ApiServer, ResponseStream, write_response
from lab.llm.profile import PROFILE
from lab.llm.prompts import MODEL, tokenize
from lab.sim.server import Server

FLEET_SIZE = 8
REQUEST_ID = re.compile(rb'"seed": ?(\d+)')


class HttpServer(ApiServer):
    """A simulated server that hands each chat request to the benchmark, which knows its prompt by its ID.

    Args:
        on_request: called with this server, the ID of a chat request and its response, which the callee must finish.

    Attributes:
        tokenize_calls: how often a router has asked for the tokens of a request.
    """

    def __init__(
        self,
        on_request: Callable[[HttpServer, int, ResponseStream], None],
        speedup: float = 1.0,
        engine_type: type[Server] = Server,
    ) -> None:
        super().__init__(PROFILE, speedup, engine_type)
        self._on_request = on_request
        self.tokenize_calls = 0

    def respond(self, path: str, body: bytes, writer: asyncio.StreamWriter) -> None:
        if path == CHAT_PATH and (request_id := REQUEST_ID.search(body)):
            self._on_request(self, int(request_id[1]), ResponseStream(writer))
        elif path == f"{CHAT_PATH}/render":
            self.tokenize_calls += 1
            write_response(writer, _render(body))
        else:
            super().respond(path, body, writer)


@lru_cache(maxsize=4)  # vllm-router sends each request to every server for this
def _render(body: bytes) -> bytes:
    return json.dumps({"model": MODEL, "token_ids": tokenize(body)}, separators=(",", ":")).encode()
