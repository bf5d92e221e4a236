"""`--combine` and `routing.combine` through a real Envoy, with keys, HTTPS, Redis, jobs, a handover and a crash."""

import asyncio
import json
import re
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import pytest
import requests
from integration.gateway.model_fleet import Fleet
from integration.jobs.test_gateway_jobs import start_gateway
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import JobClient

from lab.cluster.certificates import Authority
from lab.mocks.mock_server import MockServer, Reply
from lab.ports import free_port
from lab.serve import Serve
from trimtab.contract import Admission, GatewaySettings
from trimtab_gateway.envoy.call_socket import IDLE_SECONDS, CallSocket
from trimtab_gateway.pool.client import NoAnswer

EMBEDDINGS = "/v1/embeddings"
QUEUED = range(9)
"""So many requests of one kind start the first checks at once. All but the last one share the first call."""
TEXTS = [f"text {n}" for n in QUEUED]


class ListServer(MockServer):
    """Returns each input as its output. The input "hold" waits for `gate`, and so may a list."""

    def __init__(self):
        super().__init__(self._answer)
        self.calls = []
        self.gate = threading.Event()
        self.holds_lists = False
        self.answer_list = None

    def __exit__(self, *_):
        self.gate.set()
        super().__exit__()

    @property
    def lists(self):
        return [(call, inputs) for call, inputs in self.calls if len(inputs) > 1]

    def _answer(self, call):
        if call.method == "GET":
            return Reply(status=200 if call.path.endswith("/health") else 404)
        body = json.loads(call.body)
        inputs = body.get("instances") or body.get("input", [])
        inputs = [inputs] if isinstance(inputs, str) else inputs
        self.calls.append((call, inputs))
        if "hold" in inputs or (self.holds_lists and len(inputs) > 1):
            self.gate.wait()
        if self.answer_list and len(inputs) > 1:
            return self.answer_list(inputs)
        data = [{"index": index, "embedding": text} for index, text in enumerate(inputs)]
        document = {"predictions": inputs} if "instances" in body else {"data": data}
        return Reply(json.dumps(document).encode(), headers={"X-Model-Version": "7"})


@pytest.fixture
def model(stack):
    return stack.enter_context(ListServer())


@pytest.fixture
def threads(stack, model):
    pool = stack.enter_context(ThreadPoolExecutor(32))
    stack.callback(model.gate.set)
    return pool


@pytest.fixture
def start(stack, tmp_path):
    def start(url, *flags, port=0):
        gateway = stack.enter_context(
            Serve(tmp_path / f"{uuid4()}.log", url, "--slots=1", "--combine", *flags, port=port)
        )
        stack.callback(gateway.process.kill)
        eventually(lambda: "is up" in gateway.output())
        return gateway

    return start


def post(gateway, text, headers=None, path=EMBEDDINGS):
    body = {"input": text} if path == EMBEDDINGS else {"instances": [text]}
    return requests.post(gateway.url + path, json=body, headers=headers, timeout=PATIENCE_SECONDS)


def metric(gateway, name, headers=None):
    page = requests.get(f"{gateway.url}/metrics", headers=headers, timeout=PATIENCE_SECONDS).text
    return sum(map(float, re.findall(rf"^trimtab_gateway_{name}{{.*}} (\S+)$", page, re.MULTILINE)))


def queue_up(threads, model, sends, headers=None):
    """Occupy the slot, and return the responses' futures once these (gateway, text, headers, path) all wait."""
    model.gate.clear()
    model.calls.clear()
    threads.submit(post, sends[0][0], "hold", headers)
    eventually(lambda: model.calls)
    futures = [threads.submit(post, *send) for send in sends]
    gateways = {send[0] for send in sends}
    eventually(lambda: sum(metric(each, "waiting_requests", headers) for each in gateways) == len(sends))
    return futures


def run_together(threads, model, sends, headers=None):
    futures = queue_up(threads, model, sends, headers)
    model.gate.set()
    return [future.result() for future in futures]


def outputs(responses):
    documents = [response.json() for response in responses]
    return [each["predictions"][0] if "predictions" in each else each["data"][0]["embedding"] for each in documents]


