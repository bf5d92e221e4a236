"""The Prometheus adapter against servers that misbehave."""

import gzip
import json
import socket
import ssl
import threading
import time
from types import SimpleNamespace

import pytest
from support.eventually import PATIENCE_SECONDS, eventually

from lab.cluster.certificates import Authority
from lab.no_skew import NO_SKEW
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, NotFound, Rejected, Throttled, TimedOut, Unreachable
from trimtab_common.policy.presets import load_preset
from trimtab_common.settings import Settings
from trimtab_controller.observe.metrics_reader import MetricsReader
from trimtab_controller.observe.prometheus import client as adapter
from trimtab_controller.observe.prometheus.client import PrometheusServer

pytestmark = pytest.mark.integration

AT = 1_790_000_000.0
EMPTY = {"status": "success", "data": {"resultType": "vector", "result": []}}


def settings(url, **more):
    return Settings(prometheus_url=url, **({"prometheus_timeout_seconds": PATIENCE_SECONDS} | more))


def ask(url, query="up", own=None, **more):
    server = PrometheusServer(url, settings(own or url, **more))
    try:
        server.reload_credentials()
        return server.instant_query(query, AT, Deadline.after(3600))  # so that only the timeout of the settings applies
    finally:
        server.close()


def failure(status, text):
    return lambda handler: handler.reply({"status": "error", "errorType": "bad_data", "error": text}, status)


def drip(handler):
    handler.send_response(200)
    handler.send_header("Content-Length", "100000")
    handler.end_headers()
    while not handler.server.released.wait(0.05):
        handler.wfile.write(b" ")


@pytest.mark.parametrize(
    ("behave", "error", "words"),
    [
        pytest.param(failure(400, 'parse error: unexpected "}"'), Rejected, "parse error", id="400"),
        pytest.param(failure(422, "many-to-many matching"), Rejected, "many-to-many", id="422"),
        pytest.param(failure(401, "who are you"), Denied, "HTTP 401", id="401"),
        pytest.param(
            lambda h: h.reply(b"no org id\n", 401), Denied, "HTTP 401: no org id", id="Mimir without a tenant"
        ),
        pytest.param(lambda h: h.reply(b"<html>", 403), Denied, "HTTP 403", id="403"),
        pytest.param(lambda h: h.reply(b"", 404), NotFound, "HTTP 404", id="404"),
        pytest.param(lambda h: h.reply(b"", 429, Retry_After="3600"), Throttled, "HTTP 429", id="429"),
        pytest.param(lambda h: h.reply(b"", 500), Unreachable, "HTTP 500", id="500"),
        pytest.param(lambda h: h.reply(b"", 503, Retry_After="3600"), Unreachable, "HTTP 503", id="503"),
        pytest.param(failure(503, "query timed out in expression evaluation"), TimedOut, "timed out", id="its timeout"),
        pytest.param(lambda h: h.reply(b"<html>log in</html>"), Rejected, "check the URL", id="HTML"),
        pytest.param(lambda h: h.reply(b"[]"), Rejected, "check the URL", id="a list"),
        pytest.param(lambda h: h.reply({"status": "success"}), Rejected, "not Prometheus'", id="no data"),
        pytest.param(lambda h: h.reply({"status": "error", "error": "no"}), Rejected, "no", id="error with 200"),
        pytest.param(
            lambda h: h.reply({"status": "success", "data": {"resultType": "matrix", "result": []}}),
            Rejected,
            "returns a matrix",
            id="matrix",
        ),
        pytest.param(lambda h: h.connection.shutdown(socket.SHUT_RDWR), Unreachable, "", id="hangs up"),
    ],
)
def test_every_failure_maps_to_one_specific_error_class(serve, behave, error, words):
    server = serve(behave)
    with pytest.raises(error) as raised:
        ask(server.url)
    assert words in str(raised.value)
    assert "\n" not in str(raised.value)
    assert len(server.requests) == 1


@pytest.mark.realtime
def test_slow_prometheus_response_is_cut_off_on_time_by_the_system_clock(serve):
    server = serve(drip)
    started = time.monotonic()
    with pytest.raises(TimedOut, match=r"no answer within 0\.5 s"):
        ask(server.url, prometheus_timeout_seconds=0.5)
    assert 0.5 <= time.monotonic() - started < 1.0


def test_a_refused_connection_is_unreachable():
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        with pytest.raises(Unreachable, match="connection refused"):
            ask(f"http://127.0.0.1:{port}")


def test_a_huge_answer_is_refused(serve, monkeypatch):
    monkeypatch.setattr(adapter, "BODY_MAX_BYTES", 1024 * 1024)
    server = serve(lambda h: h.reply(b" " * (2 * 1024 * 1024)))
    with pytest.raises(Rejected, match="larger than 1 MiB"):
        ask(server.url)


