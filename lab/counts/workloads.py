"""The kinds of request whose cost is counted."""

import json
from typing import NamedTuple

CHAT_PATH = "/v1/chat/completions"
MODEL = "m0"


class Workload(NamedTuple):
    """Requests of one kind. Chats go to vLLM, and the others to a server without a profile."""

    path: str
    text_bytes: int
    is_stream: bool = False
    is_job: bool = False

    @property
    def is_chat(self) -> bool:
        """Whether its servers are LLM engines."""
        return self.path == CHAT_PATH

    def build_body(self, number: int) -> bytes:
        """Return a request's JSON. Chats share their system prompt."""
        text = f"{number:04} " * (self.text_bytes // 5)
        if not self.is_chat:
            return json.dumps({"inputs": text}).encode()
        messages = [{"role": "system", "content": "Be brief. " * 40}, {"role": "user", "content": text}]
        return json.dumps({"model": MODEL, "stream": self.is_stream, "messages": messages}).encode()


WORKLOADS = {
    "small": Workload("/predict", 200),
    "chat": Workload(CHAT_PATH, 1500),
    "stream": Workload(CHAT_PATH, 1500, is_stream=True),
    "long-stream": Workload(CHAT_PATH, 30_000, is_stream=True),
    "job": Workload("/predict", 200, is_job=True),
}