def test_a_member_gets_what_it_would_have_got_alone(start, model, threads, tmp_path):
    log = tmp_path / "access.log"
    gateway = start(model.url, f"--access-log={log}", "--server-header")
    own = {"Authorization": "Bearer mine", "X-Language": "de", "Host": "models.test"}
    sends = [(gateway, f"a{n}", own | {"X-Request-Id": f"id-{n}", "User-Agent": f"client/{n}"}) for n in QUEUED]
    sends += [(gateway, "key", own | {"Authorization": "Bearer other"}), (gateway, "fr", own | {"X-Language": "fr"})]
    sends += [(gateway, f"row{n}", None, "/invocations") for n in QUEUED]

    responses = run_together(threads, model, sends)

    assert outputs(responses) == [send[1] for send in sends]
    calls = {call.path: (call.headers, sorted(inputs)) for call, inputs in model.lists}
    assert {path: (len(inputs), {text[:-1] for text in inputs}) for path, (_, inputs) in calls.items()} == {
        EMBEDDINGS: (8, {"a"}),
        "/invocations": (8, {"row"}),
    }
    members = [number for number in QUEUED if f"a{number}" in calls[EMBEDDINGS][1]]
    sent = calls[EMBEDDINGS][0]
    assert {name: sent[name] for name in own} == own
    assert sent["X-Request-Id"]
    assert "id-" not in str(sent)
    assert "x-trimtab" not in str(sent).lower()
    for number in members:
        response = responses[number]
        names = ("X-Model-Version", "X-Request-Id", "Content-Type", "X-Trimtab-Server")
        assert [response.headers[name] for name in names] == ["7", f"id-{number}", "application/json", model.address]
    assert [metric(gateway, f"server_batch_requests_{part}") for part in ("count", "sum")] == [2, 16]
    eventually(lambda: metric(gateway, "latency_seconds_count") == 21)
    eventually(lambda: log.read_text().count('"POST"') == 21)
    lines = {line["request_id"]: line for line in map(json.loads, log.read_text().splitlines())}
    assert [(lines[f"id-{n}"]["batch_size"], lines[f"id-{n}"]["server"]) for n in members] == [(8, model.url)] * 8

    def batch_size():
        return requests.get(f"{gateway.url}/trimtab/services", timeout=PATIENCE_SECONDS).json()["services"][0][
            "traffic"
        ]["batch_size"]

    eventually(lambda: batch_size() == 8)


