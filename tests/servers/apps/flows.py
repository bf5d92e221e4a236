"""Clients of the apps, with each server's own library where it has one: `python -m flows FLOW KEY URL...`.

One client runs for each URL, all at once. Each checks that it gets the output of its own input. The program prints the
replicas that did the work, or ends at the first failure.
"""
# ruff: noqa: PLC0415, T201 - no environment has all the libraries

import asyncio
import json
import os
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed
from importlib import import_module
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

ROUNDS = 4
TIMEOUT_SECONDS = 120
POLL_SECONDS = 0.1
LIBRARIES = {"gradio_session": "gradio_client", "bentoml": "_bentoml_impl.client", "kserve": "tritonclient.http"}


def replica_of(output, text):
    replica, _, echoed = output.partition(":")
    assert echoed == text, f"sent {text!r}, but got {output!r}"
    return replica


def poll(read):
    while not (value := read()):
        time.sleep(POLL_SECONDS)
    return value


def call(method, url, headers, body=None):
    """Send a request as curl does: on a new connection, and without cookies."""
    data = body and json.dumps(body).encode()
    content_type = {"Content-Type": "application/json"} if body else {}
    try:
        with urlopen(Request(url, data, headers | content_type, method=method), timeout=TIMEOUT_SECONDS) as response:
            return response.read().decode()
    except HTTPError as error:
        raise AssertionError(f"{method} {url}: {error.code} {error.read()}") from None


def fastapi_predict(url, headers, text):
    return replica_of(json.loads(call("POST", f"{url}/predict", headers, {"text": text}))["output"], text)


def fastapi_task(url, headers, text):
    task_id = json.loads(call("POST", f"{url}/tasks", headers, {"text": text}))["task_id"]
    return replica_of(poll(lambda: json.loads(call("GET", f"{url}/tasks/{task_id}", headers))["output"]), text)


def gradio_session(url, headers, text):
    """Upload two files, and download what the session's state holds after each. The heartbeat stays open."""
    from gradio_client import Client, handle_file

    client = Client(url, headers=headers, verbose=False, httpx_kwargs={"timeout": TIMEOUT_SECONDS})
    uploaded = ""
    for part in (f"{text}-first", f"{text}-second"):
        upload = Path(part, "input.txt")
        upload.parent.mkdir()
        upload.write_text(part)
        uploaded += part
        download = client.predict(handle_file(upload), api_name="/append")
        replica = replica_of(Path(download).read_text(), uploaded)
    return replica


def gradio_curl(url, headers, text):
    route = f"{url}/gradio_api/call/predict"
    event_id = json.loads(call("POST", route, headers, {"data": [text]}))["event_id"]
    events = call("GET", f"{route}/{event_id}", headers)
    _, is_complete, data = events.partition("event: complete\ndata: ")
    assert is_complete, events
    return replica_of(json.loads(data)[0], text)


def bentoml_options(headers):
    return {"token": headers.get("Authorization", "").removeprefix("Bearer ") or None, "timeout": TIMEOUT_SECONDS}


def bentoml_predict(url, headers, text):
    from bentoml import SyncHTTPClient

    with SyncHTTPClient(url, **bentoml_options(headers)) as client:
        return replica_of(client.predict(text=text), text)


def bentoml_task(url, headers, text):
    from bentoml import AsyncHTTPClient  # in BentoML 1.4.40, the synchronous client's `submit` raises AttributeError

    async def render():
        async with AsyncHTTPClient(url, **bentoml_options(headers)) as client:
            task = await client.render.submit(text=text)
            while (await task.get_status()).value in ("pending", "in_progress"):  # noqa: ASYNC110 - polls a server
                await asyncio.sleep(POLL_SECONDS)
            return await task.get()

    return replica_of(asyncio.run(render()), text)


def kserve_infer(url, headers, text):
    """Call the model that the URL's fragment names, with Triton's client."""
    import numpy as np
    from tritonclient.http import InferenceServerClient, InferInput, InferRequestedOutput

    address, model = url.removeprefix("http://").split("#")
    with InferenceServerClient(address) as client:
        assert client.is_server_ready(headers=headers)
        assert client.is_model_ready(model, headers=headers)
        assert client.get_model_metadata(model, headers=headers)["name"] == model
        tensor = InferInput("text", [1], "BYTES").set_data_from_numpy(np.array([text], object), binary_data=False)
        outputs = [InferRequestedOutput("output", binary_data=False)]
        result = client.infer(model, [tensor], outputs=outputs, headers=headers | {"Content-Type": "application/json"})
    return replica_of(result.as_numpy("output").item(), f"{model}/{text}")


def main(flow, key, *urls):
    headers = {"Authorization": f"Bearer {key}"} if key else {}

    for prefix, library in LIBRARIES.items():
        if flow.startswith(prefix):
            import_module(library)  # threads that import at once can see half of a package

    def run_client(number, url):
        return [globals()[flow](url, headers, f"client{number}-round{turn}") for turn in range(ROUNDS)]

    threads = ThreadPoolExecutor(len(urls))
    clients = [threads.submit(run_client, number, url) for number, url in enumerate(urls)]
    replicas = [replica for client in as_completed(clients, TIMEOUT_SECONDS) for replica in client.result()]
    print(json.dumps(replicas), flush=True)


if __name__ == "__main__":
    # A normal exit would wait for the clients' threads.
    try:
        main(*sys.argv[1:])
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
