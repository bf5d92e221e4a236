"""Run the manual's LiteLLM configuration with the real proxy: a provider takes the chats that Trimtab refuses.

The model server and the provider are stand-ins on loopback. The server runs one request at a time.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import requests

from bench.real.servers import ROOT, install_packages
from bench.report import Report
from lab.ports import free_port
from lab.process import Process, http_ready, wait_until
from lab.serve import Serve

KEY = "sk-5be1c07a9d3f42e68b10"
POLICY = """apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: chat, namespace: models}
spec:
  instances: {selector: {job: chat}}
  signals: {preset: fastapi}
  routing: {}
  slo: {latency: 30s}
  admission: {maxWait: 1s}
"""


def start_stand_in(stack: ExitStack, name: str, is_busy: threading.Event, may_finish: threading.Event) -> str:
    """Start a server that answers each chat with its own name, and return its URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.answer({"data": [{"id": "Qwen/Qwen3-8B"}]})

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            is_busy.set()
            may_finish.wait(60)
            choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": name}}
            self.answer({"id": "1", "object": "chat.completion", "created": 0, "model": "m", "choices": [choice]})

        def answer(self, document: object) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(document).encode())

        def log_message(self, *_: object) -> None:
            pass

    server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    stack.callback(server.shutdown)
    return f"http://127.0.0.1:{server.server_port}"


def main(argv: list[str]) -> int:
    argparse.ArgumentParser("python -m bench litellm", description=__doc__).parse_args(argv)
    programs, version = install_packages("litellm", ("litellm[proxy]",))
    report = Report(f"{version} in front of the gateway")
    is_busy, may_finish, always = threading.Event(), threading.Event(), threading.Event()
    always.set()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        (folder / "keys").write_text(f"version: 2\nlitellm {KEY}\n")
        (folder / "policy.yaml").write_text(POLICY)
        flags = ["--slots=1", f"--policy={folder / 'policy.yaml'}", f"--api-keys-file={folder / 'keys'}"]
        own = start_stand_in(stack, "own", is_busy, may_finish)
        gateway = stack.enter_context(Serve(folder / "serve.log", own, *flags))
        config = re.findall(r"```yaml\n(model_list.*?)```", (ROOT / "docs/sharing.md").read_text(), re.DOTALL)[0]
        config = config.replace("http://127.0.0.1:10000", gateway.url)
        config = config.replace("https://provider.example", start_stand_in(stack, "provider", always, always))
        (folder / "config.yaml").write_text(config)
        url = f"http://127.0.0.1:{(port := free_port())}"
        command = [str(programs / "litellm"), "--config=config.yaml", "--host=127.0.0.1", f"--port={port}"]
        offline = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_TELEMETRY": "False", "DO_NOT_TRACK": "1"}
        env = {**os.environ, **offline, "GATEWAY_KEY": KEY, "PROVIDER_KEY": "other", "LITELLM_MASTER_KEY": f"{KEY}-1"}
        ready = http_ready(f"{url}/health/liveliness")
        stack.enter_context(
            Process.start(
                "LiteLLM", command, log=folder / "log", folder=folder, env=env, ready=ready, ready_within_seconds=300
            )
        )

        def ask() -> str:
            body = {"model": "chat", "messages": [{"role": "user", "content": "Hello"}]}
            headers = {"Authorization": f"Bearer {env['LITELLM_MASTER_KEY']}"}
            response = requests.post(f"{url}/v1/chat/completions", json=body, headers=headers, timeout=60)
            return response.json()["choices"][0]["message"]["content"] if response.ok else response.text

        with ThreadPoolExecutor(1) as thread:
            first = thread.submit(ask)
            wait_until(lambda: is_busy.is_set() or first.done(), 60, "the first chat")
            second = ask()
            may_finish.set()
            answers = [first.result(), second, ask()]
    expected = ["own", "provider", "own"]
    report.check("who answers before, during and after an overload", str(answers), str(expected), answers == expected)
    return report.finish()
