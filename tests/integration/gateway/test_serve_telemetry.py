"""A request can be found: by its id in the access log, in its trace, and in the metrics."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from google.protobuf.message import DecodeError
from integration.gateway.model_fleet import Fleet, Handler, get, post
from integration.gateway.test_serve import serve, serve_llms
from opentelemetry.propagate import inject
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import TracerProvider
from prometheus_client.parser import text_string_to_metric_families
from support.eventually import eventually

from lab.ports import free_port

KEY = {"Authorization": "Bearer sk-private-0123456789"}
USAGE = '{"usage": {"prompt_tokens": 12, "completion_tokens": 345}}'


class Scripted(Handler):
    """Sends the `chunks` of the request's body. It also stands in for an OTLP collector."""

    def do_POST(self):  # noqa: N802 - the name is that of http.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/v1/traces":
            while self.headers["Transfer-Encoding"] and (
                chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]
            ):
                body += chunk
            self.collect(body)
            return
        request = json.loads(body or "{}")
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream" if request.get("stream") else "application/json")
        self.send_header("Transfer-Encoding", "chunked")
        self.send_header("X-Parent", self.headers.get("traceparent", ""))
        self.end_headers()
        for chunk in [*request.get("chunks", ["{}"]), ""]:
            self.chunk(chunk.encode())

    def collect(self, batch):
        fleet = self.server.fleet
        fleet.collector_tokens.add(self.headers["x-token"])
        try:
            fleet.spans += spans_of(batch)
        except DecodeError:
            fleet.rejected_batches.append(batch)
            self.reply(400, {})
        else:
            self.reply(200, {})


def spans_of(body):
    resources = ExportTraceServiceRequest.FromString(body).resource_spans
    # xds-protos has the earlier name of the field `scope_spans`.
    return [span for each in resources for scope in each.instrumentation_library_spans for span in scope.spans]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("telemetry")) as made:
        made.spans = []
        made.rejected_batches = []
        made.collector_tokens = set()
        made.log = made.folder / "access.jsonl"
        made.llm = made.server("one", ["m"], Scripted)
        (made.folder / "keys").write_text("red sk-private-0123456789 metrics high-priority\nblue sk-blue-0123456789\n")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", made.llm.url)
            patch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "X-Token=a%20100%25")
            made.front = serve(made, made.llm, f"--access-log={made.log}", f"--api-keys-file={made.folder}/keys")
            made.without_keys = serve_llms(made, made.llm, count=1)
        eventually(lambda: "by prompt prefix" in made.front.output())
        yield made


def line_of(fleet, response):
    def find():
        lines = map(json.loads, fleet.log.read_text().split("\n")[:-1])
        return [line for line in lines if line["request_id"] == response.headers["x-request-id"]]

    (line,) = eventually(find)
    return line


def attributes_of(span):
    return {each.key: each.value.string_value for each in span.attributes}


def span_of_request(fleet, headers, path="/v1/completions"):
    """Send a request in a trace of its own, and return its span. Further requests fill Envoy's batch."""
    trace_id = uuid.uuid4()
    post(fleet.without_keys, path, {**headers, "traceparent": f"00-{trace_id.hex}-{'1' * 16}-01"}, model="m")

    def is_rejected():
        return any(trace_id.bytes in batch for batch in fleet.rejected_batches)

    def accepted():
        return [span for span in fleet.spans if span.trace_id == trace_id.bytes and span.kind == span.SPAN_KIND_SERVER]

    eventually(lambda: post(fleet.without_keys, model="m").ok and (accepted() or is_rejected()))
    assert not is_rejected()
    (span,) = accepted()
    return span


def sample(fleet, name, **labels):
    families = text_string_to_metric_families(get(fleet.front, "/metrics", KEY).text)
    samples = [each for family in families for each in family.samples if each.name == f"trimtab_gateway_{name}"]
    return sum(each.value for each in samples if labels.items() <= each.labels.items())


