"""Bursts of chats for three tiny models in turn, directly and through `serve`. It needs `hack/servers.sh`."""

from __future__ import annotations

import argparse
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

import requests

from bench.report import Report
from lab.real_servers import RealServers
from lab.serve import Serve

MODELS = ("gemma", "llama", "phi")
CHATS = 45
GAP_SECONDS = 0.01


def burst(url: str) -> tuple[float, int]:
    """Return the time of one burst, and its failed chats."""

    def fails(number: int) -> bool:
        time.sleep(number * GAP_SECONDS)
        messages = [{"role": "user", "content": f"Hello {number}"}]
        body = {"model": MODELS[number % len(MODELS)], "max_tokens": 20, "messages": messages}
        try:
            return not requests.post(f"{url}/v1/chat/completions", json=body, timeout=120).ok
        except requests.RequestException:
            return True

    started_at = time.monotonic()
    with ThreadPoolExecutor(CHATS) as pool:
        failed = sum(pool.map(fails, range(CHATS)))
    return time.monotonic() - started_at, failed


def start(servers: RealServers, kind: str, room: int) -> str:
    """Start a server with room for some of the models, and return its URL."""
    if kind == "ollama":
        return servers.start_ollama(*MODELS, room=room)
    paths = [servers.write_model(model) for model in MODELS]
    return servers.start_llamacpp("--models-dir", str(paths[0].parent), "--models-max", str(room))


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench ollama-swaps", description=__doc__)
    parser.add_argument("--server", choices=("ollama", "llama.cpp"), default="ollama", help="default: ollama")
    kind = parser.parse_args(argv).server
    report = Report(f"median seconds for {CHATS} chats on {kind}")
    for room, rounds, max_ratio in ((1, 2, 0.5), (len(MODELS), 9, 1.1)):
        with tempfile.TemporaryDirectory() as folder, RealServers(Path(folder)) as servers:
            url = start(servers, kind, room)
            gateway = servers.enter_context(Serve(Path(folder) / "serve.log", url))
            runs = [(*burst(gateway.url), *burst(url)) for _ in range(rounds)]
        seconds, failed, direct_seconds, direct_failed = zip(*runs, strict=True)
        report.row(room=room, way="directly", seconds=median(direct_seconds), failed=sum(direct_failed))
        report.row(room=room, way="gateway", seconds=median(seconds), failed=sum(failed), first_burst=seconds[0])
        ratio = median(seconds) / median(direct_seconds)
        report.check(f"room for {room}", ratio, f"at most {max_ratio}", ratio <= max_ratio and not any(failed))
    return report.finish()
