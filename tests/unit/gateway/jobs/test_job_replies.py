"""What a job keeps of its request and its response."""

import asyncio
import json
from unittest.mock import AsyncMock

import pytest
from aiohttp import web
from support.hop_by_hop import HOP_BY_HOP

from trimtab_gateway.envoy_config.job_routes import CAUSE_HEADER
from trimtab_gateway.jobs.formats import StoredRequest
from trimtab_gateway.jobs.gateway import Gateway
from trimtab_gateway.jobs.lanes import Lane, lane_of, parse_lane, route_lane_of
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.server_pages import ServerPages


@pytest.fixture
def exchange(tmp_path, monkeypatch):
    """A function that answers a job with a response, and returns the request's headers and the reply."""
    monkeypatch.chdir(tmp_path)

    async def run(**response):
        seen = {}

        async def answer(request):
            seen.update({name.lower(): value for name, value in request.headers.items()})
            return web.Response(**response)

        runner = web.ServerRunner(web.Server(answer))
        await runner.setup()
        await web.UnixSite(runner, "envoy.sock").start()
        gateway = Gateway(JobOptions(envoy_socket="envoy.sock"), None)
        try:
            request = StoredRequest("/generate", {}, b"", origin="https://api.example:8443")
            return seen, await gateway.send("a/b", request, "job_1@shop", "10.0.0.1:80", "a/b")
        finally:
            await gateway.close()
            await runner.cleanup()

    return lambda **response: asyncio.run(run(**response))


def test_a_job_has_its_callers_host_and_keeps_the_servers_headers_without_cookies(exchange):
    kept = {"X-Seed": "42", "X-Long": "x" * 20_000, "Content-Type": "image/png"}
    seen, reply = exchange(headers={**kept, "Set-Cookie": "a=b", CAUSE_HEADER: "- via_upstream 10.0.0.2:80"})
    assert (seen["host"], seen["x-forwarded-proto"]) == ("api.example:8443", "https")
    assert (seen["x-trimtab-job"], seen["x-trimtab-job-id"]) == ("run 10.0.0.1:80", "job_1.a.b")
    assert (dict(reply.response.headers), reply.server, reply.is_from_server) == (kept, "10.0.0.2:80", True)


def test_a_result_is_stored_without_hop_by_hop_headers(exchange):
    async def stream():
        yield b"result"

    _, reply = exchange(headers=HOP_BY_HOP | {"Transfer-Encoding": "chunked", "X-Seed": "42"}, body=stream())
    assert reply.response.headers["X-Seed"] == "42"
    assert [name for name in HOP_BY_HOP if name in reply.response.headers] == []


@pytest.mark.parametrize(
    ("content_type", "text", "status"),
    [
        pytest.param("text/event-stream", 'data: {"text":"error"}\n\n', 0, id="no error"),
        pytest.param("text/event-stream", 'data: {}\n\ndata: {"error":{"code":500}}\n\n', 500, id="an engine's error"),
        pytest.param("text/event-stream", 'data: {"error":{"code":400}}\n\n', 400, id="bad input"),
        pytest.param("application/x-ndjson", '{"done":false}\n{"error":"out of memory"}\n', 500, id="Ollama"),
    ],
)
def test_a_stream_with_an_error_event_has_failed(exchange, content_type, text, status):
    _, reply = exchange(content_type=content_type, text=text)
    assert (reply.stream_status, reply.response.is_success) == (status, not status)


@pytest.mark.parametrize(
    ("target", "body", "model"),
    [
        pytest.param("/chat", b'{"metadata": {"model": "x"}, "model": "org/m"}', "org/m", id="JSON"),
        pytest.param("/audio", bytes(1 << 20) + b'name="model"\r\n\r\ntiny\r\n', "tiny", id="a large form"),
        pytest.param("/v2/models/resnet/infer", b"{}", "resnet", id="a path"),
        pytest.param("/predict", b"[1]", "", id="none"),
    ],
)
def test_a_lane_names_the_tenant_and_the_model(target, body, model):
    assert parse_lane(lane_of(StoredRequest(target, {"x-trimtab-tenant": "A/b"}, body))).family == Lane("a/b", model)


def events(*documents):
    return "".join(f"data: {json.dumps(each)}\n\n" for each in documents) + "data: [DONE]\n\n"


def native(**reason):
    return {"text": "", "meta_info": {"finish_reason": reason}}


ABORTED = {"choices": [{"finish_reason": "stop"}, {"finish_reason": "abort"}]}


