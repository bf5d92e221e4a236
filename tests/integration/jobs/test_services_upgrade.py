"""`serve` continues from the jobs, follow-ups, policies, profiles and keys of the releases since 50e483d6.

Those releases wrote the files, which must never be regenerated, and in which no job expires before 2056.
`state-dir.tar.gz` is a `--state-dir`, and `shared-redis.tar.gz` the dump of a Redis behind `--redis-url`. The JSON file
of the same name has the release's last answer for each job, file and batch. The queue of `speech` is paused. Bodies
named "padded" or "png" are large, so they have files or keys of their own.
"""

import base64
import hmac
import json
import shutil
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
from integration.gateway.model_fleet import Fleet, Handler
from redis import Redis
from support import stored_data
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import JobClient, JobServer

from lab.redis import RedisServer
from lab.serve import Serve

STORES = [
    ("50e483d6", "state-dir"),
    ("68575361", "state-dir"),
    ("68575361", "shared-redis"),
    ("961051fb", "state-dir"),
    ("961051fb", "shared-redis"),
    ("dcabd539", "state-dir"),
    ("dcabd539", "shared-redis"),
    ("666efbb1", "state-dir"),
    ("666efbb1", "shared-redis"),
    ("5e02003a", "state-dir"),
    ("5e02003a", "shared-redis"),
    ("8cce4c37", "state-dir"),
    ("8cce4c37", "shared-redis"),
    ("e33abd55", "state-dir"),
    ("e33abd55", "shared-redis"),
]
STORED_PORTS = {"images": 8001, "speech": 8002, "east": 8003, "west": 8004}
STORED_RECEIVERS = {
    "50e483d6": b"http://127.0.0.1:28770",
    "68575361": b"http://127.0.0.1:28771",
    "961051fb": b"http://127.0.0.1:28772",
    "dcabd539": b"http://127.0.0.1:28773",
    "666efbb1": b"http://127.0.0.1:28774",
    "5e02003a": b"http://127.0.0.1:28775",
    "8cce4c37": b"http://127.0.0.1:28776",
    "e33abd55": b"http://127.0.0.1:28777",
}
SECRET = b"test data, and not a real secret"
PADDING = "large enough for a file " * 1700


class Renderer(Handler):
    """The server that `profiles/renderer.yaml` describes."""

    def do_GET(self):  # noqa: N802 - named by http.server
        page = {"title": "Renderer", "loaded": True, "queue": {"running": 0, "waiting": 0}, "server": self.server.name}
        is_known = self.path.startswith(("/health", "/openapi.json", "/status", "/renders", "/exports"))
        self.reply(200 if is_known else 404, page)


def read_objects(commit, store):
    return json.loads((stored_data.FOLDER / commit / f"{store}.json").read_text())["objects"]


@contextmanager
def start_servers(fleet):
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
def serve(commit, folder, servers, *flags):
    """Run a gateway with the stored policies, profiles and keys, and yield a client for each tenant."""
    stored = stored_data.FOLDER / commit
    keys = dict(line.split()[:2] for line in (stored / "keys.txt").read_text().splitlines()[1:])
    policies = folder / "services"
    policies.mkdir()
    for file in (stored / "services").iterdir():
        (policies / file.name).write_text(read_with_ports(file, servers))
    files = [f"--policy={policies}", f"--profiles={stored / 'profiles'}", f"--api-keys-file={stored / 'keys.txt'}"]
    with Serve(folder / "serve.log", servers["small"].url, *files, *flags) as gateway:
        clients = {name: JobClient(gateway.url, {"Authorization": f"Bearer {key}"}) for name, key in keys.items()}
        eventually(lambda: clients["search"].call("GET", "/services/renders/renders").status_code == 403)
        yield clients


def replace_in_files(folder, old, new):
    for file in folder.rglob("*"):
        if file.is_file():
            file.write_bytes(file.read_bytes().replace(old, new))


def replace_in_redis(url, old, new):
    """Edit the strings and hashes of a running Redis, because its dump is compressed and has a checksum."""
    with Redis.from_url(url, socket_timeout=PATIENCE_SECONDS) as client:
        for key in client.scan_iter(_type="string"):
            client.set(key, client.get(key).replace(old, new), keepttl=True)
        for key in client.scan_iter(_type="hash"):
            client.hset(key, mapping={field: value.replace(old, new) for field, value in client.hgetall(key).items()})


@contextmanager
def restore_jobs(commit, store, folder, receiver_url):
    """Unpack the jobs, with their webhooks pointing at another receiver, and yield the flag that names their store."""
    shutil.unpack_archive(stored_data.FOLDER / commit / f"{store}.tar.gz", folder)
    state = folder / "state"
    stored_url = STORED_RECEIVERS[commit]
    assert len(receiver_url) == len(stored_url), "the length of each value is stored"
    if store == "state-dir":
        replace_in_files(state, stored_url, receiver_url.encode())
        yield f"--state-dir={state}"
    else:
        with RedisServer.start(state) as redis:
            replace_in_redis(redis.url, stored_url, receiver_url.encode())
            yield f"--redis-url={redis.url}"