def test_a_streams_line_says_what_happened_without_the_prompt_or_the_key(fleet):
    streams = sample(fleet, "ttft_seconds_count")
    body = {"model": "m", "stream": True, "messages": [{"content": "private"}], "chunks": [f"data: {USAGE}\n\n"]}
    line = line_of(fleet, post(fleet.front, "/v1/chat/completions?key=private", KEY, **body))
    expected = {"model": "m", "tenant": "red", "server": fleet.llm.url, "status": 200, "reason": None}
    assert {name: line[name] for name in expected} == expected
    assert 0 <= line["wait_ms"] <= line["ttft_ms"]
    assert line["chosen_by"] == "only_server"
    assert "private" not in fleet.log.read_text()
    eventually(lambda: sample(fleet, "ttft_seconds_count") > streams)


@pytest.mark.parametrize(
    ("chunks", "tokens"),
    [
        pytest.param(list(USAGE), (12, 345), id="byte by byte"),
        pytest.param(['{"input_tokens":7,"output_tokens":1}\n\n', '{"output_tokens":9}\n\n'], (7, 9), id="Messages"),
        pytest.param(
            list(
                '{"input_tokens":96,"cache_creation_input_tokens":20,"cache_read_input_tokens":1900,"output_tokens":4}'
            ),
            (2016, 4),
            id="Messages counts cached tokens apart",
        ),
        pytest.param(
            ['{"input_tokens":2016}\n\n', '{"input_tokens":96,"cache_read_input_tokens":1920,"output_tokens":4}\n\n'],
            (2016, 4),
            id="a stream that reports the cache at its end",
        ),
        pytest.param(
            ['{"input_tokens":2016,"input_tokens_details":{"cached_tokens":1920},"output_tokens":4}'],
            (2016, 4),
            id="Responses includes them",
        ),
        pytest.param(['{"prompt_eval_count":5,"eval_count":6}\n'], (5, 6), id="Ollama"),
        pytest.param([json.dumps({"content": USAGE, "max_output_tokens": 3})], (None, None), id="generated text"),
    ],
)
def test_the_tokens_are_those_that_the_server_reports(fleet, chunks, tokens):
    line = line_of(fleet, post(fleet.front, headers=KEY, model="m", chunks=chunks))
    assert (line["input_tokens"], line["output_tokens"]) == tokens


def test_quotes_and_newlines_stay_text(fleet):
    post(fleet.front, headers={**KEY, "x-request-id": b"\xff\xfe"}, model="\ud800")
    model = 'a"\n{"status": 500}\\%DURATION% 模型'
    response = post(fleet.front, headers={**KEY, "x-request-id": 'id", "status": "\\'}, model=model)
    line = line_of(fleet, response)
    assert (line["model"], line["request_id"], line["status"]) == (model, 'id", "status": "\\', 200)


@pytest.mark.parametrize(
    ("headers", "reason"), [({}, "missing_api_key"), ({**KEY, "x-trimtab-priority": "?"}, "invalid_priority")]
)
def test_a_refusal_has_its_reason(fleet, headers, reason):
    assert line_of(fleet, post(fleet.front, headers=headers, model="m"))["reason"] == reason


def test_tokens_count_for_the_tenant_of_the_key_and_missing_ones_are_not_zero(fleet):
    headers = {"x-api-key": "sk-blue-0123456789", "x-trimtab-tenant": "claimed"}
    for chunk in (USAGE, USAGE, "{}"):
        post(fleet.front, headers=headers, model="m", chunks=[chunk])
    eventually(lambda: sample(fleet, "tokens_total", tenant="blue", type="output") == 690)
    eventually(lambda: sample(fleet, "unmetered_responses_total", tenant="blue") == 1)
    assert "claimed" not in get(fleet.front, "/metrics", KEY).text


def test_the_trace_of_an_sdk_continues_to_the_server(fleet):
    headers = dict(KEY)
    with TracerProvider().get_tracer("client").start_as_current_span("chat") as client:
        inject(headers)
    response = post(fleet.front, "/v1/completions?key=private", headers, model="m", chunks=[USAGE])
    _, trace_id, servers_parent, _ = response.headers["x-parent"].split("-")
    assert trace_id == f"{client.context.trace_id:032x}" == line_of(fleet, response)["trace_id"]
    (attempt,) = eventually(lambda: [span for span in fleet.spans if span.span_id.hex() == servers_parent])
    (ingress,) = eventually(lambda: [span for span in fleet.spans if span.span_id == attempt.parent_span_id])
    assert int.from_bytes(ingress.parent_span_id) == client.context.span_id
    assert attributes_of(ingress)["gen_ai.usage.output_tokens"] == "345"
    assert "private" not in str(fleet.spans)
    assert fleet.collector_tokens == {"a 100%"}
    assert not fleet.rejected_batches
    assert "cannot export" not in fleet.front.output()


