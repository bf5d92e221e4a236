"""Ray Serve."""

from functools import partial

from lab.ports import free_port
from lab.recordings.install import install_pinned
from lab.recordings.load import Load, Request, State
from lab.recordings.server import BlindSpot, Endpoints, Reading, Remedy, Server, Site
from lab.recordings.sleeping_model import SUCCESS, standard_loads
from trimtab_common.signals import Signal

_PROBE = Request("/-/healthz")
_BEYOND_MAX_ONGOING = Load((Request("/predict", SUCCESS),), clients=16)


def _start(site: Site) -> Endpoints:
    port = free_port()
    metrics_port = free_port()
    url = f"http://127.0.0.1:{port}"
    metrics_url = f"http://127.0.0.1:{metrics_port}/metrics"
    env = {"RAY_AUTH_MODE": "disabled"}  # or the scraper would need this cluster's token
    site.run(site.program, "-m", "ray_app", str(port), str(metrics_port), ready_url=f"{url}/openapi.json", env=env)
    return Endpoints(url, metrics_url)


SERVERS = (
    Server(
        name="ray-serve",
        preset="ray-serve",
        options="one replica with a FastAPI ingress that fails by HTTPException(500); metrics_report_interval_ms: 1000",
        install=partial(install_pinned, "ray", "ray", ("ray[serve]==2.61.0",)),
        start=_start,
        loads=standard_loads(lambda task: Request("/predict", task)) | {State.FULL: _BEYOND_MAX_ONGOING},
        probe=_PROBE,
        key="replica",
        kept_metrics="ray_serve_",
        is_heavy=True,
        blind_spots=(
            BlindSpot(
                (Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.IN_FLIGHT),
                Reading.LOW,
                "requests beyond max_ongoing_requests wait in the proxy",
                states=(State.FULL,),
                remedy=Remedy.UNSEEN_WAIT,
            ),
            BlindSpot(
                (Signal.LATENCY, Signal.IN_FLIGHT),
                Reading.HIGH,
                "a histogram's sum counts each request as its bucket's midpoint, and the slow model's is 2 to 5 s",
                states=(State.PROBED,),
            ),
        ),
    ),
)
