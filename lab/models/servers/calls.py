"""What clients, load balancers and servers exchange."""

import asyncio
import json
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

GENERATE_PATH = "/generate"
COMPLETIONS_PATH = "/v1/completions"
EMBEDDINGS_PATH = "/v1/embeddings"
COMFYUI_PATH = "/prompt"
QUICK_PATH = "/voices"
PROMPT = "word " * 300
HOP_SECONDS = 0.001
"""From a client to any load balancer."""


@dataclass(frozen=True, slots=True)
class Call:
    """A request.

    Attributes:
        at_seconds: when it is sent, from the start of the traffic.
        seconds: how long it takes alone on a server of speed 1; 0 for a cache hit.
        status: what a healthy server answers.
        is_poll: whether it reads a task's state or a quick page, and is no inference.
        holder: the address of the server with the polled task. Only the baseline reads it, as a sticky cookie.
        is_websocket: whether it is a session. With `is_poll`, it stays open for its `seconds` and causes no work.
        size_bytes: the size to which its body is padded.
        upload_seconds: how long its client takes to send the body.
        download_seconds: how long it takes to read a successful response that is no stream.
        inputs: the texts to embed. With them, its body has nothing else that differs between requests but the model.
    """

    at_seconds: float = 0.0
    seconds: float = 0.0
    model: str = ""
    headers: tuple[tuple[str, str], ...] = ()
    number: int = 0
    method: str = "POST"
    path: str = GENERATE_PATH
    status: int = 200
    stream: bool = False
    is_poll: bool = False
    holder: str = ""
    is_websocket: bool = False
    size_bytes: int = 0
    upload_seconds: float = 0.0
    download_seconds: float = 0.0
    inputs: tuple[str, ...] = ()

    def encode(self) -> str:
        """Return the JSON from which a server can tell what to do."""
        if self.inputs:
            return json.dumps({"model": self.model or "m0", "input": self.inputs}).ljust(self.size_bytes)
        document: dict[str, Any] = {"number": self.number, "seconds": self.seconds, "status": self.status}
        if self.model:
            document["model"] = self.model
        if self.path == COMPLETIONS_PATH:
            document |= {"stream": self.stream, "prompt": f"{self.number} {PROMPT}"}
        return json.dumps(document).ljust(self.size_bytes)

    @classmethod
    def decode(cls, path: str, body: bytes) -> Call:
        """Read what `encode` has written."""
        document = json.loads(body)
        fields = {name: document[name] for name in ("number", "seconds", "status", "model") if name in document}
        return cls(path=path, is_poll=path == QUICK_PATH, **fields)


class Reply(NamedTuple):
    """A complete response.

    Attributes:
        server: the address of the last server that was tried.
        first_token_at: the loop's time at a stream's first token.
        cause: why the load balancer has answered by itself; empty for a server's response.
        download_seconds: how long its client has taken to read it.
    """

    status: int
    document: dict[str, Any] | None = None
    server: str = ""
    first_token_at: float | None = None
    cause: str = ""
    download_seconds: float = 0.0


async def download(call: Call, reply: Reply) -> Reply:
    """Return a response once its client has read it."""
    if not call.download_seconds or call.stream or reply.status != 200:
        return reply
    await asyncio.sleep(call.download_seconds)
    return reply._replace(download_seconds=call.download_seconds)


class Balancer(Protocol):
    """A load balancer, as its clients see it."""

    async def send(self, call: Call) -> Reply:
        """Send a request. Cancelling this closes the client's connection."""
