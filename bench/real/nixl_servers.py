"""A prefill and a decode server of real vLLM, joined by NIXL on loopback, and a client for vLLM's generation APIs."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

import requests
from prometheus_client.parser import text_string_to_metric_families

from bench.real.servers import SERVERS, install_packages
from bench.real.withheld import start_vllm, write_model
from lab.ports import free_port
from lab.process import Process

NIXL_PACKAGES = ("nixl==1.5.2", "nixl-cu13==1.5.2")
LOOPBACK_ONLY = {
    "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "UCX_NET_DEVICES": "lo",
    "UCX_TLS": "tcp,self",  # as between machines; shared memory could outlive a server
}
REASONING = '{"reasoning_start_str":"word508","reasoning_end_str":"word509"}'
"""Without it, vLLM refuses every thinking budget."""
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
        except (OSError, HTTPException):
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
        with closing(self.send(Call("word001", options={"max_tokens": 8000}))) as connection:
            connection.getresponse().readline()
            yield


def install(folder: Path) -> Path:
    """Install vLLM and NIXL, write the model into a folder, and return the folder of vLLM's programs."""
    vllm = SERVERS["vllm"]
    install_packages("vllm", (*vllm.packages, *NIXL_PACKAGES), vllm.overrides)
    return write_model(folder, "random_model.py")


def start_server(programs: Path, folder: Path, api_key: str, *flags: str, **transfer: str) -> tuple[Process, Client]:
    """Start a server without waiting for it. `transfer` adds to its --kv-transfer-config."""
    port = free_port()
    config = json.dumps({"kv_connector": "NixlConnector", "kv_buffer_device": "cpu", **transfer})
    # In bfloat16, rounding alone changes greedy answers when a prompt is computed in other chunks.
    flags += ("--dtype=float32", f"--kv-transfer-config={config}", f"--reasoning-config={REASONING}")
    if api_key:
        flags += (f"--api-key={api_key}",)
    process = start_vllm(programs, folder, port, *flags, VLLM_NIXL_SIDE_CHANNEL_PORT=str(free_port()), **LOOPBACK_ONLY)
    return process, Client(port, port, api_key)
