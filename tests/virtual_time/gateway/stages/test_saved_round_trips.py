"""The picker spares Envoy a round trip or a connection wherever that is safe."""

import json
from base64 import b64encode
from collections import Counter

import pytest
from support.ext_proc import header_list
from support.played_envoy import PlayedEnvoy

from trimtab_gateway.envoy.protos import ProcessingRequest
from trimtab_gateway.envoy.proxy import UPLOAD_NAMESPACE
from trimtab_gateway.envoy.replies import REUSE
from trimtab_gateway.grpc.budget import EXPECTED_BYTES, LARGE_MESSAGE_BYTES
from trimtab_gateway.grpc.frames import FrameKind
from trimtab_gateway.stages import ext_proc

BODY = json.dumps({"prompt": "wörd " * 200, "stream": True}, ensure_ascii=False).encode()


class Envoy(PlayedEnvoy):
    def __init__(self, clock):
        self.granted_bytes = Counter()
        super().__init__(clock)
        self.add("vllm", llm=True, prefix_aware=True)

    def _on_frame(self, kind, flags, stream, body):
        if kind == FrameKind.WINDOW_UPDATE:
            self.granted_bytes[stream] += int.from_bytes(body, "big")
        super()._on_frame(kind, flags, stream, body)

    def send_headers(self, stream, length, inline_body=b""):
        fields = {":method": "POST", ":path": "/v1/completions", "content-length": str(length)}
        message = ProcessingRequest(request_headers=header_list(fields), protocol_config={})
        if inline_body:
            upload = message.metadata_context.filter_metadata.add(key=UPLOAD_NAMESPACE)
            upload.value.fields.add(key="body").value.string_value = b64encode(inline_body).decode()
        self.start_call(stream, ext_proc.PATH, message.SerializeToString(), ends=False)
        return self.replies(stream)[-1]


@pytest.fixture
def envoy(clock):
    envoy = Envoy(clock)
    yield envoy
    envoy.disconnect()


def test_a_prompt_that_comes_with_the_headers_is_read_and_routed_at_once(envoy):
    reply = envoy.send_headers(1, len(BODY), BODY)
    assert not reply.mode_override.request_body_mode
    assert "first_token" in reply.dynamic_metadata["trimtab"]


def test_a_body_that_a_later_filter_has_changed_is_asked_for(envoy):
    assert envoy.send_headers(1, 2 * len(BODY), BODY).mode_override.request_body_mode


@pytest.mark.parametrize(("length", "granted"), [(2000, 0), (30_000, 30_000), (LARGE_MESSAGE_BYTES + 1, 0)])
def test_a_body_of_ordinary_size_gets_its_window_when_it_is_asked_for(envoy, length, granted):
    envoy.send_headers(1, length)
    assert envoy.granted_bytes[1] == granted


def test_windows_that_are_granted_ahead_are_bounded_until_their_calls_end(envoy):
    streams = range(1, 100, 2)
    for stream in streams:
        envoy.send_headers(stream, LARGE_MESSAGE_BYTES)
    assert sum(envoy.granted_bytes[stream] for stream in streams) == EXPECTED_BYTES
    envoy.reset(1)
    envoy.send_headers(101, LARGE_MESSAGE_BYTES)
    assert envoy.granted_bytes[101] == LARGE_MESSAGE_BYTES


@pytest.mark.parametrize(("profile", "reuse"), [("vllm", "streams"), ("llama-cpp", "chunked"), ("openai", None)])
def test_the_profile_says_after_which_responses_a_connection_is_reused(clock, profile, reuse):
    envoy = PlayedEnvoy(clock)
    envoy.add(profile)
    assert envoy.call("POST /v1/completions", BODY).routing.get(REUSE) == reuse
