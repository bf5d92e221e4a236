"""A service counts each client's request once, when it ends, and a viewer gets only the counts that its key covers."""

import json
from collections import Counter

import pytest
from redis.exceptions import OutOfMemoryError, ResponseError
from support.gateway_pools import endpoint

from trimtab.contract import Admission
from trimtab_gateway.dashboard.data import HIDDEN_PROBLEM, DashboardData
from trimtab_gateway.dashboard.fleet import describe_fleet
from trimtab_gateway.dashboard.viewer import Viewer
from trimtab_gateway.pool.models import parse_cards
from trimtab_gateway.runtime.redis_errors import explain_error

PREDICT = "POST /predict"
HASH = "0123456789" * 4


@pytest.fixture
def envoy(play):
    return play()


def shown(envoy, viewer=None):
    return list(DashboardData(envoy.directory).services(viewer or Viewer()))


def column(service, name):
    return {server["endpoint"]: server[name] for server in service["servers"]}


def test_counts_and_shares_outlast_a_server_that_leaves_and_returns(envoy):
    service = envoy.add()
    exchanges = [envoy.start(PREDICT, {}) for _ in range(30)]
    assert shown(envoy)[0]["sent"] == 0
    served = Counter(endpoint(each.respond({}).end().server) for each in exchanges)
    for servers in ([1, 3], [1, 2, 3]):
        envoy.set_servers(service, "http", servers)
        (figures,) = shown(envoy)
        assert figures["sent"] == figures["totals"]["requests"] == 30
        assert column(figures, "share") == {endpoint(n): served[endpoint(n)] / 30 for n in servers}


def test_counts_outlast_a_service_that_leaves_with_its_last_server(envoy):
    envoy.add(servers=[1])
    envoy.call(PREDICT, {})
    envoy.directory.remove(envoy.directory.by_name("app"))
    envoy.add(servers=[1])
    assert shown(envoy)[0]["sent"] == 1


def test_a_retried_request_counts_once_for_the_server_that_served_it(envoy):
    envoy.add(servers=[1, 2])
    exchange = envoy.start(PREDICT, {})
    first, second = endpoint(exchange.server), endpoint(3 - exchange.server)
    exchange.respond({}, served_by=3 - exchange.server, first_attempt="refused").end()
    (figures,) = shown(envoy)
    assert (figures["sent"], figures["retried"], figures["failures"]) == (1, 1, {})
    assert column(figures, "share") == {first: 0.0, second: 1.0}
    assert column(figures, "retries") == {first: 1, second: 0}


def test_clients_that_leave_a_hung_server_or_its_queue_are_a_problem(envoy, clock):
    envoy.add(servers=[1], admission=Admission(slots=1))
    exchanges = [envoy.start(PREDICT, {}) for _ in range(3)]
    envoy.admit()
    clock.advance(10)
    for exchange in exchanges:
        exchange.end()
    (figures,) = shown(envoy)
    assert (figures["sent"], figures["failures"]) == (3, {"unanswered": 3})
    assert not any(figures["queue"]["refused"].values())
    assert figures["hang"]["summary"].endswith("3 given up, none answered for 10 s")


def test_a_client_that_leaves_unanswered_is_a_problem_even_without_a_hang(envoy):
    envoy.add(servers=[1])
    envoy.start(PREDICT, {}).end()
    assert "1 of 1 recent requests got no answer before their client left" in shown(envoy)[0]["problems"]


def test_a_refusal_by_the_gateway_is_no_failure(envoy, clock):
    envoy.add(servers=[1], admission=Admission(slots=1, max_wait_seconds=5.0, response_seconds=5.0))
    _, refused = (envoy.start(PREDICT, {}) for _ in range(2))
    envoy.admit()
    clock.advance(60)
    envoy.admit()
    refused.end()
    (figures,) = shown(envoy)
    assert (figures["sent"], figures["queue"]["refused"]["timeout"], figures["failures"]) == (1, 1, {})


