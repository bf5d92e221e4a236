"""The Redis ACL users that docs/security.md describes allow what each program needs, and no more."""

import contextlib
import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests
from integration.gateway.model_fleet import Fleet, get, post
from integration.gateway.test_gateway_direct import start_gateway
from redis import Redis
from redis.exceptions import NoPermissionError, ResponseError
from support import teams
from support.eventually import PATIENCE_SECONDS, eventually
from support.redis_lab import RedisServer
from support.teams import TeamPrometheus, policy
from support.virtual_controller import Log

from trimtab import Balancer, RequestQueue
from trimtab.balancer.base import selector_of
from trimtab.contract import Admission, Endpoint, Keys, parse_ranking, ranking_document
from trimtab_common.settings import Settings
from trimtab_controller.app import build
from trimtab_gateway.runtime.redis_errors import explain_error

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]
POLICY = "models/model-service"
KEYS = Keys(POLICY)
OTHER = Keys("models/other")
QUEUE = KEYS.queue("model_requests")
ENDPOINTS = {f"http://10.0.0.{n}:80" for n in range(1, 4)}
INTERVAL = "4m"
"""The tests start each tick themselves. The interval only sets its time limits, which must be out of reach."""


def users():
    """The ACL file that the page links to."""
    return (ROOT / "manifests" / "redis" / "users.acl").read_text()


def test_the_manual_describes_each_user_of_the_shipped_file():
    page = (ROOT / "docs" / "security.md").read_text().partition("## Redis users")[2]
    names = set(re.findall(r"^user (\w+) on ", users(), flags=re.MULTILINE))
    assert set(re.findall(r"^\| `(\w+)` \|", page, flags=re.MULTILINE)) == names - {"admin"}


class Guarded(RedisServer):
    """One that answers PING to its users only."""

    def answers(self):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port), 1):
            return True
        return False


@pytest.fixture
def redis(tmp_path):
    folder = tmp_path / "redis"
    folder.mkdir()
    (folder / "users.acl").write_text(users())
    with Guarded(folder, "--aclfile", str(folder / "users.acl")) as server:
        yield server


def url(redis, user):
    return f"redis://{user}:{user.upper()}-PASSWORD@127.0.0.1:{redis.port}/0"


@pytest.fixture
def as_user(redis):
    """A plain client of one of the users."""
    made = []

    def connect(user):
        made.append(Redis.from_url(url(redis, user), decode_responses=True, protocol=2))
        return made[-1]

    yield connect
    for client in made:
        client.close()


class SteppedController:
    """The controller without its scheduler. It keeps the system clock, which the balancers and the queue also use."""

    def __init__(self, app, log):
        self.app = app
        self.log = log

    def tick(self):
        self.app.run_now([POLICY])
        self.app.tick()
        self.app.turn()

    def lines(self, event):
        return [line for line in self.log.lines if line["event"] == event]


@pytest.fixture
def daemon(redis, tmp_path, clock):
    """A controller with its own Redis user, after its first tick."""
    teams.write(tmp_path / "policies", model=policy("model-service", interval=INTERVAL, concurrency={"perInstance": 4}))
    (tmp_path / "password").write_text("CONTROLLER-PASSWORD\n")
    log = Log(clock)
    log.attach()
    with TeamPrometheus() as prometheus:
        given = {
            "policies": str(tmp_path / "policies"),
            "prometheus_url": prometheus.url,
            "prometheus_timeout_seconds": str(PATIENCE_SECONDS),
            "redis_url": f"redis://controller@127.0.0.1:{redis.port}/0",
            "redis_password_file": str(tmp_path / "password"),
            "redis_timeout_seconds": str(PATIENCE_SECONDS),
            "kubernetes": "off",
        }
        with build(Settings.load(given, environ={}), dry_run=False) as app:
            controller = SteppedController(app, log)
            controller.tick()
            yield controller


def endpoints(client):
    text = client.get(KEYS.ranking)
    return text and {row.endpoint for row in parse_ranking(text).endpoints}


