"""Call every route of real vLLM with an application's key, in many spellings, with and without the picker.

vLLM runs with its development routes and runtime adapters, and lists its own routes, so new ones are tried too.
"""

from __future__ import annotations

import argparse
import os
import re
import tempfile
from contextlib import nullcontext
from pathlib import Path

import requests

from bench.real.environment import START_SECONDS
from bench.real.servers import PORT, install, start
from bench.report import Report
from lab.fleet import free_network
from lab.key_roles import GATEWAY_REFUSALS, call, hung_picker, spellings
from lab.process import http_ready, wait_until
from lab.serve import Serve

APPLICATION, LIMITED = "sk-app-5be1c07a9d3f42e68b10", "sk-limited-5be1c07a9d3f42e68b10"
INFERENCE = re.compile(
    r".*(completions|messages|responses|tokenize|generat|scor|embed|rerank|pooling|classify|/chat).*"
)
"""Written apart from the gateway's own list. Any other route that is not a GET counts as a command."""


def main(argv: list[str]) -> int:
    argparse.ArgumentParser("python -m bench key-roles", description=__doc__).parse_args(argv)
    programs, version = install("vllm")
    report = Report(f"an application's key in front of {version}")
    os.environ.update(VLLM_SERVER_DEV_MODE="1", VLLM_ALLOW_RUNTIME_LORA_UPDATING="1")
    host = f"{free_network(PORT, addresses=1, fleets=1)}.0.1"
    url = f"http://{host}:{PORT}"
    with (
        tempfile.TemporaryDirectory(prefix="trimtab-bench-") as name,
        start("vllm", programs, host, Path(name, "m")) as vllm,
    ):
        vllm.wait_ready(http_ready(f"{url}/health"), START_SECONDS)
        paths = requests.get(f"{url}/openapi.json", timeout=60).json()["paths"]
        routes = [(method.upper(), re.sub(r"\{.*?\}", "a", path)) for path in paths for method in paths[path]]
        commands = [(method, path) for method, path in routes if method != "GET" and not INFERENCE.fullmatch(path)]
        Path(name, "keys").write_text(f"version: 2\napp {APPLICATION}\nlimited {LIMITED} models=another\n")
        with Serve(Path(name, "serve.log"), url, f"--api-keys-file={name}/keys") as gateway:
            wait_until(lambda: "is up: vllm" in gateway.output(), START_SECONDS, "the gateway to find vLLM")
            for picker in ("running", "hung"):
                with hung_picker(gateway, LIMITED) if picker == "hung" else nullcontext():
                    calls = [f"{method} {target}" for method, path in commands for target in spellings(path, "tiny")]
                    passed = [
                        each for each in calls if call(gateway, APPLICATION, each, {}).code not in GATEWAY_REFUSALS
                    ]
                    body = {"model": "tiny", "prompt": [1, 2, 3], "max_tokens": 1}
                    statuses = [
                        call(gateway, key, "POST /v1/completions", body).status for key in (APPLICATION, LIMITED)
                    ]
                report.row(
                    picker=picker, routes=len(routes), commands=len(commands), calls=len(calls), passed=len(passed)
                )
                report.check(f"picker {picker}: commands that passed", ", ".join(passed) or "none", "none", not passed)
                is_right = statuses[0] == requests.codes.ok != statuses[1]
                report.check(f"picker {picker}: inference by both keys", str(statuses), "200, and a refusal", is_right)
    return report.finish()
