"""SGLang on a CPU, with stubs for its compiled kernels."""

import os
from dataclasses import replace

from lab.ports import free_port
from lab.real_servers import locations
from lab.recordings import random_model
from lab.recordings.background_probes import start_probing
from lab.recordings.install import Installation, install_locked
from lab.recordings.load import Request, State
from lab.recordings.server import APPS, BlindSpot, Endpoints, Reading, Remedy, Server, Site
from trimtab_common.signals import Signal

_FLAGS = (
    "--host=127.0.0.1",
    f"--model-path={random_model.FOLDER}",
    f"--served-model-name={random_model.NAME}",
    "--device=cpu",
    "--attention-backend=torch_native",
    "--grammar-backend=none",
    "--dtype=float32",
    "--disable-overlap-schedule",
    "--sleep-on-idle",
    "--enable-metrics",
    "--max-total-tokens=16384",
    "--max-running-requests=2",
)
_VARIABLES = {
    "PYTHONPATH": f"{APPS}{os.pathsep}{locations.APPS}",
    "SGLANG_USE_CPU_ENGINE": "1",
    "SGLANG_RUST_BUILD_MODE": "never",
    "SGLANG_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "TORCHDYNAMO_DISABLE": "1",
}
_PROBE = Request("/v1/models")
_GENERATING_PROBE = Request("/health")
"""Runs the model and takes a second, so it is sent besides the frequent probe."""


def _install() -> Installation:
    random_model.install_random_model()
    return install_locked("sglang", "sglang")


def _start(site: Site) -> Endpoints:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    flags = [*_FLAGS, f"--port={port}"]
    if site.state is State.FAILING:
        flags.append("--max-queued-requests=1")
    # Only this probe waits for SGLang's warm-up request, whose refusal would end the server.
    site.run(site.program, "-m", "sglang_app", *flags, ready_url=url + _GENERATING_PROBE.path, env=_VARIABLES)
    if site.state is State.PROBED:
        start_probing(site, url, _GENERATING_PROBE)
    return Endpoints(url, f"{url}/metrics")


_PLAIN = Server(
    name="sglang",
    preset="sglang",
    options="--max-running-requests=2, at 0.1 s a step; when failing, --max-queued-requests=1 refuses with 503",
    install=_install,
    start=_start,
    loads=random_model.engine_loads(stream=False),
    probe=_PROBE,
    blind_spots=(
        BlindSpot(
            (Signal.LATENCY,),
            Reading.HIGH,
            "refused requests are not timed",
            states=(State.FAILING,),
            remedy=Remedy.SUCCESSES_ONLY,
        ),
    ),
)
_STREAMING = replace(
    _PLAIN,
    name="sglang-streaming",
    options="--max-running-requests=2, at 0.1 s a step; when failing, --max-queued-requests=1 refuses streams",
    loads=random_model.engine_loads(stream=True),
    blind_spots=(
        *_PLAIN.blind_spots,
        BlindSpot(
            (Signal.RATE, Signal.ERRORS),
            Reading.LOW,
            "a refused stream has status 200, and only its body says that it failed",
            states=(State.FAILING,),
        ),
    ),
)
SERVERS = (_PLAIN, _STREAMING)
