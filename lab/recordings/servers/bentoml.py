"""BentoML, with one service and with two."""

from dataclasses import replace
from functools import partial

from lab.ports import free_port
from lab.recordings.install import install_locked
from lab.recordings.load import Request
from lab.recordings.server import Endpoints, Server, Site
from lab.recordings.sleeping_model import standard_loads


def _start(site: Site, service: str) -> Endpoints:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    arguments = f"-m bentoml serve bentoml_app:{service} --host 127.0.0.1 --port {port}"
    site.run(site.program, *arguments.split(), ready_url=f"{url}/readyz")
    return Endpoints(url, f"{url}/metrics")


_SINGLE = Server(
    name="bentoml",
    preset="bentoml",
    options="one service with an async API",
    install=partial(install_locked, "web", "bentoml"),
    start=partial(_start, service="Model"),
    loads=standard_loads(lambda task: Request("/predict", task)),
    probe=Request("/readyz"),
)
_DEPENDS = replace(
    _SINGLE,
    name="bentoml-depends",
    options="a service that calls another once through bentoml.depends; runner_connection.max_requests raised",
    start=partial(_start, service="Pipeline"),
)
SERVERS = (_SINGLE, _DEPENDS)
