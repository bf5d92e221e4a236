"""Cache-aware routing through a real Envoy: the bundled one, an Inference Extension gateway, and an outdated one."""

import gzip
import json
import re
from itertools import count

import pytest
import requests
from integration.balancer.balancer_lab import POLICY, eventually
from prometheus_client.parser import text_string_to_metric_families
from support.eventually import PATIENCE_SECONDS

from lab.gateway import Gateway
from lab.ports import free_port
from trimtab.balancer.prompt import MAX_BODY_BYTES

pytestmark = pytest.mark.integration

CHAT = "/v1/chat/completions"
CONVERSATIONS = count()


def ext_proc_filters(config):
    for chain in config["static_resources"]["listeners"][0]["filter_chains"]:
        yield chain["filters"][0]["typed_config"]["http_filters"][1]["typed_config"]


def stream_bodies(config):
    """Configure Envoy as the Gateway API Inference Extension requires."""
    for chain in config["static_resources"]["listeners"][0]["filter_chains"]:
        chain["filters"][0]["typed_config"].pop("access_log", None)
    for settings in ext_proc_filters(config):
        settings["allow_mode_override"] = False
        settings["processing_mode"].update(
            request_body_mode="FULL_DUPLEX_STREAMED",
            response_body_mode="FULL_DUPLEX_STREAMED",
            request_trailer_mode="SEND",
        )


def ignore_overrides(config):
    for settings in ext_proc_filters(config):
        settings["allow_mode_override"] = False


class LlmGateway(Gateway):
    """A gateway with metrics and the server header, beside the stage's own."""

    def __init__(self, stage, folder, change=lambda _: None):
        self.metrics_url = f"http://127.0.0.1:{free_port()}"
        self.log = folder / "picker.log"
        flags = [f"--metrics-listen={self.metrics_url.removeprefix('http://')}", "--server-header"]
        folder.mkdir(exist_ok=True)
        super().__init__(
            folder, POLICY, stage.redis.url, change=lambda c: (stage.extend_timeouts(c), change(c)), flags=flags
        )

    def post(self, path, **options):
        return requests.post(self.url + path, timeout=PATIENCE_SECONDS, **options)

    def metric(self, name, **labels):
        families = text_string_to_metric_families(requests.get(self.metrics_url, timeout=PATIENCE_SECONDS).text)
        samples = [sample for family in families for sample in family.samples]
        wanted = {"policy": POLICY, **labels}
        (value,) = [s.value for s in samples if s.name == f"trimtab_gateway_{name}" and s.labels == wanted]
        return value


@pytest.fixture(scope="module")
def llm(running):
    running.publish(0.5, 0.5, llm=True, prefix_aware=True)
    return running


@pytest.fixture(scope="module")
def bundled(llm, tmp_path_factory):
    with LlmGateway(llm, tmp_path_factory.mktemp("bundled")) as gateway:
        yield gateway


@pytest.fixture(scope="module")
def streaming(llm, tmp_path_factory):
    with LlmGateway(llm, tmp_path_factory.mktemp("streaming"), stream_bodies) as gateway:
        yield gateway


@pytest.fixture(params=["bundled", "streaming"])
def gateway(request):
    return request.getfixturevalue(request.param)


def conversation(size=5000):
    content = f"secret conversation {next(CONVERSATIONS)} ".ljust(size, "x")
    return {"model": "m", "messages": [{"role": "user", "content": content}]}


def in_chunks(body):
    return (body[start : start + 30_000] for start in range(0, len(body), 30_000))


def last_body(llm, response):
    (model,) = [model for model in llm.models if model.name == response.json()["from"]]
    assert response.headers["x-trimtab-server"] == model.url.removeprefix("http://")
    return model.seen.pop()[3]


@pytest.mark.parametrize(
    ("size", "send"),
    [
        pytest.param(5000, bytes, id="5 kB"),
        pytest.param(3_000_000, bytes, id="3 MB"),
        pytest.param(200_000, in_chunks, id="without a length"),
    ],
)
def test_a_repeated_prompt_reaches_the_same_server_intact(llm, gateway, size, send):
    body = json.dumps(conversation(size)).encode()
    cached_before = gateway.metric("expected_cached_bytes_total")
    responses = []
    for _ in range(8):
        responses.append(gateway.post(CHAT, data=send(body)))
        assert last_body(llm, responses[-1]) == body
    assert len({response.json()["from"] for response in responses}) == 1
    assert gateway.metric("expected_cached_bytes_total") - cached_before >= 7 * min(0.8 * size, 1_800_000)


