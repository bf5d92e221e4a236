"""A simulated vLLM server that runs in real time: `python -m lab.mocks.llm.server --host 127.1.0.3 --port 8000`.

It finds cached prefixes in the text of the messages, counting four bytes as one token, and generates `max_tokens`
tokens. `POST /lab` returns its state, and with `{"failing": true}` makes it answer every new chat request with 503.
"""

import argparse
import asyncio
import json
import time
from dataclasses import dataclass, replace
from http import HTTPStatus
from math import inf

from lab.mocks.llm.api import CHAT_PATH, ApiServer, ResponseStream, WholeResponse, write_response
from lab.mocks.llm.profile import ENGINE
from lab.mocks.llm.prompts import BLOCK_BYTES, BLOCK_WORDS, MODEL, WORD_BYTES, chain_blocks
from lab.models.engine.engine import Request
from lab.models.engine.engine_profile import EngineProfile

DEFAULT_OUTPUT_TOKENS = 16
MIN_TIMER_SECONDS = 0.001
"""The resolution of the event loop's timers. A shorter wait would only spin."""


@dataclass(frozen=True, slots=True)
class LlmSpec:
    """Makes a `Fleet` run this server."""

    def arguments(self, index: int) -> list[str]:  # noqa: ARG002 - all servers are identical
        """Return Python's arguments for a server."""
        return ["-m", "lab.mocks.llm.server"]


class RealTimeServer(ApiServer):
    """A simulated server whose engine follows the real clock."""

    def __init__(self, profile: EngineProfile = ENGINE) -> None:
        super().__init__(replace(profile, block_tokens=BLOCK_WORDS))
        self._timer: asyncio.TimerHandle | None = None
        self._is_failing = False
        self.advance = self._advance

    def respond(self, path: str, body: bytes, writer: asyncio.StreamWriter) -> None:
        """Answer a request at the current time."""
        self.engine.advance_to(time.monotonic())
        try:
            if path == CHAT_PATH:
                self._complete_chat(body, writer)
            elif path == "/lab":
                self._apply_control(body, writer)
            else:
                super().respond(path, body, writer)
        except ValueError as error:
            _write_error(writer, HTTPStatus.BAD_REQUEST, str(error))
        self._advance()

    def _complete_chat(self, body: bytes, writer: asyncio.StreamWriter) -> None:
        request = parse_chat_request(body, self.engine.at)
        if self._is_failing:
            self.rejected += 1
            _write_error(writer, HTTPStatus.SERVICE_UNAVAILABLE, "the engine has failed")
        elif json.loads(body).get("stream"):
            self.generate(request, ResponseStream(writer))
        else:
            self.generate(request, WholeResponse(writer, request.output_tokens))

    def _apply_control(self, body: bytes, writer: asyncio.StreamWriter) -> None:
        engine = self.engine
        match json.loads(body or b"{}"):
            case {"failing": bool(failing)}:
                self._is_failing = failing
            case changes if changes != {}:
                raise ValueError('expected {"failing": true} or {"failing": false}')
        state = {
            "failing": self._is_failing,
            "in_flight": engine.in_flight,
            "queued": engine.queued,
            "prompt_tokens": engine.cache_query_tokens,
            "cached_tokens": engine.cache_hit_tokens,
        }
        write_response(writer, json.dumps(state).encode())

    def _advance(self) -> None:
        """Bring the engine up to the clock, and set a timer for its next event."""
        if self._timer is not None:
            self._timer.cancel()
        self.engine.advance_to(time.monotonic())
        wait_seconds = self.engine.predict_next_event() - self.engine.at
        if wait_seconds < inf:
            self._timer = asyncio.get_running_loop().call_later(max(wait_seconds, MIN_TIMER_SECONDS), self._advance)


def parse_chat_request(body: bytes, at: float) -> Request:
    """Convert the body of a chat request to a request for the engine.

    Raises:
        ValueError: the body is not such a request.
    """
    match json.loads(body):
        case {"messages": [_, *_] as messages, **options}:
            output_tokens = options.get("max_tokens", DEFAULT_OUTPUT_TOKENS)
        case _:
            raise ValueError('this simulated server needs "messages"')
    if not isinstance(output_tokens, int) or output_tokens < 1:
        raise ValueError("max_tokens must be a positive integer")
    if not all(isinstance(message, dict) for message in messages):
        raise ValueError("each message must be an object")
    text = "".join(str(message.get("content", "")) for message in messages)
    block_ends = range(BLOCK_BYTES, len(text) + 1, BLOCK_BYTES)
    blocks = chain_blocks((text[end - BLOCK_BYTES : end] for end in block_ends), MODEL)
    return Request(at, max(len(text) // WORD_BYTES, 1), output_tokens, blocks=blocks)


def _write_error(writer: asyncio.StreamWriter, status: HTTPStatus, message: str) -> None:
    write_response(writer, json.dumps({"error": {"message": message, "code": status.value}}).encode(), status)


async def _serve(host: str, port: int) -> None:
    await RealTimeServer().listen(host, port)
    await asyncio.Event().wait()


def main() -> None:
    """Serve until the process is terminated."""
    parser = argparse.ArgumentParser(description="A simulated vLLM server with a prefix cache.")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=8000)
    options = parser.parse_args()
    asyncio.run(_serve(options.host, options.port))


if __name__ == "__main__":
    main()
