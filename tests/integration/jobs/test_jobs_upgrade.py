"""`serve --jobs` continues from the `--state-dir` and the key file of release 7c6d0f69.

That release wrote `state-dir.tar.gz`, and `jobs.json` has its last answer for each job, file and batch. Neither may be
regenerated. Its servers echoed each request's `input`, and refused "invalid" and "line-1" with 422.
"""

import base64
import hmac
import json
import shutil
import threading
import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from support import stored_data
from support.eventually import eventually
from support.job_server import JobClient, JobServer
from support.virtual_redis import WallClock

from lab.serve import TRIMTAB, Serve

FOLDER = stored_data.FOLDER / "7c6d0f69"
STORED = json.loads((FOLDER / "jobs.json").read_text())
OBJECTS = STORED["objects"]
KEYS = dict(line.split()[:2] for line in (FOLDER / "keys.txt").read_text().splitlines()[1:])
STORED_RECEIVER = b"http://127.0.0.1:28769"
SECRET = b"test data, and not a real secret"
ROUTE = "/v1/embeddings"
UNFINISHED = ("queued", "queued-hook", "queued-urgent", "queued-small", "running")


def restore_state(folder, receiver_url):
    """Unpack the state, with its webhooks pointing at another receiver."""
    shutil.unpack_archive(FOLDER / "state-dir.tar.gz", folder)
    (log,) = folder.glob("state/appendonlydir/*.incr.aof")
    assert len(receiver_url) == len(STORED_RECEIVER), "Redis stores the length of each value"
    log.write_bytes(log.read_bytes().replace(STORED_RECEIVER, receiver_url.encode()))


@contextmanager
def trimtab_at(epoch_seconds, folder):
    """Yield a `trimtab` command whose wall clock runs on from this time. Under libfaketime, `serve --jobs` hangs."""
    clock = WallClock(folder, epoch_seconds)
    offset_seconds = epoch_seconds - time.monotonic()
    stopped = threading.Event()

    def tick():
        while not stopped.wait(0.005):
            clock.set(time.monotonic() + offset_seconds)

    thread = threading.Thread(target=tick)
    thread.start()
    try:
        yield [*clock.command_prefix, *TRIMTAB]
    finally:
        stopped.set()
        thread.join()


@pytest.fixture(scope="module")
def upgraded(tmp_path_factory):
    """A gateway that has finished the stored work. It starts a minute after the recording, so nothing has expired."""
    folder = tmp_path_factory.mktemp("upgrade")
    (folder / "secret").write_bytes(b"whsec_" + base64.b64encode(SECRET))
    with (
        JobServer(model="large") as large,
        JobServer(model="small") as small,
        JobServer() as receiver,
        trimtab_at(STORED["at"] + 60, folder) as trimtab,
    ):
        restore_state(folder, receiver.url)
        flags = ["--jobs", f"--state-dir={folder / 'state'}", "--jobs-keep=8760h", "--jobs-headers=X-Seed"]
        flags += [f"--jobs-webhook-urls={receiver.url}/hooks", f"--jobs-webhook-secret-file={folder / 'secret'}"]
        flags += [f"--api-keys-file={FOLDER / 'keys.txt'}"]
        with Serve(folder / "serve.log", large.url, small.url, *flags, trimtab=trimtab) as gateway:
            clients = {name: JobClient(gateway.url, {"Authorization": f"Bearer {key}"}) for name, key in KEYS.items()}

            def get(name, suffix=""):
                return clients[OBJECTS[name]["tenant"]].call("GET", OBJECTS[name]["path"] + suffix)

            def is_finished():
                return {get(name).json()["status"] for name in (*UNFINISHED, "half-batch")} == {
                    "succeeded",
                    "completed",
                }

            eventually(is_finished, describe=gateway.output)
            ran = {"large": list(large.requests), "small": list(small.requests)}
            yield SimpleNamespace(clients=clients, get=get, ran=ran, receiver=receiver)


