"""`make example`: load-balance three replicas of a real embedding model behind FastAPI.

The optional argument is the number of seconds to measure each load balancer.
"""

import itertools
import os
from pathlib import Path

import requests

from examples.compare import compare
from lab.ports import free_port
from lab.process import Process

HERE = Path(__file__).parent
TEXTS = itertools.cycle(
    ["A cat sits on the mat.", "The stock market fell sharply today.", "How do I reset my password?"]
)


def start_replica(address, folder):
    port = address.partition(":")[2]
    command = [HERE / ".venv/bin/uvicorn", "service:app", f"--app-dir={HERE}", f"--port={port}", "--no-access-log"]
    return Process.start("uvicorn", command, log=folder / "log", env={**os.environ, "OPENBLAS_NUM_THREADS": "1"})


def send_request(url):
    reply = requests.post(f"{url}/embed", json={"text": next(TEXTS)}, timeout=60)
    reply.raise_for_status()
    assert len(reply.json()) == 384


compare(HERE / "policy.yaml", [f"127.0.0.1:{free_port()}" for _ in range(3)], start_replica, send_request)