@pytest.mark.parametrize(
    ("status", "error", "words"), [(200, Rejected, r"compressed \(gzip\)"), (401, Denied, "HTTP 401")]
)
def test_compression_is_neither_requested_nor_decoded(serve, status, error, words):
    server = serve(lambda h: h.reply(gzip.compress(json.dumps(EMPTY).encode()), status, Content_Encoding="gzip"))
    with pytest.raises(error, match=words):
        ask(server.url)
    assert [headers["Accept-Encoding"] for _, headers in server.requests] == ["identity"]


REMARK = 'PromQL info: metric might not be a counter, name does not end in _total/_sum/_count/_bucket: "nv_x" (1:6)'
"""Thanos sends it as a warning; nothing is missing."""


def test_query_sends_one_timestamp_and_a_limit_and_parses_values(serve):
    result = [{"metric": {"pod": n}, "value": [AT, v]} for n, v in (("a", "1.5"), ("b", "NaN"), ("c", "+Inf"))]
    server = serve(
        lambda h: h.reply(
            {
                "status": "success",
                "warnings": [REMARK, "store x: down"],
                "data": {"resultType": "vector", "result": result},
            }
        )
    )
    answer = ask(f"{server.url}/", "a b", prometheus_timeout_seconds=100)
    assert [str(series.value) for series in answer.series] == ["1.5", "nan", "inf"]
    assert answer.warnings == ("store x: down",)
    # Its own limit is a little shorter than ours, and VictoriaMetrics answers for now.
    assert server.requests[0][0] == "/api/v1/query?query=a+b&time=1790000000.000&nocache=1&timeout=90000ms"


def test_a_scalar_has_no_labels(serve):
    server = serve(lambda h: h.reply({"status": "success", "data": {"resultType": "scalar", "result": [AT, "NaN"]}}))
    (series,) = ask(server.url).series
    assert series.labels == {}


def test_token_file_is_reread_each_tick(serve, tmp_path):
    token = tmp_path / "token"
    server = serve(lambda h: h.reply(EMPTY))
    prometheus = PrometheusServer(server.url, settings(server.url, prometheus_token_file=str(token)))
    for text in ("first\n", "second\n"):
        token.write_text(text)
        prometheus.reload_credentials()
        prometheus.instant_query("up", AT, Deadline.after(PATIENCE_SECONDS))
    assert [headers["Authorization"] for _, headers in server.requests] == ["Bearer first", "Bearer second"]
    token.unlink()
    with pytest.raises(Denied, match="--prometheus-token-file"):
        prometheus.reload_credentials()
    prometheus.close()


def test_basic_authentication_is_sent(serve, tmp_path):
    (tmp_path / "password").write_text("hunter2\n")
    server = serve(lambda h: h.reply(EMPTY))
    ask(server.url, prometheus_username="ann", prometheus_password_file=str(tmp_path / "password"))
    assert server.requests[0][1]["Authorization"] == "Basic YW5uOmh1bnRlcjI="


def test_mimir_gets_its_tenant(serve):
    server = serve(lambda h: h.reply(EMPTY))
    ask(server.url, prometheus_tenant="ml")
    assert server.requests[0][1]["X-Scope-OrgID"] == "ml"


def test_credentials_stay_with_the_configured_server(serve, tmp_path):
    (tmp_path / "token").write_text("secret")
    server = serve(lambda h: h.reply(EMPTY))
    given = {"prometheus_token_file": str(tmp_path / "token"), "prometheus_tenant": "ml"}
    ask(server.url, own="http://127.0.0.1:1", **given)
    assert {"Authorization", "X-Scope-OrgID"}.isdisjoint(server.requests[0][1])


