"""The benchmark's simulated model servers, with every route that one of the routers needs."""

import asyncio
import json
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

from lab.mocks.llm.api import CHAT_PATH, STATIC_PAGES, ApiServer, ResponseStream, write_response
from lab.mocks.llm.profile import ENGINE
from lab.mocks.llm.prompts import MODEL, tokenize
from lab.models.engine.engine import Request
from lab.models.engine.engine_profile import EngineProfile

CHAT_REQUEST_LINE = f"POST {CHAT_PATH} ".encode()
REQUEST_ID = re.compile(rb'"seed": ?(\d+)')
RANK_HEADER = re.compile(rb"\r\nx-data-parallel-rank: *(\d+)", re.IGNORECASE)
RANK_FIELD = re.compile(rb'"(?:data_parallel_rank|routed_dp_rank)": ?(\d+)')
"""How smg names a rank to SGLang."""


class Arrival(NamedTuple):
    """A chat request that has reached a server. The benchmark knows its prompt by its ID, and must answer it."""

    server: HttpServer
    request_id: int
    rank: int | None
    writer: asyncio.StreamWriter


class StreamedResponse(ResponseStream):
    """A stream that ends with the token counts, from which a router may learn."""

    def __init__(self, writer: asyncio.StreamWriter, request: Request) -> None:
        super().__init__(writer)
        self._request = request

    def finish(self) -> None:
        input_tokens = self._request.input_tokens
        output_tokens = self._request.output_tokens
        usage = {
            "prompt_tokens": input_tokens,
            "completion_tokens": output_tokens,
            "total_tokens": input_tokens + output_tokens,
            "prompt_tokens_details": {"cached_tokens": int(self._request.cached_tokens)},
        }
        event = {"id": "chat", "object": "chat.completion.chunk", "model": MODEL, "choices": [], "usage": usage}
        self._write_chunk(f"data: {json.dumps(event)}\n\n".encode())
        super().finish()


class HttpServer(ApiServer):
    """A simulated server that hands each chat request to `on_request`.

    Attributes:
        tokenize_calls: how often a router has asked for the tokens of a request.
        poses_as_sglang: whether to report the ranks and their loads as SGLang does.
    """

    def __init__(
        self,
        on_request: Callable[[Arrival], None],
        profile: EngineProfile = ENGINE,
        speedup: float = 1.0,
        ranks: int = 1,
    ) -> None:
        super().__init__(profile, speedup, ranks=ranks)
        self._on_request = on_request
        self._first_rank = 0
        self.tokenize_calls = 0
        self.poses_as_sglang = False

    def choose_rank(self) -> int:
        """Return the least loaded rank, as vLLM does for a request that names none. Ties rotate."""
        count = len(self.engines)
        self._first_rank = (self._first_rank + 1) % count
        loads = [engine.load for engine in self.engines]
        return min(((self._first_rank + offset) % count for offset in range(count)), key=loads.__getitem__)

    def handle(self, head: bytes, body: bytes, writer: asyncio.StreamWriter) -> None:
        if not head.startswith(CHAT_REQUEST_LINE) or not (request_id := REQUEST_ID.search(body)):
            super().handle(head, body, writer)
            return
        rank = (RANK_HEADER.search(head) or RANK_FIELD.search(body)) if len(self.engines) > 1 else None
        self._on_request(Arrival(self, int(request_id[1]), int(rank[1]) if rank else None, writer))

    def respond(self, path: str, body: bytes, writer: asyncio.StreamWriter) -> None:
        if path == f"{CHAT_PATH}/render":
            self.tokenize_calls += 1
            write_response(writer, _render(body))
        elif self.poses_as_sglang and (page := self._describe_as_sglang(path)):
            write_response(writer, json.dumps(page).encode())
        else:
            super().respond(path, body, writer)

    def _describe_as_sglang(self, path: str) -> dict[str, Any] | None:
        if path == "/v1/models":
            return {"object": "list", "data": [{**STATIC_PAGES[path]["data"][0], "owned_by": "sglang"}]}
        if path in ("/server_info", "/get_server_info"):
            return {"dp_size": len(self.engines), "served_model_name": MODEL}
        if path != "/v1/loads":
            return None
        loads = [
            {
                "dp_rank": rank,
                "num_running_reqs": engine.gauges.running,
                "num_waiting_reqs": engine.gauges.waiting,
                "num_total_reqs": engine.gauges.running + engine.gauges.waiting,
                "num_used_tokens": int(engine.gauges.kv_usage * engine.profile.kv_cache_tokens),
                "max_total_num_tokens": engine.profile.kv_cache_tokens,
                "token_usage": engine.gauges.kv_usage,
                "max_running_requests": engine.profile.slots,
            }
            for rank, engine in enumerate(self.engines)
        ]
        return {"dp_rank_count": len(loads), "loads": loads}


@lru_cache(maxsize=4)  # vllm-router sends each request to every server for this
def _render(body: bytes) -> bytes:
    return json.dumps({"model": MODEL, "token_ids": tokenize(body)}, separators=(",", ":")).encode()