@pytest.mark.parametrize(
    ("headers", "result"), [({"x-trimtab-error": "server_unreachable"}, "server_unreachable"), ({}, "refused")]
)
def test_a_failed_connection_is_told_apart_from_a_servers_own_503(envoy, headers, result):
    envoy.add(servers=[1])
    envoy.start(PREDICT, {}).respond({}, 503, headers).end()
    (figures,) = shown(envoy)
    assert figures["failures"] == {result: 1}
    assert figures["requests"]["failed"][0]["reason"] == result


@pytest.mark.parametrize("profile", ["http", "vllm"])
def test_another_tenants_requests_change_nothing_that_a_tenant_sees(envoy, clock, profile):
    is_llm = profile == "vllm"
    envoy.add(profile, [1], llm=is_llm, admission=Admission(slots=2))
    dashboard = DashboardData(envoy.directory)

    def send(tenant, status=None, seconds=0.0):
        exchange = envoy.start("POST /v1/embeddings", {"input": "a"}, x_trimtab_tenant=tenant)
        envoy.admit()
        clock.advance(seconds)
        return status and exchange.respond({}, status).end()

    def read():
        (figures,) = dashboard.services(Viewer("blue"))
        rows = [row | {"ended_at": 0} for rows in figures["requests"].values() for row in rows]
        return figures | {"window_seconds": 0, "requests": rows, "traffic": figures["traffic"]["latency_seconds"]}

    send("blue", 200, 0.5)
    send("blue", 400)
    before = read()
    for _ in range(12):
        send("red", 200, 1.0)
        send("Blue", 400)
    for _ in range(5):
        send("red")
    assert read() == before
    assert (before["sent"], len(before["requests"])) == (2, 2)
    (red,) = dashboard.services(Viewer("red"))
    (whole,) = dashboard.services()
    assert red["queue"]["waiting"] == whole["queue"]["waiting"]
    assert red["queue"]["waiting"] + red["servers"][0]["in_flight"] == 5


def test_a_key_with_some_models_sees_no_other_service_or_model(play):
    envoy = play(routes_by_model=True)
    envoy.add(name="images", servers=[1])
    envoy.add(name="secret", servers=[2])
    chat = envoy.add("vllm", [3], name="chat", llm=True)
    chat.pool.models.record(endpoint(3), parse_cards([{"id": "base"}, {"id": "secret-adapter"}]))
    envoy.call("POST /services/secret-typo/predict", {}, x_trimtab_tenant="blue")
    envoy.directory.usage.record("models/secret", "blue", {"input": 7})
    viewer = Viewer("blue", ["images", "base"])
    services = shown(envoy, viewer)
    assert [(each["policy"], each["models"]) for each in services] == [("models/chat", ["base"]), ("models/images", [])]
    assert "secret" not in json.dumps(services)
    assert not any(describe_fleet(envoy.directory, viewer).values())


def test_a_key_cannot_claim_to_be_an_administrators():
    headers = {"x-trimtab-tenant": "blue", "x-trimtab-access": "application,metrics", "x-trimtab-admin": "true"}
    assert Viewer.from_headers(headers, is_operator=True).tenant == "blue"


def test_one_error_of_redis_is_one_problem_whose_text_a_tenant_does_not_get(envoy):
    service = envoy.add()
    service.reporter.error = service.bindings.error = "cannot reach redis.internal"
    assert str(shown(envoy)[0]["problems"]).count("redis.internal") == 1
    assert shown(envoy, Viewer("blue"))[0]["problems"] == [HIDDEN_PROBLEM]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (OutOfMemoryError("command not allowed when used memory > 'maxmemory'."), "Redis is at its maxmemory"),
        (ResponseError("The key has the wrong type"), "The key has the wrong type"),
    ],
)
def test_an_error_of_redis_has_no_scripts_hash(error, text):
    assert explain_error(type(error)(f"{error} script: {HASH}, on @user_script:12.")) == text
