"""A client for vLLM's generation APIs and metrics, with the model of the lab's `random_model.py`."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Any, NamedTuple

import requests
from prometheus_client.parser import text_string_to_metric_families

TIMEOUT_SECONDS = 90.0
ANSWER_TOKENS = 8
CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"


class Call(NamedTuple):
    """A request for a greedy answer. `options` override the fields of its body."""

    prompt: str
    path: str = CHAT
    stream: bool = True
    options: Mapping[str, Any] = {}

    def body(self) -> str:
        """Return the JSON for the call's API."""
        fields = {
            COMPLETIONS: {"prompt": self.prompt, "max_tokens": ANSWER_TOKENS},
            RESPONSES: {"input": self.prompt, "max_output_tokens": ANSWER_TOKENS},
        }.get(self.path, {"messages": [{"role": "user", "content": self.prompt}], "max_tokens": ANSWER_TOKENS})
        return json.dumps({"model": "tiny", "temperature": 0, "stream": self.stream, **fields, **self.options})


class Answer(NamedTuple):
    """A response's status, or 0 if it broke off, and the model's words in it."""

    status: int
    words: tuple[str, ...] = ()
    has_error: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether it has all its tokens. A stream of Responses repeats them."""
        return self.status == HTTPStatus.OK and len(self.words) >= ANSWER_TOKENS and not self.has_error


def read_answer(connection: HTTPConnection) -> Answer:
    """Read a connection's response, and close it."""
    with closing(connection):
        try:
            response = connection.getresponse()
            text = response.read().decode()
        except OSError, HTTPException:
            return Answer(0)
    return Answer(response.status, tuple(re.findall(r"word\d+", text)), '"error":{' in text.replace(" ", ""))


@dataclass(frozen=True, slots=True)
class Client:
    """Calls a server or the gateway."""

    port: int
    metrics_port: int
    api_key: str

    @property
    def url(self) -> str:
        """The base URL."""
        return f"http://127.0.0.1:{self.port}"

    def send(self, call: Call) -> HTTPConnection:
        """Send a request without waiting for its response. Closing the connection cancels it."""
        headers = {"content-type": "application/json"}
        if self.api_key:
            headers["authorization"] = f"Bearer {self.api_key}"
        connection = HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)
        connection.request("POST", call.path, call.body(), headers)
        return connection

    def ask(self, call: Call) -> Answer:
        """Send a request, and wait for its answer."""
        return read_answer(self.send(call))

    def ask_uncached(self, call: Call) -> Answer:
        """Make the server compute the whole prompt, even if it has received its blocks before."""
        return self.ask(call._replace(options={"cache_salt": "reference"}))

    def metric(self, name: str, **labels: str) -> float:
        """Return the value of the one series with this name and these labels."""
        page = requests.get(f"http://127.0.0.1:{self.metrics_port}/metrics", timeout=TIMEOUT_SECONDS).text
        lines = "\n".join(line for line in page.splitlines() if line.startswith(name + "{"))
        samples = (sample for family in text_string_to_metric_families(lines) for sample in family.samples)
        (value,) = (sample.value for sample in samples if labels.items() <= sample.labels.items())
        return value

    @contextmanager
    def occupied(self) -> Iterator[None]:
        """Fill a decode server's only slot with a long answer, so that other requests queue."""
        call = Call("word001", options={"max_tokens": 8000})
        with closing(self.send(call)) as connection, connection.getresponse() as response:
            assert response.status == HTTPStatus.OK
            response.readline()
            yield