@pytest.fixture(scope="module", params=STORES, ids=" ".join)
def upgraded(request, tmp_path_factory):
    """A gateway that has finished the stored work, after its operator resumed the queue and retried a job."""
    commit, store = request.param
    objects = read_objects(commit, store)
    folder = tmp_path_factory.mktemp("upgrade")
    (folder / "secret").write_bytes(b"whsec_" + base64.b64encode(SECRET))
    flags = ["--jobs", f"--jobs-webhook-secret-file={folder / 'secret'}"]
    with Fleet(folder) as fleet, start_servers(fleet) as servers, ExitStack() as stack:
        receiver = servers["receiver"]
        store_flag = stack.enter_context(restore_jobs(commit, store, folder, receiver.url))
        flags += [store_flag, f"--jobs-webhook-urls={receiver.url}/hooks"]
        clients = stack.enter_context(serve(commit, folder, servers, *flags))

        def call(name, suffix="", method="GET"):
            return clients[objects[name]["tenant"]].call(method, objects[name]["path"] + suffix)

        def wait_for(*names):
            eventually(lambda: all(call(name).json().get("status") in ("succeeded", "completed") for name in names))

        wait_for("running", "queued")
        while_paused = {name: call(name).json() for name in objects}
        clients["platform"].call("POST", "/trimtab/jobs/resume?service=speech").raise_for_status()
        call("invalid-padded", "/retry", "POST").raise_for_status()
        wait_for("paused", "paused-padded", "half-batch", "invalid-padded")
        ran = {
            name: [json.loads(sent.body) for sent in servers[name].requests] for name in ("images", "speech", "small")
        }
        yield SimpleNamespace(
            objects=objects, receiver=receiver, clients=clients, call=call, while_paused=while_paused, ran=ran
        )


@pytest.mark.parametrize("name", sorted(read_objects(*STORES[-1]).keys() - {"running", "queued"}))
def test_finished_and_paused_work_keeps_its_fields(upgraded, name):
    assert upgraded.while_paused[name].items() >= upgraded.objects[name]["was"].items()


def test_only_unfinished_work_runs_once_on_its_service_and_with_its_whole_body(upgraded):
    assert {name: sorted(body["input"] for body in bodies) for name, bodies in upgraded.ran.items()} == {
        "images": ["invalid-padded", "queued", "running"],
        "speech": ["half-later-padded", "half-later-png", "paused", "paused-padded"],
        "small": [],
    }
    assert sum(body.get("padding") == PADDING for bodies in upgraded.ran.values() for body in bodies) == 3


def test_a_large_result_is_returned_with_its_headers(upgraded):
    result = upgraded.call("finished-png", "/result")
    assert (result.headers["Content-Type"], result.headers["X-Made-By"]) == ("image/png", "images")
    assert result.content == b"\x89PNGfinished-png" + bytes(range(256)) * 160


def test_a_stored_idempotency_key_finds_its_job(upgraded):
    headers = {"Idempotency-Key": "order-17", "Accept": None}  # as in the stored request
    job = upgraded.objects["finished-png"]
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


@pytest.mark.parametrize("name", ["finished-hook", "paused", "half-batch"])
def test_a_pending_webhook_is_signed_and_delivered(upgraded, name):
    (sent,) = eventually(lambda: [sent for sent in upgraded.receiver.requests if sent.path == f"/hooks/{name}"])
    signed = f"{sent.headers['webhook-id']}.{sent.headers['webhook-timestamp']}.".encode() + sent.body
    assert base64.b64encode(hmac.digest(SECRET, signed, "sha256")).decode() in sent.headers["webhook-signature"]
    assert json.loads(sent.body)["data"]["id"] == upgraded.objects[name]["was"]["id"]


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


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as fleet:
        yield fleet


@pytest.fixture
def servers(fleet):
    with start_servers(fleet) as servers:
        yield servers


@pytest.mark.parametrize("commit", sorted({commit for commit, _ in STORES}))
def test_stored_follow_ups_reach_their_servers_and_only_for_their_tenant(commit, fleet, servers, tmp_path):
    table = json.loads(read_with_ports(stored_data.FOLDER / commit / "bindings.json", servers))
    for key, fields in table["keys"].items():
        fleet.redis.hset(key, mapping=fields)
    holders = table["holders"]
    with serve(commit, tmp_path, servers, f"--redis-url={fleet.redis_server.url}") as clients:
        assert {path: clients["search"].call("GET", path).json().get("server") for path in holders} == holders
        assert clients["urgent"].call("GET", next(iter(holders))).status_code == 404
