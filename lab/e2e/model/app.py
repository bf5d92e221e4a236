"""Four models behind FastAPI: one is CPU-bound, and the others await a GPU, or block the loop or a thread for it."""

import asyncio
import hashlib
import os
import threading
import time

from fastapi import FastAPI
from prometheus_fastapi_instrumentator import Instrumentator

CPU_SECONDS_PER_REQUEST = 0.01
LIMIT_CORES = int(os.environ["CPU_LIMIT_MILLICORES"]) / 1000
GPU_SLOTS = 2
GPU_SECONDS_PER_REQUEST = 0.8
"""With the slots, this gives `REPLICA_RPS` in demand.py and workers.py."""
BLOCKING_SECONDS_PER_REQUEST = 0.5
"""This gives `REPLICA_RPS` in blocking.py."""
THREADED_SECONDS_PER_REQUEST = 0.4
"""This gives `REPLICA_RPS` in threaded.py."""


class CpuModel:
    """Computes one prediction at a time. It throttles itself to its CPU limit, which the node cannot enforce."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._used_cpu_seconds = time.process_time()

    async def predict(self) -> str:
        """Compute for as long as a request takes at the CPU limit."""
        async with self._lock:
            done_at = time.monotonic() + CPU_SECONDS_PER_REQUEST / LIMIT_CORES
            digest = b""
            # The server's own overhead counts, so that a load needs the same replicas on every machine.
            while time.process_time() < self._used_cpu_seconds + CPU_SECONDS_PER_REQUEST:
                digest = hashlib.sha256(digest).digest()
            self._used_cpu_seconds = time.process_time()
            await asyncio.sleep(done_at - time.monotonic())
        return digest.hex()


class GpuModel:
    """Sleeps behind a semaphore, so that it saturates with an idle CPU, and exports no queue length."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(GPU_SLOTS)

    async def predict(self) -> str:
        """Wait for a slot, and hold it for as long as a request takes."""
        async with self._slots:
            await asyncio.sleep(GPU_SECONDS_PER_REQUEST)
        return "done"


class ThreadedModel:
    """Sleeps behind a lock. Each open request holds one of FastAPI's 40 threads, and `/metrics` needs one too."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def predict(self) -> str:
        """Wait for the lock, and hold it for as long as a request takes."""
        with self._lock:
            time.sleep(THREADED_SECONDS_PER_REQUEST)
        return "done"


async def predict_blocking() -> str:
    """Block the event loop, as a synchronous call to a GPU does. Requests, scrapes and probes wait in the socket."""
    time.sleep(BLOCKING_SECONDS_PER_REQUEST)  # noqa: ASYNC251 - the behaviour under test
    return "done"


async def health() -> str:
    """Answer a probe."""
    return "ok"


app = FastAPI()
app.add_api_route("/predict", CpuModel().predict, methods=["POST"])
app.add_api_route("/predict-gpu", GpuModel().predict, methods=["POST"])
app.add_api_route("/predict-blocking", predict_blocking, methods=["POST"])
app.add_api_route("/predict-threaded", ThreadedModel().predict, methods=["POST"])
app.add_api_route("/health", health)
Instrumentator(should_instrument_requests_inprogress=True).instrument(app).expose(app)
