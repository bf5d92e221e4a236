"""A queue worker beside the model in each pod. It has one thread, so every replica adds one running request."""

import socket
import sys
import time

import requests

from trimtab import RequestQueue

MODEL_ADDRESS = ("127.0.0.1", 8000)
TIMEOUT_SECONDS = 10.0


def wait_for_model() -> None:
    """Return once the model listens. Until then, every job would fail."""
    while True:
        try:
            socket.create_connection(MODEL_ADDRESS, TIMEOUT_SECONDS).close()
        except ConnectionRefusedError:
            time.sleep(0.5)
        else:
            return


def predict(path: str) -> bytes:
    """Send one request to the pod's model, and return its answer."""
    host, port = MODEL_ADDRESS
    response = requests.post(f"http://{host}:{port}{path}", timeout=TIMEOUT_SECONDS)
    response.raise_for_status()
    return response.content


if __name__ == "__main__":
    policy, redis_url, model_path = sys.argv[1:]
    wait_for_model()
    with RequestQueue(policy, redis=redis_url) as queue:
        queue.work(lambda _job: predict(model_path), threads=1)
