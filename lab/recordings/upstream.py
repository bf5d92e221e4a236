"""A sleeping model server for the proxies to forward to."""

import json
import time
from http import HTTPStatus
from threading import Semaphore

from lab.mocks.mock_server import Call, MockServer, Reply
from lab.recordings.server import Site

SLOTS = 2
_CHOICE = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "done"}}
_COMPLETION = {"id": "1", "object": "chat.completion", "created": 0, "model": "model", "choices": [_CHOICE]}


def start_upstream(site: Site) -> MockServer:
    """Serve chat completions whose `task` has the model's `seconds`, and may ask it to `fail` or to `disconnect`."""
    slots = Semaphore(SLOTS)

    def respond(call: Call) -> Reply | None:
        if call.method == "GET":
            return Reply(b"{}")
        task = json.loads(call.body)["task"]
        with slots:
            time.sleep(task["seconds"])
        if task.get("disconnect"):
            return None
        if task["fail"]:
            return Reply(b'{"error": {"message": "the model failed"}}', HTTPStatus.INTERNAL_SERVER_ERROR)
        return Reply(json.dumps(_COMPLETION).encode())

    return site.cleanup.enter_context(MockServer(respond))
