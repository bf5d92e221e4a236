"""Run real Ollama and llama.cpp on loopback, offline, with generated models. `hack/servers.sh` installs them."""

import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path

import requests

from lab.ports import free_port
from lab.process import Process, http_ready
from lab.real_servers.gguf import build_model

PROGRAMS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "trimtab/servers/env"
TIMEOUT_SECONDS = 60.0
_PACKAGES = {"ollama": "ollama", "llama-server": "llama.cpp"}


class RealServers(ExitStack):
    """Starts servers, each with its own home below `folder`, and stops them on exit."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.processes: dict[str, Process] = {}  # by URL

    def start_ollama(self, *models: str, room: int = 1, library: Path | None = None) -> str:
        """Start an Ollama that has these models and room for some of them, and return its URL.

        `library` is a folder for its models, which several servers can share.
        """
        port = free_port()
        settings = {"OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1", "OLLAMA_MAX_LOADED_MODELS": str(room)}
        if library:
            settings |= {"OLLAMA_MODELS": str(library), "OLLAMA_NOPRUNE": "1"}
        url = self._start("ollama", ["serve"], port, settings)
        for model in models:
            create_ollama_model(url, model)
        return url

    def start_llamacpp(self, *flags: str) -> str:
        """Start `llama-server`, and return its URL. Without `--model`, it runs in router mode."""
        port = free_port()
        arguments = ["--host", "127.0.0.1", "--port", str(port), "--offline", "--threads", "1", *flags]
        return self._start("llama-server", arguments, port, {})

    def write_model(self, name: str) -> Path:
        """Write a model into the folder that all of them share, and return its path."""
        path = self.folder / "models" / f"{name}.gguf"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(build_model(name))
        return path

    def _start(self, program: str, arguments: Sequence[str], port: int, settings: Mapping[str, str]) -> str:
        """Start a program, and return its URL once it lists its models."""
        home = self.folder / f"{program}-{port}"
        url = f"http://127.0.0.1:{port}"
        env = {"HOME": str(home), "PATH": os.defpath, "OMP_NUM_THREADS": "1", **settings}
        command = [str(PROGRAMS / _PACKAGES[program] / "bin" / program), *arguments]
        ready = http_ready(f"{url}/v1/models")
        self.processes[url] = Process.start(program, command, log=home / "log", env=env, ready=ready)
        self.callback(self.processes[url].kill)
        return url


def create_ollama_model(url: str, name: str) -> None:
    """Add a generated model to an Ollama's library."""
    upload_ollama_model(url, name, build_model(name))


def upload_ollama_model(url: str, name: str, data: bytes, **fields: str) -> None:
    """Add a GGUF model to an Ollama's library, with any further fields of `/api/create`."""
    digest = f"sha256:{sha256(data).hexdigest()}"
    requests.post(f"{url}/api/blobs/{digest}", data=data, timeout=TIMEOUT_SECONDS).raise_for_status()
    model = {"model": name, "files": {"model.gguf": digest}, "parameters": {"num_thread": 1}, "stream": False}
    requests.post(f"{url}/api/create", json=model | fields, timeout=TIMEOUT_SECONDS).raise_for_status()