def test_acl_users_permit_all_controller_worker_and_balancer_operations(redis, daemon, as_user):
    admin = as_user("admin")
    assert endpoints(admin) == ENDPOINTS
    admin.execute_command("ACL", "LOG", "RESET")
    daemon.tick()
    # With components/redis-password, the gateway's picker has the daemon's user.
    with Balancer(POLICY, url(redis, "client")) as one, Balancer(POLICY, url(redis, "controller")) as two:
        eventually(lambda: one.status().clients == two.status().clients == 2)
        daemon.tick()
        eventually(lambda: one.status().seq == two.status().seq == 3)
        eventually(lambda: one.status().fault == two.status().fault == "")
        one.ask_for_servers()
        eventually(lambda: admin.get(KEYS.wanted))
    with RequestQueue(POLICY, redis=url(redis, "worker"), timeout_seconds=PATIENCE_SECONDS) as queue:
        stop = threading.Event()
        worker = threading.Thread(target=queue.work, args=(lambda job: job.payload[::-1],), kwargs={"stop": stop})
        worker.start()
        try:
            assert queue.wait(queue.enqueue(b"abc", deadline=3600), timeout_seconds=PATIENCE_SECONDS) == b"cba"
        finally:
            stop.set()
            worker.join()
        queue.enqueue(b"bad", id="bad")
        queue.fail(queue.take()[0], "no", retry=False)
        assert [letter.id for letter in queue.dead_letters()] == ["bad"]
        queue.requeue(["bad"])
        queue.release(queue.take())
        daemon.tick()
        assert queue.inspect().limit == int(admin.get(KEYS.limit)) == 12
    assert daemon.lines("problem") == []
    assert "no permissions" not in str(daemon.log.lines)
    refused = {(entry["username"], entry["object"]) for entry in admin.acl_log()}
    assert refused <= {("client", KEYS.ranking)}, "a client that may not EVAL on the ranking falls back to GET"


STEERING = [
    KEYS.ranking,
    KEYS.weights,
    KEYS.fence,
    KEYS.limit,
    KEYS.state,
    KEYS.overloaded,
    OTHER.ranking,
    OTHER.limit,
    OTHER.inflight,
]


@pytest.mark.parametrize("key", [*STEERING, OTHER.queue("model_requests").waiting])
@pytest.mark.parametrize("user", ["worker", "client"])
def test_workers_and_clients_cannot_write_control_keys(as_user, user, key):
    client = as_user(user)
    writes = [
        *(
            ("SET", key, "x"),
            ("DEL", key),
            ("UNLINK", key),
            ("EXPIRE", key, 1),
            ("PEXPIRE", key, 1),
            ("PEXPIREAT", key, 1),
        ),
        *(("HSET", key, "a", "b"), ("ZADD", key, 1, "http://evil.example"), ("LPUSH", key, "x"), ("SADD", key, "x")),
        *(("RENAME", KEYS.inflight, key), ("RENAME", QUEUE.counters, key), ("COPY", QUEUE.counters, key)),
    ]
    for write in writes:
        with pytest.raises(NoPermissionError):
            client.execute_command(*write)
        words = ",".join(f"'{word}'" for word in write)
        for keys in ((), (key,)):
            with pytest.raises((NoPermissionError, ResponseError), match=r"(?i)permission|can't run|can't access"):
                client.eval(f"return redis.call({words})", len(keys), *keys)


@pytest.mark.parametrize("user", ["worker", "client"])
@pytest.mark.parametrize(
    "command",
    [
        *(
            ("KEYS", "*"),
            ("FLUSHALL",),
            ("CONFIG", "GET", "*"),
            ("CLIENT", "PAUSE", 1),
            ("CLIENT", "KILL", "TYPE", "normal"),
        ),
        *(
            ("ACL", "LIST"),
            ("SCRIPT", "FLUSH"),
            ("SHUTDOWN",),
            ("MONITOR",),
            ("GET", OTHER.ranking),
            ("GET", KEYS.state),
            ("SWAPDB", 0, 1),
        ),
    ],
    ids=lambda command: " ".join(map(str, command[:2])),
)
def test_workers_and_clients_cannot_administer_or_inspect_redis(as_user, user, command):
    with pytest.raises(NoPermissionError):
        as_user(user).execute_command(*command)


