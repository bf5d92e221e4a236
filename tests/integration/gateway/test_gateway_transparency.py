"""What a server answers directly, it answers through a real Envoy and picker, with one service and with several."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler

import pytest
import requests
from integration.gateway.model_fleet import NAMESPACE, Fleet, Handler, get, post
from support.eventually import PATIENCE_SECONDS, eventually

from trimtab.contract import Keys
from trimtab_gateway.pool.model_client import MAX_RESPONSE_BYTES

LLM = {"llm": True, "prefix_aware": True}
ONE = f"{NAMESPACE}/chat"
SEVERAL = f"--namespace={NAMESPACE}"
BOTH = pytest.mark.parametrize("target", [ONE, SEVERAL], ids=["one service", "several services"])
ALLOWED = {"Origin": "https://app.example"}
ALLOW_ORIGIN = "Access-Control-Allow-Origin"


class ModelServer(Handler, BaseHTTPRequestHandler):
    """Answers as vLLM does, or as SGLang if the cards say so. Four bytes of a prompt are one token."""

    def end_headers(self):
        if self.headers["Origin"] == ALLOWED["Origin"]:
            self.send_header(ALLOW_ORIGIN, self.headers["Origin"])
        super().end_headers()

    def do_OPTIONS(self):
        self.reply(200, {})

    def do_GET(self):
        self.do_POST()

    def do_POST(self):
        server = self.server
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        is_guarded = server.api_key and self.path.startswith("/v1")
        if is_guarded and self.headers["Authorization"] != f"Bearer {server.api_key}":
            self.reply(401, {})
        elif self.path == "/v1/models":
            self.reply(200, {"data": server.cards})
        elif self.path == "/health":
            self.reply(200, {})
        elif self.path == "/metrics":
            self.reply(404, {})
        elif stored := re.match(r"/v1/responses/(\w+)", self.path):
            self.reply(200 if stored[1] in server.stored else 404, {})
        else:
            self.generate(body)

    def generate(self, body):
        server = self.server
        base = server.cards[0]
        model = body.get("model", base["id"])
        if base["owned_by"] == "sglang":
            model = model.rpartition(":")[2]
        if model in server.resolvable and model not in [card["id"] for card in server.cards]:
            server.cards.append({"id": model, "parent": base["id"], "owned_by": "vllm"})
        server.requests.append((self.path, model))
        if model not in [card["id"] for card in server.cards]:
            self.reply(404, {})
        elif len(body.get("prompt", "")) // 4 + body.get("max_tokens", 0) > base["max_model_len"]:
            self.reply(400, {})
        elif body.get("stream"):
            with suppress(OSError):
                self.stream_response()
        else:
            self.reply(server.status if body else 200, {"server": server.name})

    def stream_response(self):
        response_id = f"resp_{self.server.name}_{len(self.server.stored)}_{'0' * 150}"
        self.server.stored.add(response_id)
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        self.chunk(b'data: {"type": "response.created", "response": {"id": "%s"}}\n\n' % response_id.encode())
        self.server.fleet.work()
        self.chunk(b"")


def start(fleet, name, model="base", *, adapters=(), resolvable=(), context=8192, key="", kind="vllm"):
    server = fleet.server(name, handler=ModelServer)
    server.cards = [{"id": model, "owned_by": kind, "max_model_len": context}]
    server.cards += [{"id": adapter, "owned_by": kind, "parent": model} for adapter in adapters]
    server.resolvable = resolvable
    server.api_key = key
    server.stored = set()
    server.requests = []
    return server


def listed(gateway, headers=None):
    return [card["id"] for card in get(gateway, "/v1/models", headers).json()["data"]]


def bearer(key):
    return {"Authorization": f"Bearer {key}"}


def servers_of(gateway, count=30, path="/v1/completions", **body):
    """Return the servers that answer some requests, with the status in place of any that fails."""
    replies = [post(gateway, path, **{**body, "prompt": f"{n} {body.get('prompt', '')}"}) for n in range(count)]
    return {reply.json()["server"] if reply.ok else reply.status_code for reply in replies}


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as fleet:
        yield fleet


@pytest.fixture(scope="module", params=[ONE, SEVERAL], ids=["one service", "several services"])
def shared(request, tmp_path_factory):
    """A gateway that has read its servers' models, which differ in their adapters and context lengths."""
    with Fleet(tmp_path_factory.mktemp("transparency")) as fleet:
        servers = [start(fleet, "small", adapters=["sql"]), start(fleet, "large", adapters=["poem"], context=100_000)]
        fleet.publish("chat", servers, **LLM)
        fleet.publish("other", [start(fleet, "other", "other")], **LLM)
        gateway = fleet.gateway(request.param)
        eventually(lambda: {"sql", "poem"} <= set(listed(gateway)))
        yield fleet, gateway


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("OPTIONS", "/v1/chat/completions"),
        ("OPTIONS", "/v1/responses/resp_1/cancel"),
        ("GET", "/health"),
        ("GET", "/version"),
        ("GET", "/load"),
        ("GET", "/v1/models"),
        ("POST", "/tokenize"),
        ("POST", "/v1/completions"),
    ],
)
@pytest.mark.parametrize("origin", [ALLOWED["Origin"], "https://other.example"])
def test_a_request_without_a_model_gets_the_servers_status_and_cors_headers(shared, method, path, origin):
    options = {"json": {"prompt": "a"} if method == "POST" else None, "headers": {"Origin": origin}}
    reply = requests.request(method, shared[1].url + path, timeout=PATIENCE_SECONDS, **options)
    assert reply.status_code == 200
    assert reply.headers.get(ALLOW_ORIGIN) == (origin if origin == ALLOWED["Origin"] else None)


