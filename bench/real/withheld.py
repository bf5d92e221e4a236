"""Check on real vLLM that tool calls which its parser withholds neither delay other requests nor get them a 429.

The model is a lookup table that opens a tool call and never closes it, so vLLM's own parser holds back the whole
answer. Two such requests run on two servers while short chats arrive. The previous release runs first, for comparison.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import requests

from bench.llm_routing.routers import extract_previous_release
from bench.real.servers import APPS, SERVERS, install
from bench.report import Report
from lab.gateway import ROOT, Gateway
from lab.ports import free_port
from lab.process import Process, http_ready, wait_until
from lab.redis import RedisServer
from trimtab.contract import Admission, Endpoint, Keys, ranking_document

POLICY = "models/llm"
TOOL_CALL_TOKENS = 2400
TTFT_SECONDS = 2.0
CHATS = 24
CHAT_GAP_SECONDS = 0.25
TIMEOUT_SECONDS = 300.0
LONG_PROMPT = "word " * 2000
"""Enough uncached text to pass for a backlog of prefills, like an agent's instructions and tools."""
FLAGS = (
    "--served-model-name=tiny --dtype=bfloat16 --enforce-eager --max-model-len=8192 --max-num-seqs=32 --block-size=32"
    " --num-gpu-blocks-override=1024 --distributed-executor-backend=uni --enable-auto-tool-choice"
    " --tool-call-parser=granite4 --host=127.0.0.1"
)
SCHEMA = {"type": "object", "properties": {}}
TOOL_REQUESTS = {
    "/v1/messages": lambda text: {
        "messages": [{"role": "user", "content": text}],
        "tools": [{"name": "write", "input_schema": SCHEMA}],
        "max_tokens": TOOL_CALL_TOKENS,
    },
    "/v1/responses": lambda text: {
        "input": text,
        "tools": [{"type": "function", "name": "write", "parameters": SCHEMA}],
        "max_output_tokens": TOOL_CALL_TOKENS,
    },
}


def write_model(folder: Path, script: str = "tool_call_model.py") -> Path:
    """Install vLLM, write the model into a folder, and return the folder of vLLM's programs."""
    programs, _ = install("vllm")
    command = [programs / "python", APPS / script, folder / "model"]
    subprocess.run(command, env=_environment(folder), check=True)
    return programs


def start_vllm(programs: Path, folder: Path, port: int, *flags: str, **variables: str) -> Process:
    """Start a server for the model in a folder, without waiting for it. `flags` override the defaults."""
    command = [f"{programs}/python", "-m", "vllm.entrypoints.openai.api_server", f"--model={folder / 'model'}"]
    env = {**_environment(folder), **variables}
    command += [f"--port={port}", *FLAGS.split(), *flags]
    return Process.start("vLLM", command, log=folder / f"{port}.log", env=env)


def _environment(folder: Path) -> dict[str, str]:
    # uv installs no bytecode, and compiling vLLM again would slow down every start.
    own = {"OMP_NUM_THREADS": "1", "HOME": str(folder), "PYTHONDONTWRITEBYTECODE": ""}
    return {**os.environ, **own, **SERVERS["vllm"].env}


def start_servers(folder: Path, stack: ExitStack) -> list[str]:
    """Write the model, start two servers, and return their URLs."""
    programs = write_model(folder)
    urls = []
    for port in (free_port(), free_port()):
        stack.callback(start_vllm(programs, folder, port).kill)
        urls.append(f"http://127.0.0.1:{port}")
    for url in urls:
        wait_until(http_ready(f"{url}/health"), 2 * TIMEOUT_SECONDS, "vLLM to start")
        chat(url)  # the first request is slow
    return urls


def chat(url: str) -> int:
    """Stream a short chat, and return its status."""
    body = {"model": "tiny", "messages": [{"role": "user", "content": "word"}], "max_tokens": 4, "stream": True}
    return requests.post(f"{url}/v1/chat/completions", json=body, timeout=TIMEOUT_SECONDS).status_code


def judge_chat(url: str) -> str:
    """Return "timely", "late", or the status of a chat that has failed. A short hold makes it late, and not refused."""
    started_at = time.monotonic()
    status = chat(url)
    if status != requests.codes.ok:
        return str(status)
    return "timely" if time.monotonic() - started_at <= TTFT_SECONDS else "late"


def call_tool(url: str, path: str, number: int) -> float:
    """Stream a tool call, and return the longest time without an event."""
    body = {"model": "tiny", "stream": True, **TOOL_REQUESTS[path](f"{number} {LONG_PROMPT}")}
    last_event_at = time.monotonic()
    silences = []
    with requests.post(url + path, json=body, timeout=TIMEOUT_SECONDS, stream=True) as response:
        response.raise_for_status()
        for _ in response.iter_content(None):
            silences.append(time.monotonic() - last_event_at)
            last_event_at = time.monotonic()
    return max(silences)


def measure(url: str, path: str) -> tuple[Counter[str], float]:
    """Return the outcomes of the chats beside two tool calls, and for how long those were withheld at least."""
    with ThreadPoolExecutor(CHATS + 2) as threads:
        calls = [threads.submit(call_tool, url, path, number) for number in range(2)]
        time.sleep(3.0)  # their prefill ends
        chats = []
        for _ in range(CHATS):
            chats.append(threads.submit(judge_chat, url))
            time.sleep(CHAT_GAP_SECONDS)
        return Counter(future.result() for future in chats), min(future.result() for future in calls)


def main(argv: list[str]) -> int:
    argparse.ArgumentParser("python -m bench vllm-withheld", description=__doc__).parse_args(argv)
    report = Report("short chats beside withheld tool calls, on real vLLM")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name, ExitStack() as stack:
        folder = Path(name)
        rows = [Endpoint(url, url, 1, 0.5, "serving") for url in start_servers(folder, stack)]
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        rules = Admission(first_token_seconds=TTFT_SECONDS, inter_token_seconds=0.1)
        fields = {"seq": 1, "published_at": time.time(), "valid_for": 3600, "limit": None, "panic": False}
        document = ranking_document(
            policy=POLICY, endpoints=rows, llm=True, prefix_aware=True, admission=rules, **fields
        )
        stack.enter_context(redis.client()).set(Keys(POLICY).ranking, document)
        for release, source in (("previous", extract_previous_release()), ("this", ROOT)):
            with Gateway(folder / release, POLICY, redis.url, source=source) as gateway:
                for path in TOOL_REQUESTS:
                    outcomes, silent_seconds = measure(gateway.url, path)
                    timely = outcomes["timely"]
                    report.row(
                        release=release,
                        api=path,
                        withheld_s=silent_seconds,
                        timely=timely,
                        late=outcomes["late"],
                        refused=outcomes["429"],
                    )
                    if source == ROOT:
                        report.check(f"{path}: timely chats", timely, f"{CHATS}", timely == CHATS)
                    else:  # or else this scene does not show the fault
                        report.check(f"{path}: chats refused before", outcomes["429"], "> 0", outcomes["429"] > 0)
    return report.finish()
