"""One gateway, with a real Envoy, routes to several services by model, header or path."""

import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import requests
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from integration.gateway.model_fleet import NAMESPACE, Fleet, get, post
from support.eventually import PATIENCE_SECONDS, eventually

from trimtab.contract import Keys, policy_index_key

LLM = {"llm": True, "prefix_aware": True}
SERVERS_OF = {"org/chat": {"chat-0", "chat-1", "chat-2"}, "sql": {"chat-2"}, "embed": {"embed-0"}}


def start_services(fleet):
    """Publish an LLM with an adapter on one server, an embedding model, and a service without models."""
    chat = [fleet.server(f"chat-{n}", ["org/chat"]) for n in range(3)]
    chat[2].models.append("sql")
    fleet.publish("chat", chat, **LLM)
    fleet.publish("embed", [fleet.server("embed-0", ["embed"])])
    fleet.publish("rank", [fleet.server("rank-0")])
    return chat


def listed(gateway):
    return [card["id"] for card in get(gateway, "/v1/models").json()["data"]]


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as fleet:
        yield fleet


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """A fleet and its gateway, for the tests that change nothing."""
    with Fleet(tmp_path_factory.mktemp("models")) as fleet:
        start_services(fleet)
        yield fleet, fleet.gateway()


def test_every_request_reaches_a_server_that_has_its_model(shared):
    fleet, gateway = shared
    models = list(SERVERS_OF) * 40
    with ThreadPoolExecutor(8) as pool:
        replies = list(pool.map(lambda model: post(gateway, messages=[{"content": "hi"}], model=model), models))
    assert all(reply.json()["server"] in SERVERS_OF[model] for model, reply in zip(models, replies, strict=True))
    assert not fleet.wrong


def test_every_server_of_a_model_gets_some_of_its_requests(fleet):
    """The gateway is new and the requests are sequential, so that neither speed nor load decides."""
    start_services(fleet)
    gateway = fleet.gateway()
    for model, servers in SERVERS_OF.items():
        replies = [post(gateway, messages=[{"content": "hi"}], model=model) for _ in range(40)]
        assert {reply.json()["server"] for reply in replies} == servers


def test_the_models_of_all_services_are_listed(shared):
    _, gateway = shared
    assert listed(gateway) == ["embed", "org/chat", "sql"]
    card = {"id": "org/chat", "object": "model", "created": 0, "owned_by": "trimtab", "max_model_len": 4096}
    assert get(gateway, "/v1/models/org/chat").json() == get(gateway, "/v1/models/org%2Fchat").json() == card


@pytest.mark.parametrize(
    ("path", "headers", "body", "status", "code"),
    [
        pytest.param("/v1/completions", {}, {"model": '"\r\n<b>'}, 404, "model_not_found", id="unknown model"),
        pytest.param("/v1/completions", {}, {"prompt": "a"}, 400, "no_model", id="no model"),
        pytest.param("/v1/completions", {}, {"model": 3}, 400, "no_model", id="a number as the model"),
        pytest.param("/services/none/predict", {}, {"a": 1}, 404, "service_not_found", id="unknown prefix"),
        pytest.param(
            "/predict", {"X-Trimtab-Service": "none"}, {"a": 1}, 404, "service_not_found", id="unknown header"
        ),
    ],
)
def test_a_request_for_no_service_gets_an_error_in_openais_format(shared, path, headers, body, status, code):
    reply = post(shared[1], path, headers, **body)
    assert (reply.status_code, reply.headers["Content-Type"]) == (status, "application/json")
    error = reply.json()["error"]
    assert (error["type"], error["code"], sorted(error)) == (
        "invalid_request_error",
        code,
        ["code", "message", "param", "type"],
    )


