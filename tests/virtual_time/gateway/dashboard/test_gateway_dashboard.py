"""The gateway reports what it has measured of each server, as JSON for its dashboard and as metrics."""

import socket
from urllib.parse import urlsplit

import pytest
import requests
from support.admission_fleet import Fleet
from support.eventually import PATIENCE_SECONDS
from support.gateway_dashboard import running_dashboard
from support.gateway_pools import MODEL, answer, endpoint, number_of

from trimtab.contract import Admission
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.dashboard import loop_reader
from trimtab_gateway.engines.reading import EngineReading, Reading
from trimtab_gateway.scheduling.metrics import Failure

NOT_MEASURED = {"mean": None, "p95": None}
LLM = {"llm": True, "prefix_aware": True}


@pytest.fixture
def gateway(clock):
    with running_dashboard(clock) as dashboard:
        yield dashboard


def test_a_server_without_requests_has_no_figures_instead_of_zeros(gateway):
    gateway.add("chat", [1], **LLM, admission=Admission(first_token_seconds=2.0))
    (service,) = gateway.services()
    (server,) = service["servers"]
    assert service["models"] == [MODEL]
    assert service["slo"] == {"ttft_seconds": 2.0, "itl_seconds": None, "latency_seconds": None}
    assert service["queue"]["mean_wait_seconds"] is None
    assert (server["health"], server["share"], server["cache_hit_rate"]) == ("healthy", None, None)
    assert server["ttft_seconds"] == server["latency_seconds"] == NOT_MEASURED
    assert gateway.series("requests_total") == {endpoint(1): 0}
    assert gateway.series("ttft_seconds_count") == gateway.series("prompt_bytes_total") == {}


def test_the_engine_state_is_exported_until_its_reading_expires(gateway, clock):
    server = gateway.add("chat", [1, 2], **LLM).pool.members.by_endpoint[endpoint(1)]
    for tokens in (1, 2):
        server.record_reading(Reading([EngineReading(4, 3, 0.5, 4, tokens)]), clock.monotonic())
    assert gateway.column("load")[0] == {"running": 4, "waiting": 3, "kv_usage": 0.5, "slots": 4}
    assert gateway.series("running_requests") == {endpoint(1): 4, endpoint(2): 0}
    assert gateway.series("waiting_requests") == {endpoint(1): 3, endpoint(2): 0}
    assert gateway.series("slots") == {endpoint(1): 4}
    assert gateway.series("slots_in_use")[endpoint(1)] == 4
    assert gateway.column("capacity")[0] == [{"slots": 4, "source": "reported", "in_use": 4}]
    assert gateway.series("kv_cache_usage_ratio") == {endpoint(1): 0.5}
    gateway.pass_time(11)
    assert gateway.series("kv_cache_usage_ratio") == {}


def test_share_and_cache_hits_follow_the_requests_and_not_the_weights(gateway):
    gateway.add("chat", [1, 2], **LLM)
    (busy,) = set(gateway.play(10, lambda _: (200, 0.01), lambda _: {"input": "x" * 20_000}))
    servers = {server["endpoint"]: server for server in gateway.services()[0]["servers"]}
    assert (servers[endpoint(busy)]["share"], servers[endpoint(3 - busy)]["share"]) == (1.0, 0.0)
    assert servers[endpoint(busy)]["cache_hit_rate"] == pytest.approx(0.9, abs=0.05)
    assert servers[endpoint(3 - busy)]["cache_hit_rate"] is None
    assert gateway.series("requests_total") == {endpoint(busy): 10, endpoint(3 - busy): 0}


