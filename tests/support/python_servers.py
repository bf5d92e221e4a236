"""Runs the apps in `tests/servers/apps` on real servers, on loopback and without telemetry.

`hack/python-servers.sh` installs the servers. They and their clients run in environments of their own.
"""

import json
import os
import subprocess
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import requests
from support.eventually import PATIENCE_SECONDS

from lab.ports import free_port
from lab.process import READY_WITHIN_SECONDS, Process

ENVIRONMENTS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "trimtab/python-servers"
APPS = Path(__file__).parents[1] / "servers" / "apps"
REPLICAS = ("a", "b", "c")
KSERVE_MODELS = {"a": ("detect", "shared"), "b": ("classify", "shared"), "c": ("embed", "spare-http", "spare-grpc")}


@dataclass(frozen=True)
class Kind:
    """How to start a server, and the route whose response contains `ready_text` once it is ready."""

    environment: str
    arguments: str
    ready_path: str
    ready_text: str = ""


KINDS = {
    "fastapi": Kind("web", "-m uvicorn fastapi_app:app --host 127.0.0.1 --port {port}", "/openapi.json"),
    "gradio": Kind("web", "-m gradio_app", "/config"),
    "mounted-gradio": Kind("web", "-m uvicorn mounted_gradio_app:app --host 127.0.0.1 --port {port}", "/ui/config"),
    "bentoml": Kind("web", "-m bentoml serve bentoml_app:Model --host 127.0.0.1 --port {port}", "/readyz"),
    "cog": Kind("web", "-m cog.server.http --host 127.0.0.1", "/health-check", "READY"),
    "mlserver": Kind("kserve", "-m mlserver.cli.main start .", "/v2/health/ready"),
}


@dataclass(frozen=True)
class Replica:
    name: str
    url: str
    process: Process


@contextmanager
def start_replicas(server, folder):
    """Start replicas that share no files, and yield them once all are ready."""
    with ExitStack() as stack:
        replicas = []
        for name in REPLICAS:
            replicas.append(_start(server, folder / name))
            # BentoML's workers have process groups of their own, so only an orderly shutdown ends them.
            stack.callback(replicas[-1].process.stop, PATIENCE_SECONDS if server == "bentoml" else 0)
        for replica in replicas:
            replica.process.wait_ready(lambda replica=replica: _is_ready(server, replica), READY_WITHIN_SECONDS)
        yield replicas


def run_clients(server, flow, targets, folder, key=""):
    """Run a flow of `apps/flows.py` with one concurrent client for each target. Return the replicas that worked."""
    kind = KINDS[server]
    done = subprocess.run(
        [_python(kind), "-m", "flows", flow, key, *targets],
        env=_environment(kind, folder),
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=3 * PATIENCE_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return set(json.loads(done.stdout.splitlines()[-1]))


def grpc_url(home):
    """Return the URL of the gRPC port of the MLServer that runs in this folder."""
    return f"http://127.0.0.1:{json.loads((home / 'settings.json').read_text())['grpc_port']}"


def _start(server, home):
    kind = KINDS[server]
    port = free_port()
    home.mkdir(parents=True)
    settings = {"REPLICA": home.name}
    match server:
        case "gradio":
            settings |= {"GRADIO_SERVER_NAME": "127.0.0.1", "GRADIO_SERVER_PORT": str(port)}
        case "cog":
            settings |= {"PORT": str(port), "COG_PREDICT_TYPE_STUB": f"{APPS}/cog_app.py:Predictor"}
        case "mlserver":
            _write_model_repository(home, port)
    command = [_python(kind), *kind.arguments.format(port=port).split()]
    process = Process.start(server, command, log=home / "log", env=_environment(kind, home) | settings, folder=home)
    return Replica(home.name, f"http://127.0.0.1:{port}", process)


def _write_model_repository(home, port):
    ports = {"http_port": port, "grpc_port": free_port(), "metrics_port": free_port()}
    (home / "settings.json").write_text(json.dumps({"host": "127.0.0.1", "parallel_workers": 0, **ports}))
    for model in KSERVE_MODELS[home.name]:
        (home / model).mkdir()
        settings = {"name": model, "implementation": "mlserver_app.Model"}
        (home / model / "model-settings.json").write_text(json.dumps(settings))


def _is_ready(server, replica):
    kind = KINDS[server]
    paths = [kind.ready_path]
    if server == "mlserver":  # it listens before it has registered its models
        paths += [f"/v2/models/{model}/ready" for model in KSERVE_MODELS[replica.name]]
    try:
        responses = [requests.get(replica.url + path, timeout=PATIENCE_SECONDS) for path in paths]
    except requests.ConnectionError:
        return False
    return all(response.ok and kind.ready_text in response.text for response in responses)


def _python(kind):
    return ENVIRONMENTS / kind.environment / "bin" / "python"


def _environment(kind, home):
    return {
        "HOME": str(home),
        "TMPDIR": str(home),
        "PATH": f"{_python(kind).parent}:{os.defpath}",
        "PYTHONPATH": str(APPS),
        "OMP_NUM_THREADS": "1",
        "BENTOML_DO_NOT_TRACK": "True",
        "GRADIO_ANALYTICS_ENABLED": "False",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "HF_HUB_OFFLINE": "1",
    }