@pytest.mark.parametrize(
    ("path", "service", "server", "server_path"),
    [
        pytest.param("/predict?a=1", "rank", "rank-0", "/predict?a=1", id="header"),
        pytest.param("/predict", "Models/Rank", "rank-0", "/predict", id="header with namespace and capitals"),
        pytest.param("/services/rank/predict?a=/b", "", "rank-0", "/predict?a=/b", id="prefix"),
        pytest.param("/services/models/rank/predict", "", "rank-0", "/predict", id="prefix with namespace"),
        pytest.param("/services/rank", "", "rank-0", "/", id="prefix alone"),
        pytest.param("/services/chat/v1/completions", "", "chat-2", "/v1/completions", id="prefix and adapter"),
    ],
)
def test_a_header_or_a_path_prefix_selects_the_service(shared, path, service, server, server_path):
    reply = post(shared[1], path, {"X-Trimtab-Service": service}, prompt="a", model="sql").json()
    assert (reply["server"], reply["path"]) == (server, server_path)


@pytest.mark.parametrize("size", [100, 6_000_000], ids=["small", "over the parsing limit"])
@pytest.mark.parametrize("kind", ["json", "form"])
def test_the_model_is_found_in_forms_and_large_bodies(shared, kind, size):
    nested = {"metadata": {"model": "mine"}, "input": "x" * size, "model": "sql"}
    options = {"json": nested} if kind == "json" else {"files": {"file": bytes(size), "model": (None, "sql")}}
    reply = requests.post(f"{shared[1].url}/v1/audio/transcriptions", timeout=PATIENCE_SECONDS, **options).json()
    assert reply["server"] == "chat-2"
    assert reply["bytes"] > size


def test_an_adapter_can_be_used_as_soon_as_it_is_loaded(fleet):
    chat = start_services(fleet)
    gateway = fleet.gateway()
    chat[0].models.append("new")
    assert post(gateway, prompt="a", model="new").json()["server"] == "chat-0"


def test_a_gateway_for_one_policy_also_keeps_an_adapter_to_its_server(fleet):
    start_services(fleet)
    gateway = fleet.gateway(f"{NAMESPACE}/chat")
    eventually(lambda: all(post(gateway, prompt="a", model="sql").json()["server"] == "chat-2" for _ in range(30)))
    assert post(gateway, prompt="a", model="unlisted").status_code == 200


def test_a_model_that_is_scaled_to_zero_is_listed_and_woken_without_delaying_the_others(fleet):
    start_services(fleet)
    server = fleet.server("rare-0", ["rare"])
    fleet.publish("rare", [server], **LLM)
    fleet.gateway()
    keys = Keys(f"{NAMESPACE}/rare")
    eventually(lambda: fleet.redis.exists(keys.models))
    fleet.publish("rare", [], asleep=True, **LLM)
    gateway = fleet.gateway()  # has never seen its server
    assert "rare" in listed(gateway)
    assert not fleet.redis.exists(keys.wanted)
    with ThreadPoolExecutor(1) as pool:
        held = pool.submit(post, gateway, prompt="a", model="rare")
        eventually(lambda: fleet.redis.exists(keys.wanted))
        assert post(gateway, prompt="a", model="sql").status_code == 200
        fleet.publish("rare", [fleet.server("rare-1", ["rare"])], **LLM)
        assert held.result().json()["server"] == "rare-1"


def test_an_llm_that_was_never_seen_running_is_started_to_learn_its_models(fleet):
    fleet.publish("rare", [], asleep=True, **LLM)
    gateway = fleet.gateway()
    with ThreadPoolExecutor(2) as pool:
        held = [pool.submit(post, gateway, prompt="a", model=model) for model in ("rare", "typo")]
        eventually(lambda: fleet.redis.exists(Keys(f"{NAMESPACE}/rare").wanted))
        fleet.publish("rare", [fleet.server("rare-0", ["rare"])], **LLM)
        assert [each.result().status_code for each in held] == [200, 404]


def test_the_policy_can_replace_the_discovered_names(fleet):
    fleet.publish("chat", [fleet.server("chat-0", ["public", "private"])], models=["public"], **LLM)
    fleet.publish("rank", [fleet.server("rank-0")], models=["ranker"])
    gateway = fleet.gateway(f"{NAMESPACE}/chat", f"{NAMESPACE}/rank")
    assert listed(gateway) == ["public", "ranker"]
    assert post(gateway, "/rerank", model="ranker").json()["server"] == "rank-0"
    assert post(gateway, prompt="a", model="private").status_code == 404