@pytest.mark.parametrize(
    ("text", "status"),
    [
        pytest.param(json.dumps(ABORTED, indent=2), 500, id="a chat"),
        pytest.param(events({"choices": []}, ABORTED, {"usage": {}}), 500, id="a stream"),
        pytest.param('{"choices": [{"finish_reason": "error"}]}', 500, id="an engine's error"),
        pytest.param(events(native(type="abort", status_code=503)), 503, id="a full queue"),
        pytest.param(json.dumps(native(type="abort", status_code=400)), 400, id="bad input"),
        pytest.param(json.dumps([native(type="stop"), native(type="abort", status_code=None)]), 500, id="a list"),
        pytest.param(events({"response": {"object": "response", "status": "cancelled"}}), 500, id="Responses API"),
        pytest.param('{"object": "response", "status": "incomplete", "error": null}', 0, id="a token limit"),
        pytest.param(json.dumps({"choices": [{"text": json.dumps(ABORTED), "error": 0}]}), 0, id="generated text"),
        pytest.param(json.dumps({"judged": ABORTED}), 0, id="a model's own output"),
        pytest.param('say "abort"', 0, id="no JSON"),
    ],
)
def test_an_aborted_generation_has_failed(exchange, text, status):
    _, reply = exchange(text=text)
    assert (reply.stream_status, reply.response.is_success) == (status, not status)


def offline(detail):
    return f"<!DOCTYPE html><html><body>This endpoint is offline. <i>{detail}</i></body></html>".encode()


def are_error_pages(target, *exchanges):
    """Judge each body, beside what its server answers on another path."""
    pages = ServerPages()
    return [asyncio.run(pages.is_error_page(target, body, AsyncMock(return_value=other))) for body, other in exchanges]


@pytest.mark.parametrize(
    ("target", "body", "other", "expected"),
    [
        pytest.param("/predict", offline(""), offline(""), True, id="a tunnel"),
        pytest.param("/predict", offline("POST /predict 7f3a"), offline("GET /x 90c1"), True, id="with an id"),
        pytest.param("/v1/completions", offline(""), b"", True, id="an LLM's route"),
        pytest.param("/v1/completions", b"<think>so</think>", b"", False, id="an LLM's plain text"),
        pytest.param("/v1/render", b"<html>A fox</html>", b"", False, id="an HTML model"),
        pytest.param("/predict", b"<html>A fox</html>", b"<html>My app</html>", False, id="with a catch-all page"),
        pytest.param("/predict", b"ok", b"ok", False, id="no page"),
    ],
)
def test_a_page_is_a_result_only_if_it_comes_from_the_model(target, body, other, expected):
    assert are_error_pages(target, (body, other)) == [expected]


def test_a_tunnels_page_is_recognised_although_its_server_has_just_returned():
    assert are_error_pages("/predict", (offline(1), offline(2)), (offline(3), b"")) == [True, True]


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [("/predict", "/predcit", False), ("/v1/run", "/v2/run", False), ("/items/17/run?a", "/items/b3f/run?b", True)],
    ids=["a typo", "another version", "other ids"],
)
def test_each_route_has_a_lane(first, second, is_same):
    lanes = {route_lane_of(Lane(), StoredRequest(target, {}, b"").pack()) for target in (first, second)}
    assert (len(lanes) == 1) is is_same


def test_a_stored_lane_without_a_route_keeps_its_name():
    assert parse_lane("a%7Cb/m/") == Lane("a|b", "m")
    assert Lane("a|b", "m").name == "a%7Cb/m/"


PATHS = {"/predict": {"post": {}}, "/voices/{name}/say": {"post": {}}, "/health": {"get": {}}}


@pytest.mark.parametrize(
    ("target", "paths", "expected"),
    [
        pytest.param("/predcit", PATHS, True, id="a typo"),
        pytest.param("/health", PATHS, True, id="another method"),
        pytest.param("/predict/?seed=1", PATHS, False, id="a listed route"),
        pytest.param("/services/app/predict", PATHS, False, id="of a named service"),
        pytest.param("/voices/en/amy/say", PATHS, False, id="a placeholder"),
        pytest.param("/predcit", None, False, id="no document"),
    ],
)
def test_a_route_is_missing_only_if_the_openapi_document_lacks_it(target, paths, expected):
    read_document = AsyncMock(return_value=json.dumps({"paths": paths}).encode())
    assert asyncio.run(ServerPages().lacks_route("gpu1", target, read_document)) is expected