def test_a_browser_can_read_an_error_only_from_an_origin_that_the_servers_allow(shared):
    _, gateway = shared
    requests.options(f"{gateway.url}/v1/completions", headers=ALLOWED, timeout=PATIENCE_SECONDS)
    reply = post(gateway, headers=ALLOWED, model="typo")
    assert (reply.status_code, reply.headers[ALLOW_ORIGIN]) == (404, ALLOWED["Origin"])
    assert ALLOW_ORIGIN not in post(gateway, headers={"Origin": "https://other.example"}, model="typo").headers


@pytest.mark.parametrize("headers", [{}, ALLOWED], ids=["SDK", "browser"])
def test_the_models_of_all_servers_are_listed_with_the_longest_context(shared, headers):
    for _ in range(5):
        cards = get(shared[1], "/v1/models", headers).json()["data"]
        assert {card["id"] for card in cards} - {"other"} == {"base", "sql", "poem"}
        assert cards[0]["max_model_len"] == 100_000


@pytest.mark.parametrize("path", ["/v1/completions", "/v1/embeddings", "/tokenize"])
def test_an_adapter_that_was_loaded_by_hand_stays_on_its_server(shared, path):
    assert servers_of(shared[1], path=path, model="sql") == {"small"}


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        pytest.param({"model": "base"}, {"small", "large"}, id="short"),
        pytest.param({"model": "base", "prompt": "word" * 9000}, {"large"}, id="long prompt"),
        pytest.param({"model": "base", "max_tokens": 9000}, {"large"}, id="long output"),
        pytest.param({"model": "base", "prompt": "word" * 90_000}, {"large"}, id="may fit nowhere"),
        pytest.param({"model": "base", "prompt": "word" * 110_000}, {400}, id="too long"),
        pytest.param({"prompt": "word" * 9000}, {"large"}, id="no model"),
    ],
)
def test_a_request_goes_to_the_servers_whose_context_fits_it(shared, body, expected):
    assert servers_of(shared[1], **body) == expected


def test_a_running_response_can_be_retrieved_and_cancelled(shared):
    fleet, gateway = shared
    url = f"{gateway.url}/v1/responses"
    fleet.gate.clear()
    try:
        for number in range(10):
            body = {"model": "base", "input": str(number), "background": True, "stream": True}
            with requests.post(url, json=body, stream=True, timeout=PATIENCE_SECONDS) as stream:
                response_id = re.search(r"resp_\w+", next(stream.iter_lines()).decode())[0]
                assert get(gateway, f"/v1/responses/{response_id}").status_code == 200
                assert post(gateway, f"/v1/responses/{response_id}/cancel").status_code == 200
    finally:
        fleet.gate.set()
    assert get(gateway, "/v1/responses/resp_unknown").status_code == 404


@pytest.mark.parametrize(
    ("path", "status"),
    [("/stats?filter=uptime", 200), ("/stats/prometheus", 200), ("/stats/recentlookups/enable", 403)],
)
def test_the_admin_port_serves_only_reads(shared, path, status):
    gateway = shared[1]
    assert requests.post(gateway.admin_url + path, timeout=PATIENCE_SECONDS).status_code == status
    assert "downstream connections" not in gateway.envoy.log.read_text()


@pytest.mark.parametrize("service_of_large", ["chat", "long"], ids=["one service", "two services"])
def test_prompts_that_fit_nowhere_do_not_take_the_largest_server_out_of_use(fleet, service_of_large):
    services = {"chat": [start(fleet, "small", adapters=["sql"])]}
    services.setdefault(service_of_large, []).append(start(fleet, "large", adapters=["poem"], context=100_000))
    for name, servers in services.items():
        fleet.publish(name, servers, **LLM)
    gateway = fleet.gateway()
    eventually(lambda: {"sql", "poem"} <= set(listed(gateway)))
    assert servers_of(gateway, model="base", max_tokens=200_000) == {400}
    assert servers_of(gateway, model="base") == {"small", "large"}


def test_a_long_prompt_is_not_retried_on_a_server_that_is_too_small(fleet):
    large = start(fleet, "large", context=100_000)
    fleet.publish("chat", [start(fleet, "small")], **LLM)
    fleet.publish("long", [large], **LLM)
    gateway = fleet.gateway()
    assert servers_of(gateway, model="base", prompt="word" * 9000) == {"large"}
    large.status = 503
    assert servers_of(gateway, 3, model="base", prompt="word" * 9000) == {503}