def test_ttft_latency_and_requests_in_flight_are_measured(gateway):
    gateway.add("chat", [1], **LLM)
    assignment = gateway.route()
    assignment.on_response(200, assignment.address, 1)
    gateway.pass_time(0.5)
    assignment.on_first_token()
    assert gateway.column("in_flight") == [1]
    assert gateway.series("in_flight_requests") == {endpoint(1): 1}
    gateway.pass_time(2.5)
    assignment.finish()
    assert gateway.column("in_flight") == [0]
    assert gateway.column("ttft_seconds")[0]["mean"] == 0.5
    assert gateway.column("latency_seconds")[0]["mean"] == 3.0
    assert gateway.series("ttft_seconds_sum") == {endpoint(1): 0.5}
    assert gateway.series("latency_seconds_sum") == {endpoint(1): 3.0}


@pytest.mark.parametrize(("slow_count", "p95"), [(4, 0.09), (10, 4.5), (100, 4.5)])
def test_p95_reflects_only_the_slowest_twentieth_of_the_requests(gateway, slow_count, p95):
    gateway.add("web", [1])
    latencies = iter([4.5] * slow_count + [0.09] * (100 - slow_count))
    gateway.play(100, lambda _: (200, next(latencies)))
    gateway.pass_time(5)
    assert gateway.column("latency_seconds")[0]["p95"] == pytest.approx(p95, rel=0.15)


def test_failed_requests_do_not_make_a_server_look_fast(gateway):
    gateway.add("chat", [1], **LLM)
    answer(gateway.route(), 500)
    cut = gateway.route()
    cut.on_response(200, cut.address, 1)
    cut.on_stream_failure(502, Failure.CUT_STREAM)
    cut.on_first_token()
    cut.finish()
    assert gateway.column("requests") == [2]
    assert gateway.column("latency_seconds") == gateway.column("ttft_seconds") == [NOT_MEASURED]


def test_failed_requests_are_counted_for_a_minute(gateway):
    gateway.add("chat", [1], **LLM)
    answer(gateway.route(), 400)
    assert gateway.services()[0]["failures"]["client_error"] == 1
    gateway.pass_time(80)
    assert not any(gateway.services()[0]["failures"].values())


def test_a_listing_of_the_models_does_not_count_as_latency(gateway):
    gateway.add("chat", [1], **LLM)
    answer(gateway.route({":method": "GET", ":path": "/v1/models"}))
    assert gateway.column("latency_seconds") == [NOT_MEASURED]


def test_a_request_retried_in_another_service_counts_once_and_is_not_timed(gateway):
    gateway.add("a", [1])
    gateway.add("b", [2])
    assignment = gateway.route()
    assignment.on_response(200, f"127.0.0.{3 - number_of(assignment.address)}:8000", 2)
    assignment.finish()
    assert sorted((each["sent"], each["retried"]) for each in gateway.services()) == [(0, 0), (1, 1)]
    assert list(gateway.series("requests_total").values()) == [1, 1]
    assert gateway.column("latency_seconds") == [NOT_MEASURED, NOT_MEASURED]


def test_figures_cover_the_last_minute_while_the_metrics_keep_counting(gateway):
    service = gateway.add("web", [1])
    answer(gateway.route())
    service.outcomes.period[""].refused[Refusal.TIMEOUT] += 3
    service.hold_queue.counters.wait_seconds.observe(0.25)
    gateway.pass_time(59)
    queue = gateway.services()[0]["queue"]
    assert (gateway.column("share"), queue["refused"]["timeout"], queue["mean_wait_seconds"]) == ([1.0], 3, 0.25)
    gateway.pass_time(12)
    queue = gateway.services()[0]["queue"]
    assert (gateway.column("share"), queue["refused"]["timeout"], queue["mean_wait_seconds"]) == ([None], 0, None)
    assert gateway.series("requests_total") == {endpoint(1): 1}


def test_a_server_that_is_down_comes_first_with_the_error_of_its_probe(gateway):
    pool = gateway.add("web", [1, 2]).pool
    pool.health.record_probe(pool.members.by_endpoint[endpoint(2)], "Connection refused")
    assert gateway.column("endpoint") == [endpoint(2), endpoint(1)]
    assert gateway.column("health") == ["down", "healthy"]
    assert gateway.column("probe_error") == ["Connection refused", ""]


