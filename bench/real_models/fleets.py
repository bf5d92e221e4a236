"""One fleet for each kind of server: how to install it, start it, and read its counters."""

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import requests
from prometheus_client.parser import text_string_to_metric_families

from bench.real_models.cpu import read_cpu_seconds, take_turns
from bench.real_models.traffic import Chats, build_embedding_mix, play_arrivals
from lab.ports import free_port
from lab.process import READY_WITHIN_SECONDS, LabError, Process, http_ready
from lab.real_servers import install
from lab.real_servers.gguf_servers import TIMEOUT_SECONDS, RealServers, upload_ollama_model
from lab.real_servers.locations import APPS
from lab.real_servers.vllm import VllmServer, install_vllm
from trimtab_gateway.commands.compare.responses import Result
from trimtab_gateway.commands.compare.workloads import ChatWorkload

MODEL = "smol-0"
OLLAMA_MODELS = (MODEL, "smol-1", "smol-2")
"""Copies of one model. Their files differ in the name, so Ollama loads each separately."""
CHAT_TEMPLATE = "{{range .Messages}}<|im_start|>{{.Role}}\n{{.Content}}<|im_end|>\n{{end}}<|im_start|>assistant\n"


@dataclass(frozen=True)
class ServerOptions:
    llama_layers: int
    llama_flags: Sequence[str]


class Fleet(ExitStack, ABC):
    """Servers of one kind. As a context manager, it kills them on exit."""

    weights: tuple[int, ...] = (1, 1)
    """Each server's part of the core's time."""
    restarts_for_each_run = True

    def __init__(self, options: ServerOptions) -> None:
        super().__init__()
        self.options = options
        self.processes: dict[str, Process] = {}  # by URL

    @abstractmethod
    def describe(self) -> str:
        """Name the server and its model."""

    @abstractmethod
    def install(self) -> None:
        """Install the server and its model."""

    def prepare_run(self) -> None:
        """Have servers ready on which no earlier run gives a router an advantage."""
        if self.restarts_for_each_run or not self.processes:
            self.close()
            self.processes = {}
            self._start(Path(self.enter_context(TemporaryDirectory(prefix="trimtab-fleet-"))))

    def count_computed_tokens(self) -> int:
        """Return the prompt tokens computed since the start, or 0 if the servers do not report them."""
        return 0

    def count_loads(self) -> int:
        """Return how many models were loaded on demand since the start."""
        return 0

    @abstractmethod
    def _start(self, folder: Path) -> None:
        """Start the servers, and wait until they are ready."""

    def _wait_healthy(self) -> None:
        for url, process in self.processes.items():
            process.wait_ready(http_ready(f"{url}/health"), READY_WITHIN_SECONDS)

    def _sum_metric(self, name: str) -> int:
        pages = [requests.get(f"{url}/metrics", timeout=TIMEOUT_SECONDS).text for url in self.processes]
        families = [family for page in pages for family in text_string_to_metric_families(page)]
        values = [sample.value for family in families for sample in family.samples if sample.name == name]
        if not values:
            raise LabError(f"{self.describe()}: no metric {name}")
        return round(sum(values))


class LlamaCppFleet(Fleet):
    weights = (1, 1, 1)

    def describe(self) -> str:
        server = " ".join(["llama.cpp", *self.options.llama_flags])
        if self.options.llama_layers == install.SMOLLM_LAYERS:
            return f"{server}, SmolLM2"
        return f"{server}, SmolLM2 cut to {self.options.llama_layers} of {install.SMOLLM_LAYERS} layers"

    def install(self) -> None:
        install.run_installer("servers.sh")
        self._model = install.install_gguf(MODEL, self.options.llama_layers)

    def count_computed_tokens(self) -> int:
        return self._sum_metric("llamacpp:prompt_tokens_total")

    def _start(self, folder: Path) -> None:
        servers = self.enter_context(RealServers(folder))
        for _ in self.weights:
            servers.start_llamacpp(
                "--model", str(self._model), "--alias", MODEL, "--metrics", *self.options.llama_flags
            )
        self.processes = servers.processes
        self._wait_healthy()


