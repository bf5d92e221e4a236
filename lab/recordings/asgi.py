"""Install and start `apps/asgi_app.py`, which several instrumentation libraries share."""

from collections.abc import Mapping

from lab.ports import free_port
from lab.recordings.install import Installation, install_pinned
from lab.recordings.load import Load, Request, State
from lab.recordings.server import BlindSpot, Endpoints, Reading, Site
from lab.recordings.sleeping_model import FAILURE, SUCCESS, standard_loads
from trimtab_common.signals import Signal

PINS = (
    "fastapi==0.170.4",
    "uvicorn==0.58.0",
    "prometheus-fastapi-instrumentator==8.1.0",
    "starlette-exporter==0.24.0",
    "opentelemetry-instrumentation-fastapi==0.67b1",
    "opentelemetry-exporter-prometheus==0.67b1",
)
PROBE = Request("/health")
LOADS = standard_loads(lambda task: Request("/predict", task))
_SUCCESS = Request("/predict", SUCCESS)
BROKEN_STREAM_LOADS = LOADS | {
    State.FAILING: Load(
        (_SUCCESS, Request("/predict", FAILURE), _SUCCESS, Request("/stream", FAILURE)), period_seconds=0.33
    )
}
"""A quarter of the requests get a 500, and another quarter break after the headers of a 200."""
BROKEN_STREAMS = BlindSpot(
    (Signal.ERRORS,), Reading.LOW, "a stream that breaks after its headers counts as a 200", states=(State.FAILING,)
)


def install_asgi(package: str) -> Installation:
    """Install FastAPI with all the libraries, of which `package` is to be recorded."""
    return install_pinned("asgi", package, PINS)


def start_asgi(site: Site, factory: str, env: Mapping[str, str] | None = None) -> Endpoints:
    """Serve the app that a function of `apps/asgi_app.py` returns."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    arguments = f"-m uvicorn --factory asgi_app:{factory} --host 127.0.0.1 --port {port} --no-access-log"
    site.run(site.program, *arguments.split(), ready_url=url + PROBE.path, env=env)
    return Endpoints(url, f"{url}/metrics")