def test_series_are_limited_to_200_servers_and_leave_with_their_server(gateway):
    service = gateway.add("web", range(1, 251))
    assert len(gateway.series("health")) == 200
    gateway.publish(service, [7])
    assert gateway.series("health") == {endpoint(7): 1}


@pytest.mark.parametrize("path", ["/", "/metrics", "/anything", "/trimtabs"])
def test_every_path_outside_the_dashboard_answers_with_the_metrics(gateway, path):
    assert "trimtab_gateway_unrouted_total" in gateway.request(path).text


@pytest.mark.parametrize("path", ["/", "/trimtab"])
def test_a_browser_is_redirected_to_the_dashboard_by_a_relative_url(gateway, path):
    response = gateway.request(path, headers={"Accept": "text/html"})
    assert response.history[0].headers["Location"] == "trimtab/"
    assert "default-src 'none'" in response.headers["Content-Security-Policy"]
    assert "<title>Trimtab gateway" in response.text


def test_a_scraper_chooses_the_format_and_the_compression(gateway):
    response = gateway.request("/metrics", headers={"Accept": "application/openmetrics-text; version=1.0.0"})
    assert response.headers["Content-Type"].startswith("application/openmetrics-text")
    assert response.headers["Content-Encoding"] == "gzip"
    assert response.text.endswith("# EOF\n")
    assert gateway.request("/metrics?name[]=other").text == ""


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        pytest.param(b"GET /metrics HTTP/1.0\r\n\r\n", 200, id="no host"),
        pytest.param(b"GET /metrics HTTP/1.0\n\n", 200, id="bare line feeds"),
        pytest.param(b"GET / HTTP/1.0\r\nCookie: " + b"x" * 60_000 + b"\r\n\r\n", 200, id="large cookie"),
        pytest.param(b"GET / HTTP/1.0\r\nACCEPT: text/html\r\nAccept: */*\r\n\r\n", 302, id="repeated header"),
        pytest.param(b"GET //%74rimtab HTTP/1.0\r\n\r\n", 302, id="encoded path"),
        pytest.param(b"PUT /trimtab/ HTTP/1.0\r\nContent-Length: 2\r\n\r\n{}", 405, id="body"),
        pytest.param(b"GET / HTTP/1.0\r\nContent-Length: two\r\n\r\n", 400, id="invalid length"),
    ],
)
def test_an_unusual_request_gets_its_answer(gateway, request_bytes, status):
    def exchange():
        with socket.create_connection(("127.0.0.1", urlsplit(gateway.url).port), PATIENCE_SECONDS) as connection:
            connection.sendall(request_bytes)
            return connection.recv(100)

    assert gateway.while_running(exchange).startswith(b"HTTP/1.1 %d " % status)


def test_a_scrape_that_waits_for_the_picker_is_neither_in_the_way_nor_dropped(gateway):
    with socket.create_connection(("127.0.0.1", urlsplit(gateway.url).port), PATIENCE_SECONDS) as scrape:
        scrape.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        assert requests.get(f"{gateway.url}/trimtab/", timeout=PATIENCE_SECONDS).ok
        assert gateway.while_running(scrape.recv, 100).startswith(b"HTTP/1.1 200 ")


def test_an_internal_error_gives_500_and_is_logged(gateway, monkeypatch, caplog):
    monkeypatch.setattr("trimtab_gateway.dashboard.data.DashboardData.services", lambda *_: 1 / 0)
    assert gateway.request("/trimtab/services").status_code == 500
    assert "ZeroDivisionError" in caplog.text


def test_the_dashboard_is_read_only_and_serves_only_its_own_files(gateway):
    assert gateway.request("/trimtab/services", "POST").status_code == 405
    assert gateway.request("/trimtab/data.py").status_code == 404


