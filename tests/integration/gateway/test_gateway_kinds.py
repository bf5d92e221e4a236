"""What depends on a server's kind, through a real Envoy. `tests/servers` has the real programs."""

import pytest
import requests
from integration.gateway.model_fleet import NAMESPACE, Fleet, Handler, be_patient, get, post
from integration.gateway.test_gateway_prefixes import ext_proc_filters
from integration.gateway.test_serve import serve_llms
from support.eventually import PATIENCE_SECONDS, eventually

from trimtab.contract import Admission

LINE = b'{"response": "\\n{"}\n'


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as made:
        yield made


class Ollama(Handler):
    """Streams eight lines for each release of `first_tokens`."""

    def do_GET(self):  # noqa: N802 - named by http.server
        self.reply(200, {"data": [{"id": "m:1", "owned_by": "library"}], "models": [{"name": "m:1"}]})

    def do_POST(self):  # noqa: N802 - named by http.server
        if b'"stream": false' in self.rfile.read(int(self.headers["Content-Length"])):
            self.reply(200, {"prompt_eval_count": 5000, "eval_count": 100})
            return
        self.send_response(200)
        self.send_header("Content-Type", "application/x-ndjson")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for _ in range(2):
            self.chunk(7 * LINE)
            self.chunk(LINE)
            assert self.server.first_tokens.acquire(timeout=PATIENCE_SECONDS)
        self.chunk(b"")


def send_bodies_to_picker(config):
    be_patient(config)
    for settings in ext_proc_filters(config):
        settings["allow_mode_override"] = False
        settings["processing_mode"].update(request_body_mode="BUFFERED", response_body_mode="FULL_DUPLEX_STREAMED")
    filters = config["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0]["typed_config"][
        "http_filters"
    ]
    filters[:] = [entry for entry in filters if entry["name"] != "envoy.filters.http.lua"]


@pytest.mark.parametrize("change", [be_patient, send_bodies_to_picker], ids=["bundled Envoy", "another proxy"])
def test_the_first_line_of_an_ollama_stream_is_its_first_token(fleet, change):
    server = fleet.server("a", handler=Ollama)
    fleet.publish("web", [server], admission=Admission(PATIENCE_SECONDS), llm=True, prefix_aware=True)
    gateway = fleet.gateway(f"{NAMESPACE}/web", change=change)
    eventually(lambda: get(gateway, "/api/tags").json() == {"models": [{"name": "m:1"}]})
    body = {"model": "m:1", "prompt": "Hello"}
    assert post(gateway, "/api/generate", **body, stream=False).ok
    with requests.post(f"{gateway.url}/api/generate", json=body, stream=True, timeout=PATIENCE_SECONDS) as response:
        assert response.raw.read(8 * len(LINE)) == 8 * LINE
        eventually(lambda: fleet.metric(gateway, "server_ttft_seconds_count") == 1)
        server.first_tokens.release(2)
        assert response.raw.read() == 8 * LINE


class AnonymousVllm(Handler):
    """Lists its models without an owner, and records each reading of its metrics as an arrival."""

    def do_GET(self):  # noqa: N802 - named by http.server
        if self.path != "/metrics":
            super().do_GET()
            return
        self.server.fleet.arrivals.append(self.path)
        page = b"vllm:num_requests_running 0\nvllm:num_requests_waiting 0\n"
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(page), page))


@pytest.mark.parametrize("api_key", ["", "unknown"], ids=["no owner", "no key"])
def test_vllm_is_polled_although_its_models_do_not_identify_it(fleet, api_key):
    server = fleet.server("a", ["m"], AnonymousVllm)
    server.api_key = api_key
    fleet.publish("web", [server], llm=True, prefix_aware=True)
    gateway = fleet.gateway(f"{NAMESPACE}/web")
    eventually(lambda: post(gateway, model="m").ok and fleet.arrivals.count("/metrics") > 2)


class Nim(Handler):
    """Has the owner that OpenAI's API has too, and records each reading of its metrics as an arrival."""

    def do_GET(self):  # noqa: N802 - named by http.server
        if self.path != "/v1/metrics":
            self.reply(200, {"data": [{"id": "m", "owned_by": "system"}]})
            return
        self.server.fleet.arrivals.append(self.path)
        page = b"num_requests_running 0\nnum_requests_waiting 0\n"
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(page), page))


def test_nim_is_recognised_by_its_page_and_polled_there(fleet):
    fleet.publish("web", [fleet.server("a", ["m"], Nim)], llm=True, prefix_aware=True)
    gateway = fleet.gateway(f"{NAMESPACE}/web")
    eventually(lambda: post(gateway, model="m").ok and fleet.arrivals.count("/v1/metrics") > 2)


def test_the_error_for_an_unknown_model_names_the_path_to_a_server_without_models(fleet):
    gateway = serve_llms(fleet, fleet.server("llm", ["m"]), fleet.server("whisper"), count=1)
    path = "/v1/audio/transcriptions"
    eventually(lambda: "/services/http." in post(gateway, path, model="whisper-1").text)
    assert post(gateway, f"/services/http{path}", model="whisper-1").json()["server"] == "whisper"