@pytest.mark.parametrize(
    ("header", "attribute"),
    [
        ("x-request-id", "guid:x-request-id"),
        ("x-client-trace-id", "guid:x-client-trace-id"),
        ("user-agent", "user_agent"),
        ("x-envoy-downstream-service-cluster", "downstream_cluster"),
        ("x-trimtab-tenant", "trimtab.tenant"),
    ],
)
@pytest.mark.parametrize(
    ("value", "text"),
    [
        pytest.param("café 🙂".encode(), "café 🙂", id="UTF-8"),
        pytest.param("模".encode() * 80, "模" * 80, id="a character across byte 200"),
        pytest.param("café".encode("latin-1"), "?", id="Latin-1"),
        pytest.param(b"\xed\xa0\x80", "?", id="surrogate"),
        pytest.param(b"\xe0\x80\x80", "?", id="overlong"),
    ],
)
def test_a_header_in_any_encoding_is_valid_text_in_the_span(fleet, header, attribute, value, text):
    assert attributes_of(span_of_request(fleet, {header: value}))[attribute] == text


@pytest.mark.parametrize(
    ("headers", "trace_state"),
    [
        pytest.param({"tracestate": "a=1,b=%2"}, "a=1,b=%2", id="valid state"),
        pytest.param({"tracestate": b"a=\xff"}, "", id="invalid state"),
        pytest.param({"x-envoy-decorator-operation": b"\xff"}, "", id="invalid name"),
        pytest.param({"content-type": b"application/grpc+\xff", "grpc-timeout": b"\xff"}, "", id="invalid gRPC"),
    ],
)
def test_a_span_has_a_valid_name_and_trace_state(fleet, headers, trace_state):
    span = span_of_request(fleet, headers)
    assert (span.name, span.trace_state) == ("ingress", trace_state)


@pytest.mark.parametrize(("length", "text"), [(400, "/" + "a" * 399), (401, "?")], ids=["at the limit", "too long"])
def test_the_path_in_a_span_is_bounded(fleet, length, text):
    assert attributes_of(span_of_request(fleet, {}, "/".ljust(length, "a")))["http.url"] == text


@pytest.mark.parametrize(("headers", "reason"), [({}, None), ({"x-trimtab-priority": "?"}, "invalid_priority")])
def test_only_the_span_of_a_failure_has_a_reason(fleet, headers, reason):
    assert attributes_of(span_of_request(fleet, headers)).get("trimtab.reason") == reason


def test_a_full_disk_and_a_collector_that_is_down_cost_no_request(fleet, monkeypatch):
    address = f"127.0.0.1:{free_port()}"
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", address)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "gRPC")
    gateway = serve_llms(fleet, fleet.llm, "--access-log=/dev/full", count=1)

    def serves_and(condition):
        assert post(gateway, model="m").ok
        return condition

    eventually(lambda: serves_and("cannot write the access log" in gateway.output()))
    eventually(lambda: serves_and(f"cannot export spans to {address}" in gateway.output()))
    spans = []
    export = grpc.unary_unary_rpc_method_handler(lambda body, _: spans.extend(spans_of(body)) or b"")
    service = grpc.method_handlers_generic_handler(
        "opentelemetry.proto.collector.trace.v1.TraceService", {"Export": export}
    )
    with ThreadPoolExecutor(1) as threads:
        collector = grpc.server(threads, [service])
        collector.add_insecure_port(address)
        collector.start()
        try:
            eventually(lambda: serves_and(spans))
        finally:
            collector.stop(None).wait()


def test_a_span_says_what_chose_its_server(fleet):
    assert attributes_of(span_of_request(fleet, {}))["trimtab.chosen_by"] == "only_server"
