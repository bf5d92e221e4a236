"""The picker learns a timed response's tokens through a real Envoy, which passes the response on unchanged."""

import json

import pytest
import requests
from integration.gateway.model_fleet import NAMESPACE, Fleet, Handler, be_patient, post
from integration.gateway.test_gateway_prefixes import ext_proc_filters
from support.eventually import PATIENCE_SECONDS, eventually

from trimtab.contract import Admission

EVENT = b'data: {"choices": [{"delta": {"content": "\\ndata: a"}}]}\n\n'


class Echo(Handler):
    """Answers with the request's `reply`, or streams eight events for each release of `first_tokens`."""

    def do_POST(self):  # noqa: N802 - named by http.server
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if "reply" in request:
            self.reply(request.get("status", 200), request["reply"])
            return
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for _ in range(2):
            self.chunk(7 * EVENT + EVENT[:3])
            self.chunk(EVENT[3:])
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


@pytest.fixture(params=[be_patient, send_bodies_to_picker], ids=["bundled Envoy", "another proxy"])
def setup(request, tmp_path):
    with Fleet(tmp_path) as fleet:
        server = fleet.server("a", ["m"], Echo)
        fleet.publish("web", [server], admission=Admission(PATIENCE_SECONDS), llm=True, prefix_aware=True)
        gateway = fleet.gateway(f"{NAMESPACE}/web", change=request.param)
        yield server, gateway, lambda: fleet.metric(gateway, "timed_tokens_total")


def test_only_the_usage_of_a_successful_response_counts_and_every_body_arrives_whole(setup):
    _, gateway, timed_tokens = setup
    replies = [
        ("/v1/chat/completions", 200, {"text": "no usage"}),
        ("/v1/chat/completions", 200, {"text": "x" * 2_000_000}),
        ("/v1/chat/completions", 200, {"usage": {"completion_tokens": 0}}),
        ("/v1/chat/completions", 200, {"usage": {"completion_tokens": 10**30}}),
        ("/v1/chat/completions", 400, {"usage": {"completion_tokens": 5000}}),
        ("/v1/chat/completions", 200, {"text": '"completion_tokens": 5000,', "usage": {"completion_tokens": 1}}),
        ("/v1/responses", 200, {"id": "resp_1", "max_output_tokens": 5000, "usage": {"output_tokens": 20}}),
        ("/v1/messages", 200, {"usage": {"input_tokens": 5000, "output_tokens": 300}}),
    ]
    for path, status, reply in replies:
        response = post(gateway, path, model="m", input="Hello", reply=reply, status=status)
        assert (response.status_code, response.json()) == (status, reply)
    eventually(lambda: timed_tokens() == 321)


def test_a_stream_is_timed_from_its_eighth_event(setup):
    server, gateway, timed_tokens = setup
    body = {"model": "m", "prompt": "Hello", "stream": True}
    with requests.post(f"{gateway.url}/v1/completions", json=body, stream=True, timeout=PATIENCE_SECONDS) as response:
        assert response.raw.read(8 * len(EVENT)) == 8 * EVENT
        server.first_tokens.release()
        assert response.raw.read(8 * len(EVENT)) == 8 * EVENT
        eventually(lambda: timed_tokens() == 8)
        server.first_tokens.release()
        assert response.raw.read() == b""