@pytest.mark.parametrize("name", sorted(OBJECTS.keys() - {*UNFINISHED, "half-batch"}))
def test_a_finished_job_a_batch_or_a_file_keeps_its_fields(upgraded, name):
    fields = dict(OBJECTS[name]["was"])
    if name == "expired":  # it showed its deadline until a worker swept it, and shows the time of the sweep now
        del fields["finished_at"]
    assert upgraded.get(name).json().items() >= fields.items()


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        pytest.param("finished", (200, "application/json", b'{"echo": "finished"}'), id="JSON"),
        pytest.param("invalid", (422, "application/json", b'{"echo": "invalid"}'), id="an error"),
        pytest.param("image", (200, "image/png", b"\x89PNG" + bytes(range(256))), id="an image"),
    ],
)
def test_a_stored_result_is_returned(upgraded, name, expected):
    result = upgraded.get(name, "/result")
    assert (result.status_code, result.headers["Content-Type"], result.content) == expected


def test_only_unfinished_work_runs_and_each_request_once_on_its_model(upgraded):
    inputs = {model: sorted(json.loads(sent.body)["input"] for sent in ran) for model, ran in upgraded.ran.items()}
    assert inputs["large"] == ["line-4", "line-5", "line-6", "line-7", "queued", "queued-hook", "queued-urgent"]
    assert inputs["small"] == ["queued-small", "running"]


def test_a_queued_job_keeps_its_query_headers_and_tenant(upgraded):
    (sent,) = (sent for sent in upgraded.ran["large"] if b'"queued"' in sent.body)
    assert sent.path == f"{ROUTE}?dimensions=3"
    assert (sent.headers["X-Seed"], sent.headers["X-Trimtab-Tenant"]) == ("7", "search")


def test_a_stored_idempotency_key_finds_its_job(upgraded):
    body = {"model": "large", "input": "finished"}
    headers = {"Idempotency-Key": "order-17", "Accept": None}  # as in the stored request
    response = upgraded.clients["search"].post(ROUTE, headers, json=body)
    assert response.json()["id"] == OBJECTS["finished"]["was"]["id"]


@pytest.mark.parametrize(
    ("field", "numbers"), [("output_file_id", [0, *range(2, 8)]), ("error_file_id", [1])], ids=["output", "errors"]
)
def test_a_half_done_batch_has_the_lines_from_before_and_after_the_upgrade(upgraded, field, numbers):
    file_id = upgraded.get("half-batch").json()[field]
    lines = upgraded.clients["search"].call("GET", f"/v1/files/{file_id}/content").text.splitlines()
    assert sorted(json.loads(line)["custom_id"] for line in lines) == [f"line-{number}" for number in numbers]


@pytest.mark.parametrize("name", ["finished", "queued"])
def test_a_pending_webhook_is_signed_and_delivered(upgraded, name):
    (sent,) = eventually(lambda: [sent for sent in upgraded.receiver.requests if sent.path == f"/hooks/{name}"])
    signed = f"{sent.headers['webhook-id']}.{sent.headers['webhook-timestamp']}.".encode() + sent.body
    assert base64.b64encode(hmac.digest(SECRET, signed, "sha256")).decode() in sent.headers["webhook-signature"]
    assert json.loads(sent.body)["data"]["id"] == OBJECTS[f"{name}-hook"]["was"]["id"]
    assert (sent.headers["webhook-id"] == STORED["webhook_id"]) == (name == "finished")


@pytest.mark.parametrize(
    ("tenant", "statuses"),
    [("search", [200, 403, 403]), ("intern", [404, 403, 403]), ("urgent", [200] * 3), ("platform", [200] * 3)],
    ids=["application", "one model", "priority and metrics", "admin"],
)
def test_a_key_keeps_its_role(upgraded, tenant, statuses):
    client = upgraded.clients[tenant]
    responses = [
        client.call("POST", ROUTE, json={"model": "large"}),
        client.call("POST", ROUTE, {"X-Trimtab-Priority": "high"}, json={"model": "small"}),
        client.call("GET", "/metrics"),
    ]
    assert [response.status_code for response in responses] == statuses


@pytest.mark.parametrize("name", ["finished", "file", "half-batch"])
def test_another_tenant_cannot_read_what_was_stored(upgraded, name):
    assert upgraded.clients["urgent"].call("GET", OBJECTS[name]["path"]).status_code == 404
