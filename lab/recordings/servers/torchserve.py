"""TorchServe, which needs Java."""

import json
import os
import shutil
import sysconfig
from pathlib import Path

from lab.ports import free_port
from lab.real_servers import vllm
from lab.recordings.background_probes import start_probing
from lab.recordings.install import Installation, install_pinned
from lab.recordings.load import Request, State, send
from lab.recordings.server import APPS, BlindSpot, Endpoints, Reading, Server, Site
from lab.recordings.sleeping_model import SUCCESS, Task, standard_loads
from trimtab_common.signals import Signal

_MANIFEST = {"runtime": "python", "model": {"modelName": "model", "modelVersion": "1.0", "handler": "handler.py"}}
_PROBE = Request("/ping")


def _install() -> Installation:
    vllm.install_vllm()  # for its CPU build of PyTorch
    return install_pinned("torchserve", "torchserve", ("torchserve==0.12.0", "pyyaml==6.0.5"))


def _write_model(folder: Path) -> None:
    (folder / "MAR-INF").mkdir(parents=True)
    (folder / "MAR-INF" / "MANIFEST.json").write_text(json.dumps(_MANIFEST))
    shutil.copy(APPS / "torchserve_app.py", folder / "handler.py")


def _request(task: Task) -> Request:
    return Request("/predictions/model", task)


def _start(site: Site) -> Endpoints:
    url = f"http://127.0.0.1:{free_port()}"
    metrics_address = f"http://127.0.0.1:{free_port()}"
    settings = {
        "inference_address": url,
        "management_address": f"http://127.0.0.1:{free_port()}",
        "metrics_address": metrics_address,
        "grpc_inference_port": free_port(),
        "grpc_management_port": free_port(),
        "metrics_mode": "prometheus",
        "default_workers_per_model": 2,
    }
    (site.folder / "config.properties").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    _write_model(site.folder / "store" / "model")
    torch_packages = sysconfig.get_path("purelib", vars={"base": vllm.PYTHON.parents[1]})
    env = {"PYTHONPATH": f"{APPS}{os.pathsep}{torch_packages}", "TEMP": str(site.folder)}
    arguments = (
        "--start --foreground --no-config-snapshots --disable-token-auth --model-store store --models model=model"
    )
    site.run(site.program.with_name("torchserve"), *arguments.split(), ready_url=url + _PROBE.path, env=env)
    send(url, _request(SUCCESS))  # waits for a worker, which the probe does not
    if site.state is State.FAILING:
        start_probing(site, url, _PROBE)
    return Endpoints(url, f"{metrics_address}/metrics")


SERVERS = (
    Server(
        name="torchserve",
        preset="torchserve",
        options="two workers; metrics_mode=prometheus; the failing state is probed too",
        install=_install,
        start=_start,
        loads=standard_loads(_request),
        probe=_PROBE,
        blind_spots=(
            BlindSpot((Signal.IN_FLIGHT,), Reading.LOW, "failed requests are not timed", states=(State.FAILING,)),
            BlindSpot((Signal.LATENCY_QUANTILE,), Reading.ABSENT, "there is no histogram"),
        ),
    ),
)