class OllamaFleet(Fleet):
    def describe(self) -> str:
        return "Ollama, SmolLM2"

    def install(self) -> None:
        install.run_installer("servers.sh")
        self._models = {name: install.install_gguf(name, install.SMOLLM_LAYERS) for name in OLLAMA_MODELS}

    def count_loads(self) -> int:
        return sum(process.log.read_bytes().count(b"Operation:commit") for process in self.processes.values())

    def _start(self, folder: Path) -> None:
        servers = self.enter_context(RealServers(folder))
        urls = [servers.start_ollama(room=1, library=install.MODELS / "ollama") for _ in self.weights]
        self.processes = servers.processes
        library = requests.get(f"{urls[0]}/api/tags", timeout=TIMEOUT_SECONDS).text
        for name, path in self._models.items():
            if name not in library:
                upload_ollama_model(urls[0], name, path.read_bytes(), template=CHAT_TEMPLATE)


class VllmFleet(Fleet):
    restarts_for_each_run = False  # a start takes a minute

    def describe(self) -> str:
        return "vLLM, SmolLM2"

    def install(self) -> None:
        install_vllm()
        self._model = install.install_smollm()

    def prepare_run(self) -> None:
        super().prepare_run()
        for url in self.processes:
            response = requests.post(f"{url}/reset_prefix_cache", timeout=TIMEOUT_SECONDS)
            if not (response.ok and response.json()["success"]):
                raise LabError(f"vLLM at {url} did not clear its prefix cache: {response.text}")

    def count_computed_tokens(self) -> int:
        return self._sum_metric("vllm:prefix_cache_queries_total") - self._sum_metric("vllm:prefix_cache_hits_total")

    def _start(self, folder: Path) -> None:
        # Most CPUs only emulate bfloat16.
        flags = ["--dtype=float32", f"--served-model-name={MODEL}", "--max-model-len=2048"]
        env = {"VLLM_SERVER_DEV_MODE": "1"}  # enables /reset_prefix_cache
        servers = []
        for number in range(len(self.weights)):
            server = VllmServer(self._model, *flags, log=folder / f"{number}.log", env=env)
            self.callback(server.process.kill)
            servers.append(server)
        for server in servers:
            server.wait_ready()
        self.processes = {server.url: server.process for server in servers}
        chats = Chats(ChatWorkload(name="warm-up", models=(MODEL,), users=2, turns=2, answer_tokens=3), concurrency=2)
        asyncio.run(_warm_up(chats.play(url, seed=0) for url in self.processes))


class MiniLmFleet(Fleet):
    weights = (3, 1)
    restarts_for_each_run = False  # it has no cache
    capacity_rps: float
    """Measured once, so that every router gets the same load."""

    def describe(self) -> str:
        return "FastAPI, MiniLM"

    def install(self) -> None:
        self._model = install.install_minilm()

    def _start(self, folder: Path) -> None:
        for _ in self.weights:
            url, process = start_minilm(folder, "minilm_server.py", str(self._model))
            self.callback(process.kill)
            self.processes[url] = process
        self._wait_healthy()
        self.capacity_rps = self._measure_capacity()

    def _measure_capacity(self) -> float:
        """Warm up the servers, and return the requests served per CPU second."""
        processes = list(self.processes.values())
        mix = build_embedding_mix(Random(0))
        urls = [url for url, weight in zip(self.processes, self.weights, strict=True) for _ in range(weight)]
        cpu_before = sum(map(read_cpu_seconds, processes))
        with take_turns(processes, self.weights):  # switching costs CPU time too
            asyncio.run(_warm_up(play_arrivals(url, [(0, request)]) for url, request in zip(cycle(urls), mix)))
        return len(mix) / (sum(map(read_cpu_seconds, processes)) - cpu_before)


def start_minilm(folder: Path, app: str, *arguments: str) -> tuple[str, Process]:
    """Start a MiniLM server, and return its URL and process without waiting for it."""
    env = {"HOME": str(folder), "PATH": os.defpath, "OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}
    port = free_port()
    command = [str(install.PYTHON), str(APPS / app), *arguments, str(port)]
    return f"http://127.0.0.1:{port}", Process.start("MiniLM", command, log=folder / f"{port}.log", env=env)


async def _warm_up(loads: Iterable[Awaitable[list[Result]]]) -> None:
    for results in await asyncio.gather(*loads):
        for result in results:
            if result.failure:
                raise LabError(f"a warm-up request failed: {result.failure}")
