"""Through a real Envoy: `--timeout` limits each silence of a response, and not its length."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import requests
from integration.gateway.model_fleet import Fleet, Handler, get
from support.eventually import PATIENCE_SECONDS, eventually

from lab.serve import Serve

pytestmark = pytest.mark.integration

EVENT = b"data: {}\n\n"
LONG_PAUSE_SECONDS = 7
DOWNLOAD_BYTES = 40 << 20


class Pausing(Handler):
    """Sends an event after each of the request's pauses. A job's second attempt has none."""

    def do_POST(self):  # noqa: N802
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        arrivals = self.server.fleet.arrivals
        pauses = [0] if body.get("job") and body in arrivals else body["pauses"]
        arrivals.append(body)
        data = b"0" * DOWNLOAD_BYTES if body.get("download") else EVENT
        has_length = body.get("has_length")
        self.send_response(200)
        self.send_header("Content-Type", "application/octet-stream" if has_length else "text/event-stream")
        self.send_header(
            *(("Content-Length", len(pauses) * len(data)) if has_length else ("Transfer-Encoding", "chunked"))
        )
        self.end_headers()
        with suppress(OSError):
            for seconds in pauses:
                time.sleep(seconds)
                self.wfile.write(data if has_length else b"%x\r\n%s\r\n" % (len(data), data))
            self.wfile.write(b"" if has_length else b"0\r\n\r\n")


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as made:
        yield made


def serve(fleet, *flags):
    server = fleet.server("a", handler=Pausing)
    return fleet.enter_context(Serve(fleet.folder / "serve.log", server.url, *flags))


def read(gateway, body):
    """Return the bytes that a client gets, or None if its response is cut."""
    with requests.post(f"{gateway.url}/speak", json=body, stream=True, timeout=PATIENCE_SECONDS) as response:
        assert response.status_code == 200
        time.sleep(LONG_PAUSE_SECONDS if body.get("download") else 0)
        try:
            return len(response.content)
        except requests.exceptions.ChunkedEncodingError:
            return None


def test_the_timeout_ends_only_responses_whose_server_goes_silent(fleet):
    gateway = serve(fleet, "--timeout=3s")
    cases = {
        "no first event": ({"pauses": [LONG_PAUSE_SECONDS]}, None),
        "a later silence": ({"pauses": [0, 1.5, LONG_PAUSE_SECONDS]}, None),
        "half of a body": ({"pauses": [0, LONG_PAUSE_SECONDS], "has_length": True}, None),
        "a long stream": ({"pauses": [0.5] * 14}, 14 * len(EVENT)),
        "a client that pauses its download": ({"pauses": [0], "has_length": True, "download": True}, DOWNLOAD_BYTES),
    }
    with ThreadPoolExecutor(len(cases)) as threads:
        sizes = {name: threads.submit(read, gateway, body) for name, (body, _) in cases.items()}
    assert {name: size.result() for name, size in sizes.items()} == {name: size for name, (_, size) in cases.items()}


def test_a_long_pause_passes_without_a_timeout(fleet):
    assert read(serve(fleet), {"pauses": [0, LONG_PAUSE_SECONDS]}) == 2 * len(EVENT)


def test_a_job_whose_stream_goes_silent_is_retried(fleet):
    gateway = serve(fleet, "--timeout=2s", "--jobs", f"--state-dir={fleet.folder / 'jobs'}")
    body = {"job": True, "pauses": [0, 10 * PATIENCE_SECONDS]}
    options = {"json": body, "headers": {"Prefer": "respond-async"}, "timeout": PATIENCE_SECONDS}
    job = eventually(lambda: requests.post(f"{gateway.url}/speak", **options).headers.get("Location"))
    eventually(lambda: get(gateway, job).json()["status"] == "succeeded", describe=gateway.output)
    assert fleet.arrivals.count(body) == 2
