"""`make bench-real-serve`: check `trimtab serve` in front of two real vLLM servers on CPU.

It measures the start, compares every route of vLLM's OpenAPI document directly and through the gateway, and kills and
restarts a server under load. The arguments replace the `trimtab` command, to check an installed one.
"""

from __future__ import annotations

import re
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from threading import Event, Thread
from typing import Any, NamedTuple

import requests

from bench.real.withheld import TIMEOUT_SECONDS, start_vllm, write_model
from bench.report import Report
from lab.ports import free_port
from lab.process import Process, http_ready, wait_until
from lab.serve import TRIMTAB, Serve

MAX_START_SECONDS = 2.0
MAX_MEGABYTES = 130.0
MAX_RETURN_SECONDS = 10.0
CLIENTS = 4
GAP_SECONDS = 0.2
BROWSER = {"Origin": "http://app.example", "Access-Control-Request-Method": "POST"}
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 2}
COMPLETION = {"model": "tiny", "prompt": "hello", "max_tokens": 2}
RESPONSE = {"model": "tiny", "input": "hello", "max_output_tokens": 16}
BODIES = (
    *(CHAT, COMPLETION, RESPONSE),
    *({**body, "stream": True} for body in (CHAT, COMPLETION, RESPONSE)),
    *({name: value for name, value in body.items() if name != "model"} for body in (CHAT, COMPLETION, RESPONSE)),
    {**CHAT, "model": "missing"},
    {**CHAT, "messages": [CHAT["messages"]]},
    {**COMPLETION, "prompt": "word " * 20_000},
    {"model": "tiny", "tokens": [5, 6]},
    {"model": "tiny", "token_ids": [5, 6], "sampling_params": {"max_tokens": 2}},
    {},
    None,
)
"""Each POST route gets all of these, so that it is compared with both valid and invalid requests."""


class Outcome(NamedTuple):
    """One request of the load. `server` is empty if it has failed."""

    started_at: float
    ended_at: float
    server: str


def send(url: str, method: str, path: str, **options: Any) -> requests.Response:
    return requests.request(method, url + path, timeout=TIMEOUT_SECONDS, allow_redirects=False, **options)


def list_calls(url: str) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Yield the method, path and options of the calls that cover a server's routes."""
    for path, methods in send(url, "GET", "/openapi.json").json()["paths"].items():
        yield "OPTIONS", path, {"headers": BROWSER}
        for method in map(str.upper, methods):
            for body in BODIES if method == "POST" else (None,):
                yield method, path, {"json": body}
    for path in ("/openapi.json", "/docs", "/metrics", "/missing"):
        yield "GET", path, {}


def compare_routes(report: Report, direct: str, gateway: str) -> None:
    """Send each call directly and through the gateway, and compare the statuses."""
    stored = {url: send(url, "POST", "/v1/responses", json=RESPONSE).json()["id"] for url in (direct, gateway)}
    unknown = dict.fromkeys(stored, "resp_missing")
    routes: dict[tuple[str, str], set[int]] = {}
    different = 0
    for method, path, options in list_calls(direct):
        for ids in (stored, unknown) if "{" in path else (unknown,):
            statuses = [send(url, method, re.sub(r"\{.*?\}", ids[url], path), **options).status_code for url in ids]
            routes.setdefault((path, method), set()).add(statuses[0])
            if statuses[0] != statuses[1]:
                different += 1
                print(
                    f"{method} {path} {str(options)[:100]}: {statuses[0]} directly, {statuses[1]} through the gateway"
                )
    for (path, method), seen in routes.items():
        if method != "OPTIONS":
            report.row(route=f"{method} {path}", statuses=" ".join(map(str, sorted(seen))))
    report.check("calls whose status differs through the gateway", different, "0", not different)


