"""Through a real Envoy: which responses count against a server, and which requests are retried."""

import json
from contextlib import suppress

import pytest
import requests
from integration.balancer.balancer_lab import eventually
from support.eventually import PATIENCE_SECONDS

pytestmark = pytest.mark.integration


def post(stage, path, **options):
    return requests.post(f"{stage.url}{path}", data=b"question", timeout=PATIENCE_SECONDS, **options)


def attempts(stage):
    return sum(len(model.seen) for model in stage.models)


def judged(stage):
    """Return the servers that the picker's heartbeat reports as failed, and those it reports as having served."""
    rows = stage.redis.client.hgetall(stage.redis.keys.inflight)
    failed, served = set(), set()
    for client, text in rows.items():
        row = {} if client == "total" else json.loads(text.partition(" ")[2])
        failed.update(row.get("e", ()))
        served.update(row.get("w", ()))
    current = {model.url for model in stage.models}
    return failed & current, served & current


@pytest.mark.parametrize("ending", ["error", "anthropic", "responses", "cut"])
def test_a_stream_that_the_server_ends_badly_is_a_failure(stage, ending):
    with suppress(requests.RequestException):
        post(stage, f"/events/{ending}")
    (server,) = [model.url for model in stage.models if model.seen]
    eventually(lambda: judged(stage)[0] == {server})


def test_complete_stream_invalid_request_and_disconnect_are_not_failures(stage):
    assert b"too long" in post(stage, "/events/invalid").content
    with post(stage, "/stream", stream=True) as left_early:
        next(left_early.iter_content(5))
    eventually(lambda: judged(stage)[1] and stage.in_flight() == {})
    assert post(stage, "/events/done").content.endswith(b"[DONE]\n\n")
    with post(stage, "/stream", stream=True):  # shows when the heartbeat has caught up
        eventually(lambda: sum(stage.in_flight().values()) == 1)
        assert judged(stage)[0] == set()


@pytest.fixture
def full_budget(stage):
    """Refill the retry budget, which the tests of this file share."""
    for _ in range(50):
        post(stage, "/status/400")
    for model in stage.models:
        model.seen.clear()


@pytest.mark.usefixtures("full_budget")
@pytest.mark.parametrize(("status", "expected"), [(429, [1, 1]), (503, [0, 1]), (400, [0, 1]), (500, [0, 1])])
def test_only_a_refusal_is_retried_once_and_on_another_server(stage, status, expected):
    response = post(stage, f"/status/{status}")
    assert (response.status_code, "x-trimtab-attempt" in response.headers) == (status, False)
    assert sorted(len(model.seen) for model in stage.models) == expected
    assert {body for model in stage.models for *_, body in model.seen} == {b"question"}


@pytest.mark.usefixtures("full_budget")
def test_retries_stop_at_the_budget_when_every_server_refuses(stage):
    assert {post(stage, "/status/429").status_code for _ in range(50)} == {429}
    assert 50 + 10 <= attempts(stage) <= 50 + 10 + 50 * 0.2


@pytest.mark.usefixtures("full_budget")
def test_a_retry_avoids_the_refusing_server_although_the_other_one_is_busier(stage):
    with post(stage, "/stream", stream=True):
        for _ in range(60):
            for _ in range(5):  # earns one retry
                post(stage, "/status/400")
            for model in stage.models:
                model.seen.clear()
            post(stage, "/status/429")
            assert [len(model.seen) for model in stage.models] == [1, 1]