@pytest.mark.usefixtures("daemon")
def test_client_user_can_read_the_keys_needed_in_any_language(as_user):
    client = as_user("client")
    assert endpoints(client) == ENDPOINTS
    assert set(client.zrevrange(KEYS.weights, 0, -1)) == ENDPOINTS
    assert client.get(KEYS.limit) == "12"
    client.set(KEYS.wanted, time.time(), ex=60)  # and says that it waits for a server


def test_foreign_ranking_is_replaced_within_a_tick_and_reported(redis, daemon, as_user):
    admin = as_user("admin")
    assert endpoints(admin) == ENDPOINTS
    with Balancer(POLICY, url(redis, "client")) as balancer:
        evil = parse_ranking(admin.get(KEYS.ranking))
        text = (
            admin.get(KEYS.ranking)
            .replace("http://10.0.0.1:80", "http://evil.example")
            .replace(f'"seq":{evil.seq}', f'"seq":{2**53}')
        )
        admin.set(KEYS.ranking, text)
        admin.hset(KEYS.fence, "seq", 2**53)
        admin.publish(KEYS.changed, 1)
        daemon.tick()
        assert "evil" not in admin.get(KEYS.ranking)
        eventually(lambda: "http://10.0.0.1:80" in balancer.status().endpoints and balancer.status().seq < 2**53)
    (line,) = daemon.lines("replaced")
    assert (line["policy"], line["level"]) == (POLICY, "warning")
    assert "docs/security.md" in line["message"]
    replaced = {"actuator": "publish", "result": "replaced"}
    assert daemon.app.metrics.registry.get_sample_value("trimtab_actions_total", replaced) == 1


@pytest.mark.parametrize("user", ["client", "controller"])
def test_acl_users_may_share_the_prefix_index(redis, as_user, user):
    admin = as_user("admin")
    rows = [Endpoint(name, name, 1, 1 / 3, "serving") for name in ENDPOINTS]
    fields = {"seq": 1, "published_at": admin.time()[0], "valid_for": 600, "limit": None, "panic": False}
    admin.set(KEYS.ranking, ranking_document(policy=POLICY, endpoints=rows, llm=True, prefix_aware=True, **fields))
    with (
        Balancer(POLICY, url(redis, user), wait_seconds=PATIENCE_SECONDS) as one,
        Balancer(POLICY, url(redis, user), wait_seconds=PATIENCE_SECONDS) as two,
    ):
        eventually(lambda: admin.pubsub_numsub(KEYS.prefixes_changed)[0][1] == 2)
        one.pick(prompt="x" * 2048).release()
        eventually(lambda: selector_of(two).prefixes.block_count() == 2)
    assert {entry["object"] for entry in admin.acl_log()} <= {KEYS.ranking}


def test_the_gateway_user_may_discover_models_and_admit_requests_but_not_write_the_ranking(redis, as_user, tmp_path):
    admin = as_user("admin")
    with Fleet(tmp_path / "fleet") as fleet:
        fleet.redis = admin
        fleet.redis_server = SimpleNamespace(url=url(redis, "gateway"))
        admission = Admission(max_wait_seconds=PATIENCE_SECONDS, queue="model_requests")
        fleet.publish("model-service", [fleet.server("a", ["m"])], limit=2, admission=admission, prefix_aware=True)
        with RequestQueue(POLICY, url(redis, "worker")) as queue:
            queue.enqueue_many([b"running", b"waiting"])
            queue.take()
        gateway = fleet.gateway()
        fleet.gate.clear()
        with ThreadPoolExecutor(2) as pool:
            replies = [pool.submit(post, gateway, prompt="x" * 2048, model="m") for _ in range(2)]
            eventually(lambda: admin.pubsub_numsub(KEYS.admission_changed)[0][1] == 1)
            fleet.gate.set()
            assert all(reply.result().ok for reply in replies)
        eventually(lambda: admin.get(QUEUE.gateway_slots) == "0" and admin.exists(KEYS.models))
    assert {entry["object"] for entry in admin.acl_log()} <= {KEYS.ranking}
    for key in (KEYS.ranking, KEYS.limit):
        with pytest.raises(NoPermissionError):
            as_user("gateway").set(key, "1")


