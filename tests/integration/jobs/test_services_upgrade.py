"""`serve` continues from the `--state-dir`, follow-ups, policies, profiles and keys of release 50e483d6.

That release wrote the files, which must never be regenerated, and in which nothing expires before 2056. `jobs.json` has
its last answer for each job, file and batch. The queue of `speech` is paused. Bodies named "padded" or "png" are files.
"""

import base64
import hmac
import json
import tarfile
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
from integration.gateway.model_fleet import Fleet, Handler
from support import stored_data
from support.eventually import eventually
from support.job_server import JobClient, JobServer

from lab.serve import Serve

FOLDER = stored_data.FOLDER / "50e483d6"
STORED = json.loads((FOLDER / "jobs.json").read_text())
OBJECTS = STORED["objects"]
KEYS = dict(line.split()[:2] for line in (FOLDER / "keys.txt").read_text().splitlines()[1:])
STORED_PORTS = {"images": 8001, "speech": 8002, "east": 8003, "west": 8004}
STORED_RECEIVER = b"http://127.0.0.1:28770"
SECRET = b"test data, and not a real secret"
PADDING = "large enough for a file " * 1700


class Renderer(Handler):
    """The server that `profiles/renderer.yaml` describes."""

    def do_GET(self):  # noqa: N802 - named by http.server
        page = {"title": "Renderer", "loaded": True, "queue": {"running": 0, "waiting": 0}, "server": self.server.name}
        is_known = self.path.startswith(("/health", "/openapi.json", "/status", "/renders", "/exports"))
        self.reply(200 if is_known else 404, page)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("fleet")) as fleet:
        yield fleet


@pytest.fixture(scope="module")
def servers(fleet):
    with ExitStack() as stack:
        servers = {name: stack.enter_context(JobServer()) for name in ("images", "speech", "receiver")}
        servers["small"] = stack.enter_context(JobServer(model="small"))
        yield servers | {name: fleet.server(name, handler=Renderer) for name in ("east", "west")}


def read_with_ports(file, servers):
    text = file.read_text()
    for name, port in STORED_PORTS.items():
        text = text.replace(f"127.0.0.1:{port}", servers[name].url.removeprefix("http://"))
    return text


@contextmanager
def serve(folder, servers, *flags):
    """Run a gateway with the stored policies, profiles and keys, and yield a client for each tenant."""
    policies = folder / "services"
    policies.mkdir()
    for file in (FOLDER / "services").iterdir():
        (policies / file.name).write_text(read_with_ports(file, servers))
    files = [f"--policy={policies}", f"--profiles={FOLDER / 'profiles'}", f"--api-keys-file={FOLDER / 'keys.txt'}"]
    with Serve(folder / "serve.log", servers["small"].url, *files, *flags) as gateway:
        clients = {name: JobClient(gateway.url, {"Authorization": f"Bearer {key}"}) for name, key in KEYS.items()}
        eventually(lambda: clients["search"].call("GET", "/services/renders/renders").status_code == 403)
        yield clients


def restore_state(folder, receiver_url):
    """Unpack the state, with its webhooks pointing at another receiver."""
    with tarfile.open(FOLDER / "state-dir.tar.gz") as archive:
        archive.extractall(folder, filter="data")
    assert len(receiver_url) == len(STORED_RECEIVER), "Redis stores the length of each value"
    for file in folder.glob("state/**/*"):
        if file.is_file():
            file.write_bytes(file.read_bytes().replace(STORED_RECEIVER, receiver_url.encode()))


@pytest.fixture(scope="module")
def upgraded(tmp_path_factory, servers):
    """A gateway that has finished the stored work, after its operator resumed the queue and retried a job."""
    folder = tmp_path_factory.mktemp("upgrade")
    restore_state(folder, servers["receiver"].url)
    (folder / "secret").write_bytes(b"whsec_" + base64.b64encode(SECRET))
    flags = ["--jobs", f"--state-dir={folder / 'state'}", f"--jobs-webhook-secret-file={folder / 'secret'}"]
    with serve(folder, servers, *flags, f"--jobs-webhook-urls={servers['receiver'].url}/hooks") as clients:

        def call(name, suffix="", method="GET"):
            return clients[OBJECTS[name]["tenant"]].call(method, OBJECTS[name]["path"] + suffix)

        def wait_for(*names):
            eventually(lambda: all(call(name).json().get("status") in ("succeeded", "completed") for name in names))

        wait_for("running", "queued")
        while_paused = {name: call(name).json() for name in OBJECTS}
        clients["platform"].call("POST", "/trimtab/jobs/resume?service=speech").raise_for_status()
        call("invalid-padded", "/retry", "POST").raise_for_status()
        wait_for("paused", "paused-padded", "half-batch", "invalid-padded")
        ran = {
            name: [json.loads(sent.body) for sent in servers[name].requests] for name in ("images", "speech", "small")
        }
        yield SimpleNamespace(clients=clients, call=call, while_paused=while_paused, ran=ran)