@BOTH
def test_an_adapter_that_servers_load_on_demand_spreads_over_those_that_can(fleet, target):
    able = [start(fleet, f"able{n}", resolvable=["sql"]) for n in range(6)]
    unable = start(fleet, "unable", adapters=["own"])
    fleet.publish("chat", [*able, unable], **LLM)
    gateway = fleet.gateway(target)
    eventually(lambda: "own" in listed(gateway))  # a server without a list is assumed to have the others' models
    eventually(lambda: post(gateway, model="sql", prompt="a").ok and "sql" in listed(gateway))
    names = {server.name for server in able}
    eventually(lambda: servers_of(gateway, model="sql") == names)
    unable.requests.clear()
    assert servers_of(gateway, model="sql") <= names
    assert unable.requests in ([], [("/tokenize", "sql")])


def test_the_first_requests_for_many_new_adapters_all_succeed(fleet):
    adapters = [f"adapter{n}" for n in range(12)]
    fleet.publish("chat", [start(fleet, f"able{n}", resolvable=adapters) for n in range(2)], **LLM)
    fleet.publish("other", [start(fleet, "other", "other")], models=["other"], **LLM)
    gateway = fleet.gateway()
    with ThreadPoolExecutor(len(adapters)) as pool:
        assert all(pool.map(lambda model: post(gateway, model=model, prompt="a").ok, adapters))
    assert post(gateway, model="typo", prompt="a").json()["error"]["code"] == "model_not_found"


def test_a_service_with_declared_models_is_not_asked_for_any_other(fleet):
    server = start(fleet, "able", resolvable=["private"])
    fleet.publish("chat", [server], models=["base"], **LLM)
    assert post(fleet.gateway(), model="private", prompt="a").status_code == 404
    assert server.requests == []


@BOTH
def test_sglangs_adapter_names_reach_the_server_that_has_the_adapter_and_its_base(fleet, target):
    holder = start(fleet, "holder", adapters=["sql"], kind="sglang")
    fleet.publish("chat", [holder, start(fleet, "plain", kind="sglang")], **LLM)
    fleet.publish("other", [start(fleet, "other", "other", adapters=["sql"], kind="sglang")], **LLM)
    gateway = fleet.gateway(target)
    eventually(lambda: servers_of(gateway, model="base:sql") == {"holder"})
    assert "base:sql" not in listed(gateway)


def test_each_service_can_have_its_own_api_key(fleet):
    for name in ("chat", "code"):
        fleet.publish(name, [start(fleet, name, name, key=f"{name} key")], **LLM)
    (fleet.folder / "keys").write_text("chat key\n\ncode key\n")
    gateway = fleet.gateway(SEVERAL, f"--models-key-file={fleet.folder}/keys")
    for name, other in (("chat", "code"), ("code", "chat")):
        assert listed(gateway, {**ALLOWED, **bearer(f"{name} key")}) == ["chat", "code"]
        assert post(gateway, headers=bearer(f"{name} key"), model=name).json()["server"] == name
        assert post(gateway, headers=bearer(f"{other} key"), model=name).status_code == 401


@BOTH
@pytest.mark.parametrize("has_key_file", [True, False], ids=["with the key file", "without it"])
def test_a_client_without_the_api_key_gets_the_servers_401(fleet, target, has_key_file):
    fleet.publish("chat", [start(fleet, "a", key="key", adapters=["sql"]), start(fleet, "b", key="key")], **LLM)
    (fleet.folder / "keys").write_text("key")
    gateway = fleet.gateway(target, *[f"--models-key-file={fleet.folder}/keys"] * has_key_file)
    for headers, statuses in (({}, [401, 401, 401]), (bearer("key"), [200, 404, 404])):
        replies = [post(gateway, headers=headers, model=model) for model in ("base", "typo")]
        replies.append(get(gateway, "/v1/responses/resp_unknown", headers))
        assert [reply.status_code for reply in replies] == statuses
    assert "base" in listed(gateway, bearer("key"))
    is_public = has_key_file and target == SEVERAL
    assert get(gateway, "/v1/models").status_code == (200 if is_public else 401)


def test_a_health_check_does_not_start_a_service_that_is_scaled_to_zero(fleet):
    fleet.publish("chat", [], asleep=True, models=["base"], **LLM)
    gateway = fleet.gateway()
    assert get(gateway, "/health").status_code == 200
    assert not fleet.redis.exists(Keys(ONE).wanted)
    fleet.publish("chat", [], **LLM)
    eventually(lambda: get(gateway, "/health").status_code == 503)


def test_a_model_list_over_the_size_limit_is_read_as_far_as_it_fits(fleet):
    server = start(fleet, "chat")
    server.cards += [{"id": f"adapter{n}", "root": "x" * (MAX_RESPONSE_BYTES // 10)} for n in range(11)]
    fleet.publish("chat", [server], **LLM)
    gateway = fleet.gateway()
    eventually(lambda: get(gateway, "/v1/models").json().get("data"))  # it is ready even while a list is slow
    assert listed(gateway) == [*(f"adapter{n}" for n in range(9)), "base"]