FAULTS = {
    "an error": lambda inputs: Reply(json.dumps({"error": inputs}).encode(), 500),
    "a reset": lambda _: None,
    "too few outputs": lambda _: Reply(b'{"data": []}'),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_each_member_of_a_failed_call_goes_alone(start, model, threads, fault):
    gateway = start(model.url)
    model.answer_list = FAULTS[fault]
    assert outputs(run_together(threads, model, [(gateway, text) for text in TEXTS])) == TEXTS
    assert len(model.lists) == 1
    assert "a combined call has failed" in gateway.output()
    eventually(lambda: metric(gateway, "server_slots_in_use") == 0)


def test_a_call_uses_https_and_the_servers_key_and_keeps_keys_apart(start, stack, threads, tmp_path):
    Authority.create(tmp_path, "ca").issue("server", "server", hosts=("localhost",))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    secure = ListServer()
    secure.socket = context.wrap_socket(secure.socket, server_side=True, do_handshake_on_connect=False)
    stack.enter_context(secure)
    (tmp_path / "server-keys").write_text("* servers-secret\n")
    (tmp_path / "keys").write_text(
        "version: 2\nann key-of-ann-0123456789 admin\nbob key-of-bob-0123456789 admin\nbob key-of-cy-0123456789 admin\n"
    )
    flags = [f"--server-ca-file={tmp_path / 'ca.crt'}", f"--server-keys-file={tmp_path / 'server-keys'}"]
    gateway = start(f"https://localhost:{secure.server_port}/base", *flags, f"--api-keys-file={tmp_path / 'keys'}")
    keys = {
        name: {"Authorization": f"Bearer key-of-{name}-0123456789"} for name in ("ann", "bob", "cy")
    }  # cy has a key of the tenant bob
    sends = [(gateway, f"{name} {n}", keys[name]) for name in keys for n in QUEUED]

    assert outputs(run_together(threads, secure, sends, keys["ann"])) == [send[1] for send in sends]

    seen = [(call.path, call.headers["Authorization"], *{text[:-2] for text in texts}) for call, texts in secure.lists]
    assert sorted(seen) == [(f"/base{EMBEDDINGS}", "Bearer servers-secret", name) for name in keys]
    assert not any(call.headers["X-Trimtab-Checked-Key"] for call, _ in secure.lists)


def test_a_forged_address_does_not_reach_the_server_in_a_call(start, model, threads):
    gateway = start(model.url, "--trusted-proxies=127.0.0.0/8")
    run_together(threads, model, [(gateway, text, {"X-Forwarded-For": "10.0.0.1, 203.0.113.9"}) for text in TEXTS])
    assert [call.headers["X-Forwarded-For"] for call, _ in model.lists] == ["203.0.113.9"]


def test_a_call_reaches_no_other_server_than_the_chosen_one(start, model, stack, monkeypatch):
    monkeypatch.setenv("TMPDIR", folder := stack.enter_context(TemporaryDirectory()))
    start(model.url)
    (path,) = Path(folder).glob("*/sockets/*.sock")
    assert path.parent.stat().st_mode & 0o077 == 0
    socket = CallSocket(path)

    async def send(address):
        return await socket.send(address, EMBEDDINGS, {}, b'{"input": "a"}', PATIENCE_SECONDS)

    async def check():
        assert (await send(model.address)).status == 200
        with pytest.raises(NoAnswer, match="no healthy upstream"):
            await send(f"127.0.0.1:{free_port()}")
        await asyncio.sleep(2 * IDLE_SECONDS)  # which closes the first connection

    asyncio.run(check())
    assert len(model.calls) == 1


def test_two_gateways_share_the_slot_through_redis(start, stack, model, threads, tmp_path):
    redis_url = stack.enter_context(Fleet(tmp_path)).redis_server.url
    gateways = [start(model.url, f"--redis-url={redis_url}", "--redis-timeout-seconds=60") for _ in range(2)]
    sends = [(gateway, f"{index} {n}") for index, gateway in enumerate(gateways) for n in QUEUED]
    assert outputs(run_together(threads, model, sends)) == [send[1] for send in sends]
    assert sorted(sorted(text[0] for text in inputs) for _, inputs in model.lists) == [["0"] * 8, ["1"] * 8]


def test_a_replaced_gateway_finishes_its_call(start, model, threads):
    port = free_port()
    old = start(model.url, "--replace", port=port)
    model.holds_lists = True
    futures = queue_up(threads, model, [(old, text) for text in TEXTS])
    first_gate, model.gate = model.gate, threading.Event()
    first_gate.set()
    eventually(lambda: model.lists)
    start(model.url, "--replace", port=port)
    model.gate.set()
    assert outputs(future.result() for future in futures) == TEXTS
    assert len(model.lists) == 1


def test_the_controller_is_told_of_each_member(stack, model, threads, tmp_path):
    fleet = stack.enter_context(Fleet(tmp_path))
    fleet.publish("a", [model], settings=GatewaySettings(slots=1, combine=True))
    url = f"{start_gateway(fleet).url}/services/a{EMBEDDINGS}"

    def totals(*names):
        keys = fleet.redis.keys("*:traffic")
        return [float(total or 0) for total in fleet.redis.hmget(keys[0], names)] if keys else []

    def send(text):
        return threads.submit(requests.post, url, json={"input": text}, timeout=PATIENCE_SECONDS)

    futures = [send("hold")]
    eventually(lambda: model.calls)
    futures += map(send, TEXTS)
    eventually(lambda: totals("arrivals") == [10])
    model.gate.set()
    assert outputs(future.result() for future in futures) == ["hold", *TEXTS]
    eventually(lambda: totals("completions", "riders", "failures") == [10, 7, 0])


def test_a_policy_combines_jobs_and_a_crash_of_the_picker_loses_none(stack, model, tmp_path):
    fleet = stack.enter_context(Fleet(tmp_path))
    fleet.publish("a", [model], settings=GatewaySettings(jobs=Admission(), slots=1, combine=True))
    client = start_gateway(fleet)
    model.holds_lists = True

    def submit(text):
        return client.submit(f"/services/a{EMBEDDINGS}", json={"input": text})

    def count_open_jobs():
        fields = (fleet.redis.hgetall(key) for key in fleet.redis.keys("*:traffic"))
        return sum(map(int, re.findall(r'"open_jobs":(\d+)', str(list(fields)))))

    jobs = {"hold": submit("hold")}
    eventually(lambda: model.calls)
    jobs |= {text: submit(text) for text in TEXTS}
    eventually(lambda: count_open_jobs() == len(jobs))
    first_gate, model.gate = model.gate, threading.Event()
    first_gate.set()
    eventually(lambda: model.lists)
    client.picker.kill()
    model.gate.set()
    successor: JobClient = start_gateway(fleet)
    assert outputs(successor.result(location) for location in jobs.values()) == list(jobs)