def chat_until(stop: Event, url: str, outcomes: list[Outcome]) -> None:
    """Send streaming chats without retries."""
    while not stop.wait(GAP_SECONDS):
        started_at = time.monotonic()
        body = {**CHAT, "messages": [{"role": "user", "content": f"{started_at} " * 50}], "stream": True}
        try:
            response = send(url, "POST", "/v1/chat/completions", json=body)
            server = response.headers["x-trimtab-server"] if "[DONE]" in response.text else ""
        except requests.RequestException:
            server = ""
        outcomes.append(Outcome(started_at, time.monotonic(), server))


def kill_and_restart(report: Report, gateway: str, victim: Process, port: int, restart: Any) -> None:
    """Kill a server under load, and start it again."""
    stop = Event()
    outcomes: list[Outcome] = []
    clients = [Thread(target=chat_until, args=(stop, gateway, outcomes), daemon=True) for _ in range(CLIENTS)]
    for client in clients:
        client.start()
    time.sleep(5.0)
    victim.kill()
    killed_at = time.monotonic()
    restart()
    wait_until(http_ready(f"http://127.0.0.1:{port}/health"), 2 * TIMEOUT_SECONDS, "vLLM to restart")
    healthy_at = time.monotonic()
    time.sleep(2 * MAX_RETURN_SECONDS)
    stop.set()
    for client in clients:
        client.join()
    failed = [outcome for outcome in outcomes if not outcome.server]
    running = sum(outcome.started_at < killed_at < outcome.ended_at + GAP_SECONDS for outcome in failed)
    print(f"{len(outcomes)} requests; {running} that were running at the kill failed")
    report.check("other requests that failed", len(failed) - running, "0", len(failed) == running)
    returns = [
        o.started_at - healthy_at for o in outcomes if o.started_at > killed_at and o.server.endswith(f":{port}")
    ]
    seconds = min(returns, default=None)
    is_back = seconds is not None and seconds <= MAX_RETURN_SECONDS
    report.check("seconds from healthy to its first request", seconds, f"<= {MAX_RETURN_SECONDS:g}", is_back)


def resident_megabytes(pids: Sequence[int | None]) -> float:
    """Return the sum of the processes' resident memory, which includes their mapped program files."""
    statuses = [Path(f"/proc/{pid}/status").read_text() for pid in pids]
    return sum(int(re.findall(r"VmRSS:\s*(\d+)", status)[0]) for status in statuses) * 1024 / 1e6


def main() -> int:
    report = Report("trimtab serve in front of real vLLM")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name, ExitStack() as stack:
        folder = Path(name)
        programs = write_model(folder)

        def start(port: int) -> Process:
            server = start_vllm(programs, folder, port, VLLM_ENABLE_RESPONSES_API_STORE="1")
            stack.callback(server.kill)
            return server

        servers = {port: start(port) for port in (free_port(), free_port())}
        urls = [f"http://127.0.0.1:{port}" for port in servers]
        for url in urls:
            wait_until(http_ready(f"{url}/health"), 2 * TIMEOUT_SECONDS, "vLLM to start")
            send(url, "POST", "/v1/chat/completions", json=CHAT)  # the first request is slow
        started_at = time.monotonic()
        gateway = Serve(folder / "serve.log", *urls, "--server-header", trimtab=sys.argv[1:] or TRIMTAB)
        stack.enter_context(gateway)
        send(gateway.url, "POST", "/v1/chat/completions", json=CHAT).raise_for_status()
        seconds = time.monotonic() - started_at
        report.check("seconds to the first answer", seconds, f"<= {MAX_START_SECONDS:g}", seconds <= MAX_START_SECONDS)
        compare_routes(report, urls[0], gateway.url)
        port, victim = next(iter(servers.items()))
        kill_and_restart(report, gateway.url, victim, port, lambda: start(port))
        megabytes = resident_megabytes([gateway.process.pid, gateway.envoy_pid()])
        report.check("resident memory at the end, MB", megabytes, f"<= {MAX_MEGABYTES:g}", megabytes <= MAX_MEGABYTES)
        print(gateway.output())
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
