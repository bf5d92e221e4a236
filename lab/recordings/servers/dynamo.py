"""A worker of NVIDIA Dynamo, behind Dynamo's frontend."""

from typing import cast

from lab.ports import free_port
from lab.recordings import random_model
from lab.recordings.install import Installation, install_pinned
from lab.recordings.load import Request, State
from lab.recordings.server import BlindSpot, Endpoints, Reading, Server, Site
from lab.recordings.sleeping_model import Task, standard_loads
from trimtab_common.signals import Signal

_VARIABLES = {
    "DYN_DISCOVERY_BACKEND": "file",
    "DYN_EVENT_PLANE": "zmq",
    "DYN_EVENT_PLANE_HOST": "127.0.0.1",
    "DYN_SYSTEM_HOST": "127.0.0.1",
    "DYN_TCP_RPC_HOST": "127.0.0.1",
    "DYN_TCP_RESPONSE_STREAM_HOST": "lo",
}
_PROBE = Request("/health")


def _install() -> Installation:
    random_model.install_random_model()  # for its tokenizer
    return install_pinned("dynamo", "ai-dynamo", ("ai-dynamo==1.6.0",))


def _start(site: Site) -> Endpoints:
    port = free_port()
    worker_port = free_port()
    url = f"http://127.0.0.1:{port}"
    metrics_url = f"http://127.0.0.1:{worker_port}/metrics"
    env = _VARIABLES | {"DYN_FILE_KV": str(site.folder / "discovery")}
    worker_env = env | {"DYN_SYSTEM_PORT": str(worker_port)}
    site.run(site.program, "-m", "dynamo_app", random_model.FOLDER, ready_url=metrics_url, env=worker_env)
    arguments = f"-m dynamo.frontend --http-host 127.0.0.1 --http-port {port}"
    site.run(site.program, *arguments.split(), ready_url=url + _PROBE.path, env=env)
    return Endpoints(url, metrics_url)


def _request(task: Task) -> Request:
    """Encode a task as `apps/dynamo_app.py` expects it."""
    prompt = "word001 word002" if task["fail"] else "word001"
    milliseconds = round(1000 * cast("float", task["seconds"]))
    return Request("/v1/completions", {"model": random_model.NAME, "prompt": prompt, "max_tokens": milliseconds})


SERVERS = (
    Server(
        name="dynamo",
        preset="dynamo",
        options="a Python worker whose engine fails by raising; requests and probes go to the frontend",
        install=_install,
        start=_start,
        loads=standard_loads(_request),
        probe=_PROBE,
        blind_spots=(
            BlindSpot(
                (Signal.ERRORS,),
                Reading.LOW,
                "an exception in the engine travels in the response stream, which the worker counts as delivered",
                states=(State.FAILING,),
            ),
        ),
    ),
)
