"""Two servers that accept lists, and never batch across requests."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from bench.real_models.combining import stand_in
from bench.real_models.fleets import start_minilm
from lab.ports import free_port
from lab.process import READY_WITHIN_SECONDS, LabError, Process, http_ready
from lab.real_servers import install

SERVERS = 2
FOREST_COLUMNS = 30


class Server(NamedTuple):
    """How to install a model, and how to start a server from a folder for its files and the model's path."""

    description: str
    install: Callable[[], Path]
    start: Callable[[Path, Path], tuple[str, Process]]


def _install_minilm() -> Path:
    install.install_model_tools()
    return install.install_minilm()


def _start_minilm(folder: Path, model: Path) -> tuple[str, Process]:
    return start_minilm(folder, "openai_minilm_server.py", str(model))


def _start_mlflow(folder: Path, model: Path) -> tuple[str, Process]:
    port = free_port()
    env = {
        "HOME": str(folder),
        "PATH": f"{install.MLFLOW_BIN}:{os.defpath}",
        "OMP_NUM_THREADS": "1",
        "UVICORN_TIMEOUT_KEEP_ALIVE": "120",  # so that no router writes to a connection that is just being closed
        **install.NO_TELEMETRY,
    }
    flags = [f"--model-uri={model}", "--env-manager=local", "--host=127.0.0.1", f"--port={port}"]
    command = ["mlflow", "models", "serve", *flags]
    process = Process.start("MLflow", command, log=folder / f"{port}.log", env=env, folder=folder)
    return f"http://127.0.0.1:{port}", process


def _start_stand_in(folder: Path, script: Path) -> tuple[str, Process]:
    port = free_port()
    command = [sys.executable, "-P", str(script), str(port)]
    return f"http://127.0.0.1:{port}", Process.start("the stand-in", command, log=folder / f"{port}.log")


MINILM = Server("FastAPI, MiniLM", _install_minilm, _start_minilm)
FOREST = Server("MLflow, a random forest", lambda: install.install_forest(FOREST_COLUMNS), _start_mlflow)
SLEEPING_SERVER = Server(
    f"a stand-in without a GPU or a model, which sleeps {stand_in.CALL_MS:g} ms for a call,"
    f" {stand_in.INPUT_MS:g} ms for an input and {stand_in.PADDED_KILOBYTE_MS:g} ms for a padded kilobyte",
    lambda: Path(stand_in.__file__),
    _start_stand_in,
)


@contextmanager
def start_servers(server: Server) -> Iterator[dict[str, Process]]:
    """Yield servers that share one core, by URL. Meanwhile, this process and its new children share another."""
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) == 1:
        raise LabError("the combine-* workloads need two cores")
    model = server.install()
    with TemporaryDirectory(prefix="trimtab-fleet-") as folder, ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, cores[:1])
        processes = {}
        for _ in range(SERVERS):
            url, process = server.start(Path(folder), model)
            stack.callback(process.kill)
            processes[url] = process
        os.sched_setaffinity(0, cores[-1:])  # neighbouring numbers may be threads of one core
        for url, process in processes.items():
            process.wait_ready(http_ready(f"{url}/health"), READY_WITHIN_SECONDS)
        yield processes
