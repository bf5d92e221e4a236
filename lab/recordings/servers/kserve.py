"""KServe's Python model server."""

from dataclasses import replace
from functools import partial

from lab.ports import free_port
from lab.recordings.install import install_pinned
from lab.recordings.load import Load, Request, State
from lab.recordings.server import SOCKET_WAIT, Endpoints, Server, Site
from lab.recordings.sleeping_model import Task, standard_loads


def _start(site: Site) -> Endpoints:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    site.run(site.program, "-m", "kserve_app", f"--http_port={port}", "--enable_grpc=false", ready_url=url)
    return Endpoints(url, f"{url}/metrics")


def _request(model: str, task: Task) -> Request:
    return Request(f"/v1/models/{model}:predict", {"instances": [task]})


_ASYNC = Server(
    name="kserve-async",
    preset="kserve",
    options="an async predict",
    install=partial(install_pinned, "kserve", "kserve", ("kserve==0.21.0",)),
    start=_start,
    loads=standard_loads(partial(_request, "async")),
    probe=Request("/v1/models/async"),
)
_ALWAYS_FAILING = Load((_request("blocking", {"seconds": 0.0, "fail": True}),), period_seconds=0.33)
_BLOCKING = replace(
    _ASYNC,
    name="kserve",
    options="a plain predict, which blocks the event loop; when failing, it always raises at once",
    loads=standard_loads(partial(_request, "blocking")) | {State.FAILING: _ALWAYS_FAILING},
    probe=Request("/v1/models/blocking"),
    blind_spots=(SOCKET_WAIT,),
)
SERVERS = (_BLOCKING, _ASYNC)