def test_the_gateway_user_may_run_jobs_and_verify_leases_but_not_touch_the_workers_queue(redis, as_user, tmp_path):
    admin = as_user("admin")
    with Fleet(tmp_path / "fleet") as fleet, RequestQueue(POLICY, url(redis, "worker")) as queue:
        fleet.redis = admin
        fleet.redis_server = SimpleNamespace(url=url(redis, "gateway"))
        rules = Admission(max_wait_seconds=PATIENCE_SECONDS, queue="model_requests")
        fleet.publish("model-service", [fleet.server("a", ["m"])], limit=1, admission=rules, jobs=rules)
        gateway = start_gateway(fleet, "--jobs", "--jobs-allow-volatile-redis")
        location = eventually(
            lambda: post(gateway, headers={"Prefer": "respond-async"}, model="m").headers.get("Location")
        )
        eventually(lambda: get(gateway, location, {"Prefer": "wait=1"}).json()["status"] == "succeeded")
        line = b'{"custom_id": "a", "method": "POST", "url": "/v1/embeddings", "body": {"model": "m"}}'
        file = requests.post(
            f"{gateway.url}/v1/files", {"purpose": "batch"}, files={"file": line}, timeout=PATIENCE_SECONDS
        )
        fields = {"input_file_id": file.json()["id"], "endpoint": "/v1/embeddings", "completion_window": "24h"}
        batch_id = post(gateway, "/v1/batches", **fields).json()["id"]
        eventually(lambda: get(gateway, f"/v1/batches/{batch_id}").json()["status"] == "completed")
        queue.enqueue(b"takes the only slot")
        (job,) = eventually(queue.take)
        assert post(gateway, headers=job.headers, model="m").ok
    assert {entry["object"] for entry in admin.acl_log()} <= {KEYS.ranking}
    for key in (QUEUE.waiting, QUEUE.leases):
        with pytest.raises(NoPermissionError):
            as_user("gateway").zadd(key, {"forged": 1})


def test_a_gateway_that_may_not_subscribe_warns_and_still_serves_waiting_requests(redis, as_user, tmp_path):
    admin = as_user("admin")
    admin.execute_command("ACL", "SETUSER", "gateway", "-subscribe")
    with Fleet(tmp_path / "fleet") as fleet:
        fleet.redis = admin
        fleet.redis_server = SimpleNamespace(url=url(redis, "gateway"))
        admission = Admission(max_wait_seconds=PATIENCE_SECONDS, queue="model_requests")
        fleet.publish("model-service", [fleet.server("a", ["m"])], limit=1, admission=admission)
        gateway = fleet.gateway()
        fleet.gate.clear()
        with ThreadPoolExecutor(2) as pool:
            replies = [pool.submit(post, gateway, model="m") for _ in range(2)]
            eventually(lambda: f"cannot subscribe to {KEYS.admission_changed}" in gateway.picker.log.read_text())
            fleet.gate.set()
            assert all(reply.result().ok for reply in replies)


@pytest.mark.parametrize(
    ("command", "is_denied"),
    [
        pytest.param(("GET", "foreign"), True, id="a denied key"),
        pytest.param(("EVAL", "return redis.call('GET', 'foreign')", 0), True, id="a denied key in a script"),
        pytest.param(("EVAL", "return redis.error_reply('OOM command not allowed')", 0), False, id="full"),
    ],
)
def test_the_gateway_points_to_its_acl_only_when_that_is_the_cause(redis, command, is_denied):
    with Redis.from_url(url(redis, "gateway")) as client, pytest.raises(ResponseError) as raised:
        client.execute_command(*command)
    assert ("users.acl" in explain_error(raised.value)) is is_denied