@pytest.mark.parametrize("name", sorted(OBJECTS.keys() - {"running", "queued"}))
def test_finished_and_paused_work_keeps_its_fields(upgraded, name):
    assert upgraded.while_paused[name].items() >= OBJECTS[name]["was"].items()


def test_only_unfinished_work_runs_once_on_its_service_and_with_its_whole_body(upgraded):
    assert {name: sorted(body["input"] for body in bodies) for name, bodies in upgraded.ran.items()} == {
        "images": ["invalid-padded", "queued", "running"],
        "speech": ["half-later-padded", "half-later-png", "paused", "paused-padded"],
        "small": [],
    }
    assert sum(body.get("padding") == PADDING for bodies in upgraded.ran.values() for body in bodies) == 3


def test_a_result_in_a_file_is_returned_with_its_headers(upgraded):
    result = upgraded.call("finished-png", "/result")
    assert (result.headers["Content-Type"], result.headers["X-Made-By"]) == ("image/png", "images")
    assert result.content == b"\x89PNGfinished-png" + bytes(range(256)) * 160


def test_a_stored_idempotency_key_finds_its_job(upgraded):
    headers = {"Idempotency-Key": "order-17", "Accept": None}  # as in the stored request
    job = OBJECTS["finished-png"]
    body = {"model": "images", "input": "finished-png"}
    response = upgraded.clients[job["tenant"]].post("/v1/embeddings", headers, json=body)
    assert response.json()["created_at"] == job["was"]["created_at"]


def test_a_batch_that_spans_services_has_the_lines_from_before_and_after_the_upgrade(upgraded):
    file_id = upgraded.call("half-batch").json()["output_file_id"]
    lines = upgraded.clients["search"].call("GET", f"/v1/files/{file_id}/content").text.splitlines()
    ids = sorted(json.loads(line)["custom_id"] for line in lines)
    assert ids == ["half-later-padded", "half-later-png", "half-padded", "half-png", "half-text"]


def test_stored_jobs_are_listed_only_for_their_tenant_and_the_operator(upgraded):
    listed = {
        name: len(client.call("GET", "/trimtab/jobs").json()["data"]) for name, client in upgraded.clients.items()
    }
    assert (listed["intern"], listed["urgent"]) == (1, 1)
    assert listed["platform"] == listed["search"] + 2


@pytest.mark.usefixtures("upgraded")
@pytest.mark.parametrize("name", ["finished-hook", "paused", "half-batch"])
def test_a_pending_webhook_is_signed_and_delivered(servers, name):
    (sent,) = eventually(lambda: [sent for sent in servers["receiver"].requests if sent.path == f"/hooks/{name}"])
    signed = f"{sent.headers['webhook-id']}.{sent.headers['webhook-timestamp']}.".encode() + sent.body
    assert base64.b64encode(hmac.digest(SECRET, signed, "sha256")).decode() in sent.headers["webhook-signature"]
    assert json.loads(sent.body)["data"]["id"] == OBJECTS[name]["was"]["id"]


@pytest.mark.parametrize(
    ("tenant", "path", "status"),
    [
        pytest.param("search", "/services/renders/flush", 403, id="a new profile's command"),
        pytest.param("platform", "/services/renders/flush", 200, id="that command with admin"),
        pytest.param("search", "/v1/guard", 200, id="a route added to a shipped profile"),
        pytest.param("search", "/v1/other", 403, id="an unlisted route"),
    ],
)
def test_stored_profiles_decide_what_a_key_may_call(upgraded, tenant, path, status):
    body = {"model": "small"} if path.startswith("/v1") else {}
    assert upgraded.clients[tenant].call("POST", path, json=body).status_code == status


def test_stored_follow_ups_reach_their_servers_and_only_for_their_tenant(fleet, servers, tmp_path):
    table = json.loads(read_with_ports(FOLDER / "bindings.json", servers))
    for key, fields in table["keys"].items():
        fleet.redis.hset(key, mapping=fields)
    holders = table["holders"]
    with serve(tmp_path, servers, f"--redis-url={fleet.redis_server.url}") as clients:
        assert {path: clients["search"].call("GET", path).json().get("server") for path in holders} == holders
        assert clients["urgent"].call("GET", next(iter(holders))).status_code == 404
