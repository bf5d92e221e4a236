"""BentoML 1.1."""

from functools import partial

from lab.ports import free_port
from lab.recordings.install import install_pinned
from lab.recordings.load import Request
from lab.recordings.server import Endpoints, Server, Site
from lab.recordings.sleeping_model import standard_loads

_PINS = ("bentoml==1.1.11", "setuptools==79.0.1")  # it imports pkg_resources
_PROBE = Request("/readyz")


def _start(site: Site) -> Endpoints:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    arguments = f"-m bentoml serve bentoml_legacy_app:service --api-workers 1 --host 127.0.0.1 --port {port}"
    site.run(site.program, *arguments.split(), ready_url=url + _PROBE.path)
    return Endpoints(url, f"{url}/metrics")


SERVERS = (
    Server(
        name="bentoml-legacy",
        preset="bentoml-legacy",
        options="one API worker with an async API, and no runner",
        install=partial(install_pinned, "bentoml-legacy", "bentoml", _PINS),
        start=_start,
        loads=standard_loads(lambda task: Request("/predict", task)),
        probe=_PROBE,
    ),
)
