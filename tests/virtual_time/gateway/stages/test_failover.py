"""Which requests the picker lets Envoy repeat, and what it learns from a retry."""

import pytest
from support.gateway_pools import endpoint

from trimtab.contract import Admission
from trimtab_gateway.envoy.replies import FAILOVER, MAY_RETRY, REUSE, STATE_FIELD
from trimtab_gateway.profiles.catalog import Profiles
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.traffic import JOB
from trimtab_gateway.stages.failover import is_repeatable

CHAT = "POST /v1/chat/completions"
EMBED = "POST /v1/embeddings"


def may_fail_over(envoy, line=CHAT, body=None, **headers):
    exchange = envoy.start(line, body or {}, **headers)
    envoy.admit()
    return FAILOVER in exchange.end().routing


@pytest.mark.parametrize(
    ("profile", "line", "expected"),
    [
        ("vllm", CHAT, True),
        ("openai", EMBED, True),
        ("openai", "POST /v1/rerank", True),
        ("openai", "POST /v1/audio/transcriptions", True),
        ("ollama", "POST /api/chat", True),
        ("llama-cpp", "POST /completion", True),
        ("vllm", "POST /v1/responses", False),
        ("vllm", "POST /v1/videos", False),
        ("http", "POST /orders", False),
    ],
)
def test_only_a_marked_route_fails_over(envoy, profile, line, expected):
    envoy.add(profile)
    assert may_fail_over(envoy, line) == expected


def test_a_profile_can_unmark_a_route(envoy):
    routes = [{"class": "inference", "match": [CHAT], "repeatable": False}]
    envoy.pools.shared.model_client.profiles = Profiles([{"name": "vllm", "routes": routes}])
    envoy.add("vllm")
    assert (may_fail_over(envoy), may_fail_over(envoy, EMBED)) == (False, True)


def test_kserve_fails_over_only_if_envoy_can_search_the_body_for_a_sequence(envoy):
    envoy.add("kserve")
    assert envoy.start("POST /v2/models/m/infer", {}).routing[STATE_FIELD] == "sequence_id"
    assert not may_fail_over(envoy, "POST /v2/models/m/infer", content_encoding="gzip")


def test_a_follow_up_a_stored_response_and_an_sdks_retry_do_not_fail_over(envoy):
    envoy.add("vllm", llm=True, prefix_aware=True)
    envoy.call("POST /v1/responses", {"input": "a"}, {"id": "resp_1"})
    assert may_fail_over(envoy, x_stainless_retry_count="0")
    assert not may_fail_over(envoy, x_stainless_retry_count="1")
    assert not may_fail_over(envoy, body={"store": True})
    assert not may_fail_over(envoy, body={"previous_response_id": "resp_1"})


def test_a_job_does_not_fail_over(envoy):
    route, _ = envoy.add("vllm").pool.routes.table.find(*CHAT.split())
    assert not is_repeatable(Request({}, has_body=True, traffic=JOB), route)


def test_a_request_with_a_stated_slot_does_not_fail_over(envoy):
    envoy.add("openai", admission=Admission(slots=1))
    assert not may_fail_over(envoy, EMBED)


def test_the_last_healthy_server_gets_no_retry(envoy):
    pool = envoy.add("vllm").pool
    pool.health.record_probe(pool.members.by_endpoint[endpoint(1)], "Connection refused")
    assert not may_fail_over(envoy)


def test_an_input_that_fails_twice_uses_the_budget_and_counts_against_no_server(envoy):
    pool = envoy.add("openai").pool
    for _ in range(15):
        exchange = envoy.start(EMBED, {})
        exchange.respond(status=500, served_by=exchange.server % 3 + 1, first_attempt="failed").end()
    assert not any(server.stats.failures for server in pool.servers)
    assert not all(may_fail_over(envoy, EMBED) for _ in range(2))


@pytest.mark.parametrize("cause", ["refused", "failed"])
def test_only_a_retried_refusal_shows_that_a_server_is_busy(envoy, cause):
    (engine,) = envoy.add("openai", [1]).pool.engines
    for _ in range(8):
        accepted = envoy.start(EMBED, {})
        envoy.admit()
        for _ in range(2):
            excess = envoy.start(EMBED, {})
            if excess.server:
                excess.respond(served_by=2, first_attempt=cause)
            excess.end()
        envoy.clock.advance(1.0)
        accepted.respond().end()
        envoy.clock.advance(1.0)
    assert engine.state.capacity.learner.refuses_when_busy == (cause == "refused")


@pytest.mark.parametrize(("profile", "is_known"), [("ollama", True), ("openai", False), ("http", False)])
def test_envoy_learns_whether_a_server_is_recognised(envoy, profile, is_known):
    envoy.add(profile)
    assert (REUSE in envoy.start(EMBED, {}).routing) == is_known


@pytest.mark.parametrize(
    ("profile", "line", "headers", "expected"),
    [
        pytest.param("http", "POST /orders", {}, "429", id="an application's POST"),
        pytest.param("http", "PATCH /orders", {}, "429", id="an application's PATCH"),
        pytest.param("vllm", "POST /orders", {}, "429", id="an engine's unlisted route"),
        pytest.param("kserve", "POST /v2/models/m/infer", {"content_encoding": "gzip"}, "429", id="maybe a sequence"),
        pytest.param("http", "GET /orders", {}, "yes", id="a GET"),
        pytest.param("vllm", CHAT, {}, "yes", id="repeatable"),
        pytest.param("vllm", CHAT, {"x_stainless_retry_count": "1"}, "yes", id="an SDK's retry"),
        pytest.param("vllm", "POST /v1/responses", {}, "yes", id="refuses before the work"),
    ],
)
def test_a_503_is_retried_only_if_no_side_effect_can_repeat(envoy, profile, line, headers, expected):
    envoy.add(profile)
    body = None if line.startswith("GET") else {}
    assert envoy.start(line, body, **headers).routing[MAY_RETRY] == expected


@pytest.mark.parametrize(("status", "expected"), [(503, {"429", "yes"}), (429, {"429"})])
def test_a_503_is_retried_only_beyond_the_slots_that_503s_have_shown(envoy, status, expected):
    envoy.add("http", [1, 2])
    retries_of_excess = set()
    for _ in range(40):
        running = {}
        for _ in range(4):
            exchange = envoy.start("POST /orders", {})
            envoy.admit()
            if exchange.server in running:
                retries_of_excess.add(exchange.routing[MAY_RETRY])
                exchange.respond(status=status).end()
            elif exchange.server:
                assert exchange.routing[MAY_RETRY] == "429"
                running[exchange.server] = exchange
            else:
                exchange.end()
        envoy.clock.advance(1.0)
        for exchange in running.values():
            exchange.respond().end()
        envoy.clock.advance(1.0)
    assert retries_of_excess == expected
