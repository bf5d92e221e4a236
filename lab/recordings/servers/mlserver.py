"""Seldon MLServer."""

import json
from functools import partial

from lab.ports import free_port
from lab.recordings.install import install_locked
from lab.recordings.load import Request
from lab.recordings.server import Endpoints, Server, Site
from lab.recordings.sleeping_model import standard_loads

_PROBE = Request("/v2/models/model/ready")


def _start(site: Site) -> Endpoints:
    ports = {"http_port": free_port(), "grpc_port": free_port(), "metrics_port": free_port()}
    (site.folder / "settings.json").write_text(json.dumps({"host": "127.0.0.1", "parallel_workers": 0, **ports}))
    model = {"name": "model", "implementation": "mlserver_app.Model"}
    (site.folder / "model-settings.json").write_text(json.dumps(model))
    url = f"http://127.0.0.1:{ports['http_port']}"
    site.run(site.program, "-m", "mlserver.cli.main", "start", ".", ready_url=url + _PROBE.path)
    return Endpoints(url, f"http://127.0.0.1:{ports['metrics_port']}/metrics")


SERVERS = (
    Server(
        name="mlserver",
        preset="mlserver",
        options="parallel_workers: 0; an async predict",
        install=partial(install_locked, "kserve", "mlserver"),
        start=_start,
        loads=standard_loads(lambda task: Request("/v2/models/model/infer", {"inputs": [], "parameters": task})),
        probe=_PROBE,
    ),
)
