"""llama.cpp's server."""

import re

from lab.ports import free_port
from lab.real_servers.gguf import build_model
from lab.real_servers.gguf_servers import PROGRAMS
from lab.real_servers.install import run_installer
from lab.real_servers.throttle import throttle_process
from lab.recordings.install import Installation
from lab.recordings.load import Load, Request, State
from lab.recordings.random_model import completion
from lab.recordings.server import BlindSpot, Endpoints, Reading, Server, Site
from trimtab_common.signals import Signal

_FLAGS = ("--host", "127.0.0.1", "--offline", "--threads", "1", "--metrics", "--parallel", "2", "--kv-unified")
_ANSWER_TOKENS = 1500
_CACHE_TOKENS = 4096
_FAILING_CACHE_TOKENS = 2048
"""Enough for one answer, but not for two at a time."""
_SLOWDOWN = 6
"""The tiny model would otherwise answer within the time that a client needs to connect."""
_RUN_SECONDS = 0.005
_PROBE = Request("/health")
_ANSWER = (completion(_ANSWER_TOKENS),)


def _install() -> Installation:
    run_installer("servers.sh")
    environment = PROGRAMS / "llama.cpp"
    (package,) = environment.glob("conda-meta/llama.cpp-*.json")
    build = re.findall(r"\d+", package.name)[0]
    return Installation(environment / "bin" / "llama-server", f"llama.cpp b{build}")


def _start(site: Site) -> Endpoints:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    (site.folder / "model.gguf").write_bytes(build_model("model"))
    cache_tokens = _FAILING_CACHE_TOKENS if site.state is State.FAILING else _CACHE_TOKENS
    arguments = f"--model model.gguf --port {port} --ctx-size {cache_tokens}"
    process = site.run(site.program, *_FLAGS, *arguments.split(), ready_url=url + _PROBE.path)
    site.cleanup.enter_context(throttle_process(process, _SLOWDOWN, _RUN_SECONDS))
    return Endpoints(url, f"{url}/metrics")


SERVERS = (
    Server(
        name="llama-cpp",
        preset="llama-cpp",
        options="--parallel 2 --kv-unified; when failing, the KV cache is too small for two answers",
        install=_install,
        start=_start,
        # The clients never pause, because a dozen samples of a gauge cannot estimate a duty cycle.
        loads={
            State.CALM: Load(_ANSWER),
            State.FULL: Load(_ANSWER, clients=8),
            State.FAILING: Load(_ANSWER, clients=2),
            State.PROBED: Load((completion(2 * _ANSWER_TOKENS),)),
        },
        probe=_PROBE,
        blind_spots=(
            BlindSpot(
                (Signal.RATE, Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.ERRORS),
                Reading.ABSENT,
                "the server counts and times tokens, but not requests",
            ),
        ),
    ),
)