@pytest.mark.parametrize(
    ("body", "send", "headers"),
    [
        pytest.param(b'{"messages": [', bytes, {}, id="malformed"),
        pytest.param(gzip.compress(b'{"prompt": "hi"}'), bytes, {"content-encoding": "gzip"}, id="compressed"),
        pytest.param(b'{"prompt": "%s"}' % (b"x" * MAX_BODY_BYTES), bytes, {}, id="too large"),
        pytest.param(b'{"prompt": "%s"}' % (b"x" * 2 * MAX_BODY_BYTES), in_chunks, {}, id="too large, no length"),
    ],
)
def test_an_unreadable_body_is_delivered_intact(llm, gateway, body, send, headers):
    unread_before = gateway.metric("unread_prompts_total")
    response = gateway.post(CHAT, data=send(body), headers=headers)
    (model,) = [model for model in llm.models if model.name == response.json()["from"]]
    assert model.seen.pop()[3] == body
    assert gateway.metric("unread_prompts_total") == unread_before + 1


def response_id(response):
    assert response.status_code == 200
    return re.search(r"resp_\w+", response.text)[0]


@pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])
@pytest.mark.parametrize(("first", "second"), [("bundled",) * 2, ("bundled", "streaming"), ("streaming", "bundled")])
def test_follow_ups_reach_the_server_that_stored_the_response(request, first, second, stream):
    first, second = request.getfixturevalue(first), request.getfixturevalue(second)
    for _ in range(6):
        stored = response_id(first.post("/v1/responses", json={"input": "hi", "stream": stream}))
        followed = second.post("/v1/responses", json={"input": "more", "previous_response_id": stored})
        retrieved = requests.get(f"{first.url}/v1/responses/{response_id(followed)}", timeout=PATIENCE_SECONDS)
        assert retrieved.status_code == 200


def test_an_unknown_response_is_left_to_a_server_to_refuse(gateway):
    assert gateway.post("/v1/responses", json={"previous_response_id": "resp_unknown"}).status_code == 404


def test_a_new_gateway_starts_warm_and_no_prompt_is_stored_or_logged(llm, bundled, tmp_path):
    chats = [conversation() for _ in range(12)]
    length_before = llm.redis.client.xlen(llm.redis.keys.prefixes)
    servers = [bundled.post(CHAT, json=chat).json()["from"] for chat in chats]
    stored = response_id(bundled.post("/v1/responses", json={"input": "hi"}))
    eventually(lambda: llm.redis.client.xlen(llm.redis.keys.prefixes) > length_before + len(chats))
    with LlmGateway(llm, tmp_path) as new:
        assert [new.post(CHAT, json=chat).json()["from"] for chat in chats] == servers
        assert new.metric("picks_total", method="prefix") == len(chats)
    everything = str(llm.redis.client.xrange(llm.redis.keys.prefixes)) + bundled.log.read_text() + new.log.read_text()
    assert "secret" not in everything
    assert stored not in everything


def test_an_envoy_that_withholds_bodies_still_serves_and_is_reported(llm, tmp_path):
    with LlmGateway(llm, tmp_path, ignore_overrides) as outdated:
        chats = [conversation(10_000) for _ in range(3)]  # too long to come with the headers
        assert [outdated.post(CHAT, json=chat).status_code for chat in chats] == [200] * 3
        assert outdated.metric("picks_total", method="load") == 2
    assert outdated.log.read_text().count("allow_mode_override") == 1


@pytest.mark.parametrize(
    ("path", "failure"), [("/status/400", "client_error"), ("/events/invalid", "error_event")], ids=str
)
def test_failures_are_counted_by_class(gateway, path, failure):
    before = gateway.metric("failures_total", **{"class": failure})
    gateway.post(path, data=b"{}")
    eventually(lambda: gateway.metric("failures_total", **{"class": failure}) == before + 1)


def test_a_client_that_leaves_before_the_first_byte_is_counted_as_unanswered(gateway):
    before = gateway.metric("failures_total", **{"class": "unanswered"})
    gateway.post("/events/done", data=b"{}")
    gateway.post("/events/never", data=b"{}", stream=True).close()
    eventually(lambda: gateway.metric("failures_total", **{"class": "unanswered"}) == before + 1)