def test_a_netrc_file_adds_no_credentials(serve, tmp_path, monkeypatch):
    (tmp_path / "netrc").write_text("machine 127.0.0.1 login a password b\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    server = serve(lambda h: h.reply(EMPTY))
    ask(server.url)
    assert "Authorization" not in server.requests[0][1]


def test_a_redirect_is_not_followed(serve, tmp_path):
    (tmp_path / "token").write_text("secret")
    thief = serve(lambda h: h.reply(EMPTY))
    server = serve(lambda h: h.reply(b"", 302, Location=f"{thief.url}/steal"))
    with pytest.raises(Rejected, match="redirects to"):
        ask(server.url, prometheus_token_file=str(tmp_path / "token"))
    assert thief.requests == []


def test_a_password_in_the_url_is_used_and_never_shown(serve):
    server = serve(lambda h: h.reply(b"", 500))
    url = server.url.replace("http://", "http://ann:hunter2@")
    with pytest.raises(Unreachable) as raised:
        ask(url)
    assert "hunter2" not in str(raised.value)
    assert server.requests[0][1]["Authorization"] == "Basic YW5uOmh1bnRlcjI="


@pytest.fixture
def tls(serve, tmp_path):
    ca = Authority.create(tmp_path, "ca")
    ca.issue("server", "server", hosts=("127.0.0.1",))
    ca.issue("client", "client")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    context.load_verify_locations(tmp_path / "ca.crt")
    context.verify_mode = ssl.CERT_REQUIRED
    return serve(lambda h: h.reply(EMPTY), context), tmp_path


def test_tls_with_a_ca_and_a_client_certificate(tls):
    server, folder = tls
    answer = ask(
        server.url,
        prometheus_ca_file=str(folder / "ca.crt"),
        prometheus_cert_file=str(folder / "client.crt"),
        prometheus_key_file=str(folder / "client.key"),
    )
    assert answer.series == ()


def test_tls_with_an_unknown_ca_is_refused(tls):
    with pytest.raises(Unreachable, match="TLS"):
        ask(tls[0].url)


def test_failing_server_is_queried_twice_and_then_once_per_tick(serve, policy):
    server = serve(lambda h: h.reply(b"", 503))
    reader = MetricsReader(settings(server.url))
    policies = [policy(name) for name in ("a", "b")]
    for requests in (2, 3, 4):
        answer = reader.read(policies, AT, Deadline.after(PATIENCE_SECONDS))
        assert len(server.requests) == requests
    assert answer.problems == [f"Prometheus: {server.url}: HTTP 503"]
    assert {metrics.problem for metrics in answer.policies.values()} == {f"{server.url}: HTTP 503"}
    reader.close()


def test_a_failure_that_took_the_whole_tick_is_named_as_the_cause(serve, policy):
    server = serve(lambda h: h.reply(b"", 503))
    reader = MetricsReader(settings(server.url))
    caller = threading.current_thread()

    def monotonic():
        """Let time pass only for the queries, or the caller could give up before they have reported their failure."""
        return 0.0 if threading.current_thread() is caller else PATIENCE_SECONDS * len(server.requests)

    over_after_one_call = Deadline(PATIENCE_SECONDS, SimpleNamespace(monotonic=monotonic))
    assert reader.read([policy()], AT, over_after_one_call).problems == [f"Prometheus: {server.url}: HTTP 503"]
    reader.close()


def test_ten_policies_of_ten_instances_cost_as_much_as_one(serve, policy):
    instances = [
        {"metric": {"service": f"p{p}", "pod": f"p{p}-{i}"}, "value": [AT, str(AT - 1)]}
        for p in range(10)
        for i in range(10)
    ]
    required_metrics = [
        instance | {"metric": instance["metric"] | {"metric": name}}
        for name in load_preset("fastapi").requires
        for instance in instances
    ]

    def reply(handler):
        result = required_metrics if "query=label_replace" in handler.path else instances
        handler.reply({"status": "success", "data": {"resultType": "vector", "result": result}})

    server = serve(reply)
    reader = MetricsReader(settings(server.url))
    counts = []
    for amount in (1, 10):
        before = len(server.requests)
        policies = [policy(f"p{i}", signals={"preset": "fastapi"}) for i in range(amount)]
        answer = reader.read(policies, AT, Deadline.after(PATIENCE_SECONDS))
        counts.append(len(server.requests) - before)
        assert all(len(metrics.names()) == 10 and not metrics.missing for metrics in answer.policies.values())
    clock_queries = [path for path, _ in server.requests if "query=time%28%29&" in path]
    assert len(clock_queries) == 1  # in the first read
    assert counts[0] - 1 == counts[1]
    reader.close()


def test_dead_server_does_not_affect_another(serve, policy, clock):
    def hang(handler):
        eventually(lambda: not reader._servers[good.url].call.busy())  # so that the only timer left is this call's
        clock.fire_next_timer()
        handler.server.released.wait()

    good, bad = serve(lambda h: h.reply(EMPTY)), serve(hang)
    reader = MetricsReader(settings(good.url), clock, NO_SKEW)
    one = policy("one")
    two = policy("two", signals={"prometheus": bad.url, **one.spec.signals.model_dump(include={"rate"})})
    answer = reader.read([one, two], AT, Deadline.after(3600, clock))
    assert answer.policies[one.key].problem is None
    assert f"no answer within {PATIENCE_SECONDS} s" in answer.policies[two.key].problem
    reader.close()
