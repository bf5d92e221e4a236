"""NVIDIA Triton Inference Server, as PyTriton's wheel ships it, with its Python backend."""

import os
import shutil
import sysconfig
from functools import partial
from pathlib import Path

from lab.ports import free_port
from lab.recordings.install import install_pinned
from lab.recordings.load import Request, State
from lab.recordings.server import APPS, BlindSpot, Endpoints, Reading, Server, Site
from lab.recordings.sleeping_model import Task, standard_loads
from trimtab_common.signals import Signal

_MODEL_CONFIG = """backend: "python"
input [{name: "task", data_type: TYPE_FP32, dims: [2]}]
output [{name: "output", data_type: TYPE_FP32, dims: [2]}]
instance_group [{count: 2, kind: KIND_CPU}]
"""
_PROBE = Request("/v2/models/model/ready")


def _write_model(folder: Path) -> None:
    (folder / "1").mkdir(parents=True)
    (folder / "config.pbtxt").write_text(_MODEL_CONFIG)
    shutil.copy(APPS / "triton_app.py", folder / "1" / "model.py")
    shutil.copy(APPS / "sleeper.py", folder / "1")


def _link_backend(folder: Path, distribution: Path) -> None:
    """Assemble the Python backend, for which the wheel has one stub per Python version."""
    folder.mkdir(parents=True)
    stubs = distribution / "python_backend_stubs" / sysconfig.get_python_version()
    for path in (*(distribution / "backends" / "python").iterdir(), *stubs.iterdir()):
        (folder / path.name).symlink_to(path)


def _start(site: Site) -> Endpoints:
    port = free_port()
    metrics_port = free_port()
    url = f"http://127.0.0.1:{port}"
    packages = Path(sysconfig.get_path("purelib", vars={"base": site.program.parents[1]}))
    distribution = packages / "pytriton" / "tritonserver"
    _write_model(site.folder / "models" / "model")
    _link_backend(site.folder / "backends" / "python", distribution)
    flags = (
        f"--model-repository={site.folder / 'models'}",
        f"--backend-directory={site.folder / 'backends'}",
        "--http-address=127.0.0.1",
        f"--http-port={port}",
        f"--metrics-port={metrics_port}",
        "--allow-grpc=false",
        "--metrics-config=summary_latencies=true",
    )
    libraries = (sysconfig.get_config_var("LIBDIR"), str(packages / "nvidia_pytriton.libs"))
    env = {"PYTHONPATH": str(packages), "LD_LIBRARY_PATH": os.pathsep.join(libraries)}
    site.run(distribution / "bin" / "tritonserver", *flags, ready_url=url + _PROBE.path, env=env)
    return Endpoints(url, f"http://127.0.0.1:{metrics_port}/metrics")


def _request(task: Task) -> Request:
    data = [task["seconds"], 1 if task["fail"] else 0]
    tensor = {"name": "task", "shape": [2], "datatype": "FP32", "data": data}
    return Request("/v2/models/model/infer", {"inputs": [tensor]})


SERVERS = (
    Server(
        name="triton",
        preset="triton",
        options="two instances of a Python model; summary_latencies=true",
        install=partial(install_pinned, "triton", "nvidia-pytriton", ("nvidia-pytriton==0.7.0",)),
        start=_start,
        loads=standard_loads(_request),
        probe=_PROBE,
        blind_spots=(
            BlindSpot((Signal.IN_FLIGHT,), Reading.LOW, "failed requests are not timed", states=(State.FAILING,)),
        ),
    ),
)
