"""Send the same streaming chats through the gateway and through the Service, and find out which pods received them."""

import http.client
import json
import secrets
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Self

from lab.e2e.paths import ARRIVALS
from lab.e2e.verdict import OK, Route
from lab.jsonl import JsonLinesTail
from lab.mocks.llm.api import CHAT_PATH
from lab.mocks.llm.prompts import MODEL

REQUESTS_PER_SECOND = 12
"""On each route. Each of three servers gets a request every 0.25 s on average, which is the resolution of a delay."""
MAX_LOAD_SECONDS = 300
TOKENS_PER_SECOND = 47
"""The speed of a simulated stream at the batch sizes of this load."""
READ_TIMEOUT_SECONDS = 15.0
"""Must exceed the longest stream, because the simulated server sends only the first and the last token."""


class Load:
    """Open-loop load on each route, for the duration of a `with` block. Leaving it waits for running requests.

    Attributes:
        outcomes: for each route, the number of finished requests by outcome: `OK` or a description of the failure.
        stream_seconds: the approximate durations of new requests, used in rotation. It may be changed at any time.
    """

    def __init__(
        self, addresses: Mapping[Route, str], stream_seconds: Sequence[float], rps: int = REQUESTS_PER_SECOND
    ) -> None:
        self.outcomes = {route: Counter[str]() for route in Route}
        self.stream_seconds = stream_seconds
        self._rps = rps
        self._addresses = addresses
        self._stopped = threading.Event()
        self._lock = threading.Lock()
        self._requests: list[threading.Thread] = []
        self._generator = threading.Thread(target=self._generate, daemon=True)
        self._arrival_log = JsonLinesTail(ARRIVALS)
        self._arrival_log.read()  # skips earlier loads
        self._arrivals = defaultdict[tuple[str, str], list[float]](list)

    def __enter__(self) -> Self:
        self._generator.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._generator.join()
        for request in self._requests:
            request.join()

    def arrivals(self, pod_name: str, route: Route) -> list[float]:
        """Return the Unix times at which a pod received this load's requests by one route."""
        for arrival in self._arrival_log.read():
            self._arrivals[arrival["pod"], arrival["route"]].append(arrival["at"])
        return self._arrivals[pod_name, route]

    def _generate(self) -> None:
        started_at = time.monotonic()
        for index in range(self._rps * MAX_LOAD_SECONDS):
            if self._stopped.wait(started_at + index / self._rps - time.monotonic()):
                return
            durations = self.stream_seconds
            output_tokens = round(durations[index % len(durations)] * TOKENS_PER_SECOND)
            for route in self._addresses:
                request = threading.Thread(target=self._send, args=(route, output_tokens), daemon=True)
                request.start()
                self._requests.append(request)

    def _send(self, route: Route, output_tokens: int) -> None:
        outcome = send_chat(self._addresses[route], route, output_tokens)
        with self._lock:
            self.outcomes[route][outcome] += 1


def send_chat(address: str, route: Route, output_tokens: int) -> str:
    """Send one streaming chat on a new connection, without retries. Return `OK` or a description of the failure."""
    prompt = secrets.token_hex(200)  # no shared prefix, so that no cache draws requests to one server
    body = {
        "model": MODEL,
        "messages": [{"role": "user", "content": prompt}],
        "max_tokens": output_tokens,
        "stream": True,
        "user": route,
    }
    try:
        with closing(http.client.HTTPConnection(address, timeout=READ_TIMEOUT_SECONDS)) as connection:
            connection.request("POST", CHAT_PATH, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode(errors="replace").strip()
    except (OSError, http.client.HTTPException) as error:
        return type(error).__name__
    if response.status != http.HTTPStatus.OK:
        return f"{response.status} {text[:100]}"
    return OK if text.endswith("data: [DONE]") else "incomplete stream"
