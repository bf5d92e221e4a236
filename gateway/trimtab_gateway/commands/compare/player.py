"""Send requests and chats at a fixed concurrency, and time them.

async with open_session() as session:
    send = functools.partial(send_request, session, "http://127.0.0.1:8000")
    results = await play_chats(send, generate_turns(workload, shape_seed=1, text_seed=2), concurrency=4)
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import aiohttp

from trimtab_gateway.commands.compare.responses import ResponseReader, Result, parse_json
from trimtab_gateway.commands.compare.workloads import Turn

CHAT_PATH = "/v1/chat/completions"
STREAM_TYPES = ("text/event-stream", "application/x-ndjson")
CONNECT_TIMEOUT_SECONDS = 10
KEEPALIVE_SECONDS = 1
"""Below any server's idle timeout, so that no request fails on a connection that is being closed."""


@dataclass(frozen=True)
class Request:
    """A POST with a JSON body."""

    path: str
    body: Any
    line: int = 0
    """Its number in the file, if its results are to be compared."""


type Send = Callable[[Request], Awaitable[Result]]


def open_session(*, timeout_seconds: float = 600, tls: ssl.SSLContext | None = None) -> aiohttp.ClientSession:
    """Return an HTTP session without cookies, proxies or a limit on connections."""
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, ssl=tls or True, keepalive_timeout=KEEPALIVE_SECONDS),
        timeout=aiohttp.ClientTimeout(total=timeout_seconds, connect=CONNECT_TIMEOUT_SECONDS),
        cookie_jar=aiohttp.DummyCookieJar(),
    )


async def send_request(
    session: aiohttp.ClientSession,
    base_url: str,
    request: Request,
    *,
    headers: Mapping[str, str] | None = None,
    server_name: str | None = None,
) -> Result:
    """Send a request once, and read its whole response. A failure is part of the result, and is not raised."""
    now = asyncio.get_running_loop().time
    started = now()
    reader = ResponseReader()
    result = reader.result
    url = base_url + request.path
    try:
        async with session.post(
            url, json=request.body, headers=headers, server_hostname=server_name, allow_redirects=False
        ) as response:
            if response.status >= 300:
                result.failure = f"status {response.status}"
            elif response.content_type in STREAM_TYPES:
                rest = b""
                async for chunk in response.content.iter_any():  # aiohttp's own lines have a maximum length
                    *lines, rest = (rest + chunk).split(b"\n")
                    for line in lines:
                        reader.read_line(line, now() - started)
                reader.read_line(rest, now() - started)
                if not response.content.total_bytes:
                    result.failure = "incomplete response"
            else:
                body = await response.read()
                reader.read_document(parse_json(body))
                result.body = body if request.line else b""
    except TimeoutError:
        result.failure = "timeout"
    except aiohttp.ClientPayloadError:
        result.failure = "incomplete response"
    except (aiohttp.ClientError, OSError) as error:
        result.failure = "connection error"
        result.is_unreachable = isinstance(error, aiohttp.ClientConnectorError)
    if reader.is_cut and not result.failure:
        result.failure = "incomplete response"
    result.latency_seconds = now() - started
    return result


async def play_requests(send: Send, requests: Iterable[Request], *, concurrency: int) -> list[Result]:
    """Send each request once, in order. The results have no particular order."""
    unsent = iter(requests)

    async def run_client() -> list[Result]:
        return [await send(request) for request in unsent]

    return await _run_clients(run_client, concurrency)


async def play_chats(send: Send, turns: Iterable[Turn], *, concurrency: int) -> list[Result]:
    """Send each turn as a streamed chat completion, in order, but only after the same user's previous one has ended."""
    unsent = list(turns)
    histories: dict[int, list[dict[str, str]]] = {}
    busy_users: set[int] = set()

    async def run_client() -> list[Result]:
        results = []
        while turn := next((each for each in unsent if each.user not in busy_users), None):
            unsent.remove(turn)
            busy_users.add(turn.user)
            system = [{"role": "system", "content": turn.system}] if turn.system else []
            messages = [*histories.get(turn.user, system), {"role": "user", "content": turn.text}]
            result = await send(build_chat_request(turn.model, messages, turn.answer_tokens))
            if turn.keeps_history:  # some servers refuse an empty message
                histories[turn.user] = [*messages, {"role": "assistant", "content": result.answer or "..."}]
            busy_users.remove(turn.user)
            results.append(result)
        return results

    return await _run_clients(run_client, concurrency)


def build_chat_request(model: str, messages: list[dict[str, str]], answer_tokens: int) -> Request:
    """Return a streamed chat completion that reports its token counts."""
    body = {"model": model, "messages": messages, "max_tokens": answer_tokens, "temperature": 0}
    return Request(CHAT_PATH, body | {"stream": True, "stream_options": {"include_usage": True}})


async def _run_clients(run_client: Callable[[], Awaitable[list[Result]]], concurrency: int) -> list[Result]:
    by_client = await asyncio.gather(*(run_client() for _ in range(concurrency)))
    return [result for results in by_client for result in results]