def test_servers_with_an_api_key_need_the_key_file_and_the_log_says_so(fleet):
    server = fleet.server("chat-0", ["chat"])
    server.api_key = "secret"
    fleet.publish("chat", [server], **LLM)
    without_key = fleet.gateway()
    eventually(lambda: "--models-key-file" in without_key.picker.log.read_text())
    assert "--server-keys-file" in without_key.picker.log.read_text()
    (fleet.folder / "key").write_text("secret\n")
    assert listed(fleet.gateway(f"--namespace={NAMESPACE}", f"--models-key-file={fleet.folder}/key")) == ["chat"]


def test_policies_come_and_go_without_a_restart(fleet):
    gateway = fleet.gateway()
    assert listed(gateway) == []
    fleet.publish("chat", [fleet.server("chat-0", ["chat"])], **LLM)
    eventually(lambda: listed(gateway) == ["chat"])
    assert post(gateway, prompt="a", model="chat").status_code == 200
    fleet.redis.zadd(policy_index_key(NAMESPACE), {"chat": -time.time()})
    eventually(lambda: listed(gateway) == [])


def test_a_retry_stays_with_the_servers_that_have_the_model(fleet):
    chat = start_services(fleet)
    chat[2].status = 503
    gateway = fleet.gateway()
    assert {post(gateway, prompt="a", model="sql").status_code for _ in range(10)} == {503}
    assert {post(gateway, prompt="a", model="org/chat").status_code for _ in range(10)} == {200}
    assert not fleet.wrong


def test_without_the_picker_envoy_still_routes_by_model_and_header(fleet):
    start_services(fleet)
    gateway = fleet.gateway()
    gateway.picker.kill()
    for model, servers in SERVERS_OF.items():
        assert {post(gateway, prompt="a", model=model).json()["server"] for _ in range(10)} <= servers
    assert post(gateway, "/predict", {"X-Trimtab-Service": "rank"}, a=1).json()["server"] == "rank-0"
    assert post(gateway, prompt="a", model="unknown").status_code == 503
    assert post(gateway, metadata={"model": "embed"}, model="sql").status_code == 503
    assert not fleet.wrong


def test_a_host_name_works_as_an_endpoint(fleet):
    server = fleet.server("named", ["chat"])
    fleet.publish("chat", [server.url.replace("127.0.0.1", "localhost")], **LLM)
    for target in (f"--namespace={NAMESPACE}", f"{NAMESPACE}/chat"):
        assert post(fleet.gateway(target), prompt="a", model="chat").json()["server"] == "named"


def test_grpc_calls_reach_their_servers_and_failures_are_counted(fleet):
    server = grpc.server(ThreadPoolExecutor(2))
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    fleet.callback(server.stop, 0)
    fleet.publish("triton", [f"127.0.0.1:{port}"])
    gateway = fleet.gateway()
    options = {"metadata": [("x-trimtab-service", "triton")], "timeout": PATIENCE_SECONDS}
    with grpc.insecure_channel(f"127.0.0.1:{gateway.port}") as channel:
        stub = health_pb2_grpc.HealthStub(channel)

        def is_serving():
            try:
                return stub.Check(health_pb2.HealthCheckRequest(), **options).status == 1
            except grpc.RpcError:  # Envoy's gRPC cluster does not delay its readiness
                return False

        eventually(is_serving)
        assert next(stub.Watch(health_pb2.HealthCheckRequest(), **options)).status == 1
        with pytest.raises(grpc.RpcError):
            stub.Check(health_pb2.HealthCheckRequest(service="unknown"), **options)
    assert fleet.metric(gateway, "failures_total", "client_error") == 1
    assert "cannot read the models" not in gateway.picker.log.read_text()
