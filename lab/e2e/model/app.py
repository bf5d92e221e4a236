"""A CPU-bound model behind FastAPI. It throttles itself to its CPU limit, which the node cannot enforce."""

import asyncio
import hashlib
import os
import time

from fastapi import FastAPI
from prometheus_fastapi_instrumentator import Instrumentator

CPU_SECONDS_PER_REQUEST = 0.01
LIMIT_CORES = int(os.environ["CPU_LIMIT_MILLICORES"]) / 1000


class Model:
    """Computes one prediction at a time."""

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


app = FastAPI()
app.add_api_route("/predict", Model().predict, methods=["POST"])
Instrumentator(should_instrument_requests_inprogress=True).instrument(app).expose(app)
