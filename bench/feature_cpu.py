"""Compare the CPU time per request of `serve`: the previous release, this one, and this one with all features.

Those are TLS on both sides, API keys, a key for the server, the access log, token counts, and a trace of every request.
Eight clients stream answers of 50 tokens to prompts of 8 kB. The gateways take turns in short rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import secrets
import ssl
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from unittest import mock

from aiohttp import ClientSession, TCPConnector, web

from bench.llm_routing.cpu import cpu_seconds
from bench.llm_routing.routers import extract_previous_release
from bench.report import Report
from lab.cluster.certificates import write_certificates
from lab.gateway import environment_for
from lab.ports import free_port
from lab.serve import Serve

ROUNDS = 7
CLIENTS = 8
REQUESTS_PER_CLIENT = 15
KEY = "sk-benchmark-0123456789"


async def answer(request: web.Request) -> web.StreamResponse:
    """Stand in for an LLM server and for a collector."""
    await request.read()
    if not request.path.endswith("completions"):
        return web.json_response({"data": [{"id": "m"}]})
    response = web.StreamResponse(headers={"content-type": "text/event-stream"})
    await response.prepare(request)
    for _ in range(50):
        await response.write(b'data: {"choices":[{"index":0,"delta":{"content":"word"},"token_ids":null}]}\n\n')
        await asyncio.sleep(0.002)
    await response.write(b'data: {"usage":{"prompt_tokens":2000,"completion_tokens":50}}\n\ndata: [DONE]\n\n')
    return response


def start_gateways(folder: Path, plain_url: str, tls_url: str, stack: ExitStack) -> dict[str, Serve]:
    """Start the three gateways."""
    (folder / "keys").write_text(f"team {KEY}\n")
    (folder / "server-keys").write_text(f"* {KEY}\n")
    files = {"tls-cert": "server.crt", "tls-key": "server.key", "server-ca-file": "ca.crt", "access-log": "requests"}
    files |= {"api-keys-file": "keys", "server-keys-file": "server-keys"}
    flags = [f"--{flag}={folder / name}" for flag, name in files.items()]
    setups = {
        "previous": (environment_for(extract_previous_release()), [plain_url]),
        "off": ({}, [plain_url]),
        "on": ({"OTEL_EXPORTER_OTLP_ENDPOINT": plain_url}, [tls_url, *flags]),
    }
    gateways = {}
    for name, (environment, arguments) in setups.items():
        with mock.patch.dict(os.environ, environment):
            gateways[name] = stack.enter_context(Serve(folder / f"{name}.log", *arguments, "--slo=ttft=60s,itl=1s"))
    gateways["on"].url = gateways["on"].url.replace("http", "https")
    return gateways


async def measure_round(session: ClientSession, gateway: Serve) -> float:
    """Return the milliseconds of CPU time per request, of the picker and Envoy together."""

    async def chat() -> None:
        for _ in range(REQUESTS_PER_CLIENT):
            body = {"model": "m", "stream": True, "messages": [{"content": secrets.token_hex(4000)}]}
            async with session.post(f"{gateway.url}/v1/chat/completions", json=body, raise_for_status=True) as response:
                await response.read()

    before = cpu_seconds(gateway.process)
    await asyncio.gather(*(chat() for _ in range(CLIENTS)))
    return 1000 * (cpu_seconds(gateway.process) - before) / (CLIENTS * REQUESTS_PER_CLIENT)


async def measure(folder: Path, stack: ExitStack) -> list[dict[str, float]]:
    """Return each round's figures, by gateway."""
    write_certificates(folder)
    server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_tls.load_cert_chain(folder / "server.crt", folder / "server.key")
    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    plain_port, tls_port = free_port(), free_port()
    await web.TCPSite(runner, "127.0.0.1", plain_port).start()
    await web.TCPSite(runner, "127.0.0.1", tls_port, ssl_context=server_tls).start()
    urls = (f"http://127.0.0.1:{plain_port}", f"https://localhost:{tls_port}")
    gateways = await asyncio.to_thread(start_gateways, folder, *urls, stack)
    connector = TCPConnector(ssl=ssl.create_default_context(cafile=folder / "ca.crt"))
    async with ClientSession(connector=connector, headers={"authorization": f"Bearer {KEY}"}) as session:
        rounds = []
        for _ in range(ROUNDS + 1):
            rounds += [{name: await measure_round(session, each) for name, each in gateways.items()}]
    await runner.cleanup()
    return rounds[1:]  # the first is a warm-up


def main(argv: list[str]) -> int:
    argparse.ArgumentParser("python -m bench feature-cpu", description=__doc__).parse_args(argv)
    report = Report("CPU milliseconds per request, median of the rounds")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, ExitStack() as stack:
        rounds = asyncio.run(measure(Path(folder), stack))
    report.row(**{name: median(each[name] for each in rounds) for name in rounds[0]})
    for name, limit in (("off", 1.0), ("on", 1.3)):
        ratio = median(each[name] / each["previous"] for each in rounds)
        report.check(f"features {name} / previous release", ratio, f"<= {limit}", ratio <= limit)
    return report.finish()