@pytest.mark.parametrize("path", ["/metrics", "/trimtab/services"])
def test_a_blocked_event_loop_gives_503_instead_of_an_unsynchronised_read(gateway, monkeypatch, path):
    monkeypatch.setattr(loop_reader, "TIMEOUT_SECONDS", 0.0)
    response = requests.get(gateway.url + path, timeout=PATIENCE_SECONDS)
    assert (response.status_code, response.text) == (503, "the gateway's event loop does not respond\n")


def test_a_wait_in_the_gateway_violates_the_latency_target(gateway):
    service = gateway.add("web", [1], admission=Admission(response_seconds=2.0))
    gateway.end_request(service, "/generate", wait_seconds=4.5)
    gateway.pass_time(1)
    (shown,) = gateway.services()
    times = [shown["traffic"][f"{part}_seconds"] for part in ("latency", "wait", "server")]
    assert times == pytest.approx([5.0, 4.5, 0.5], rel=0.15)
    assert shown["violated"] == ["latency_seconds"]
    assert 'trimtab_gateway_latency_seconds_sum{policy="models/web"} 5.0' in gateway.request("/metrics").text


@pytest.mark.parametrize(("role", "tenants"), [({}, {"red"}), ({"x-trimtab-admin": "true"}, {"red", "Red", "blue"})])
def test_only_an_administrator_sees_the_requests_and_usage_of_other_tenants(gateway, role, tenants):
    service = gateway.add("web", [1])
    gateway.directory.unrouted_outcomes = service.outcomes
    for tenant in ("red", "Red", "blue"):
        for status in (200, 400):
            gateway.end_request(service, "/generate", status=status, tenant=tenant)
        gateway.directory.usage.record(service.policy, tenant, {"input": 1})
    document = gateway.request("/trimtab/services", headers={"x-trimtab-tenant": "red", **role}).json()
    lists = [*document["services"][0]["requests"].values(), document["unrouted_requests"], document["tenants"]]
    assert [{row["tenant"] for row in rows} for rows in lists] == [tenants] * 4


def test_a_tenant_sees_its_usage_although_it_is_not_among_the_busiest(gateway):
    for number in range(60):
        gateway.directory.usage.record("models/web", f"t{number}", {"input": number})
    assert len(gateway.request("/trimtab/services").json()["tenants"]) == 50
    own = gateway.request("/trimtab/services", headers={"x-trimtab-tenant": "t1"}).json()["tenants"]
    assert own == [{"tenant": "t1", "input": 1, "output": 0, "unmetered": 0}]


@pytest.mark.parametrize(("viewer", "names"), [("heavy", ["heavy"]), ("light", [])])
def test_a_flooding_tenant_is_not_shown_to_the_others(gateway, viewer, names):
    for call in Fleet(pools=gateway).play(15, 30, tenants=["light", *["heavy"] * 15]):
        call.waiter.request.owner = call.waiter.request.tenant
    (service,) = gateway.request("/trimtab/services", headers={"x-trimtab-tenant": viewer}).json()["services"]
    assert [row["tenant"] for row in service["queue"]["yielding"]] == names


def test_the_attempts_of_jobs_are_counted_apart_from_requests(gateway):
    service = gateway.add("web", [1])
    gateway.end_request(service, "/predict", status=500)
    for status in (200, 500, 500):
        gateway.attempt_job(service, status)
    gateway.pass_time(5)
    (shown,) = gateway.services()
    assert (shown["sent"], shown["failures"]["server_error"]) == (1, 1)
    assert shown["job_attempts"] == {"sent": 3, "failures": {"server_error": 2}}
    assert (shown["traffic"]["requests_per_second"], shown["traffic"]["job_attempts_per_second"]) == (0.2, 0.6)
    gateway.pass_time(80)
    assert gateway.services()[0]["job_attempts"] == {"sent": 0, "failures": {}}
