"""The pure rules of jobs: what is retried, which webhooks are allowed, and what is stored."""

import json

import pytest

from trimtab_gateway.jobs.formats import RESULT_HEAD_BYTES, RESULT_HEADERS, StoredRequest, StoredResponse, UnknownFormat
from trimtab_gateway.jobs.gateway import Capacity, Reply
from trimtab_gateway.jobs.retries import Failure, Retries, classify
from trimtab_gateway.jobs.webhook_urls import is_allowed, parse_url
from trimtab_gateway.request.answer import timed_out

HEALTHY = Capacity(servers=2, healthy_servers=2)
DEGRADED = Capacity(servers=2, healthy_servers=1)
DOWN = Capacity(servers=2)


@pytest.mark.parametrize(
    ("status", "source", "capacity", "expected"),
    [
        pytest.param(200, "server", HEALTHY, None, id="a success"),
        pytest.param(500, "server", HEALTHY, None, id="a server's 500 is its result"),
        pytest.param(429, "server", HEALTHY, Failure.REFUSED, id="a server's 429"),
        pytest.param(502, "server", HEALTHY, Failure.REFUSED, id="a server's 502"),
        pytest.param(503, "server", HEALTHY, Failure.REFUSED, id="a server's 503"),
        pytest.param(503, "reset", HEALTHY, Failure.CRASHED, id="a broken connection"),
        pytest.param(503, "gateway", HEALTHY, Failure.NO_SERVER, id="no server"),
        pytest.param(429, "gateway", HEALTHY, Failure.NO_SERVER, id="no room"),
        pytest.param(400, "gateway", HEALTHY, None, id="the gateway's 400 is the result"),
    ],
)
def test_a_reply_is_the_result_or_a_kind_of_failure(status, source, capacity, expected):
    reply = Reply(StoredResponse(status, {}, b""), is_from_server=source == "server", was_reset=source == "reset")
    assert classify(reply, capacity) is expected


@pytest.mark.parametrize(
    ("body", "capacity", "expected"),
    [
        pytest.param(b"The model `b` does not exist.", DEGRADED, Failure.REFUSED, id="a stopped server may have it"),
        pytest.param(b"The model `b` does not exist.", HEALTHY, None, id="no server has the model"),
        pytest.param(b"Not Found", DEGRADED, None, id="an unknown route"),
    ],
)
def test_a_404_is_retried_only_for_a_model_that_may_come_back(body, capacity, expected):
    assert classify(Reply(StoredResponse(404, {}, body), is_from_server=True, was_reset=False), capacity) is expected


@pytest.mark.parametrize(
    ("failure", "capacity", "expected"),
    [
        pytest.param(Failure.CRASHED, HEALTHY, [True, True, True], id="a crash always"),
        pytest.param(Failure.TIMED_OUT, DOWN, [True, True, True], id="a timeout always"),
        pytest.param(Failure.CRASHED, DOWN, [False, False, False], id="not a crash of a server that was down"),
        pytest.param(Failure.REFUSED, DEGRADED, [False, False, True], id="a refusal after five minutes"),
        pytest.param(Failure.REFUSED, DOWN, [False, False, False], id="not a refusal while all servers are down"),
        pytest.param(Failure.NO_SERVER, HEALTHY, [False, False, False], id="never a job that no server got"),
    ],
)
def test_which_failures_use_an_attempt(failure, capacity, expected):
    retries = Retries()
    assert [retries.record("job", failure, capacity, now)[0] for now in (0, 299, 300)] == expected


def test_a_refused_job_waits_longer_each_time_and_an_outage_does_not_count_against_it():
    retries = Retries()
    assert [retries.record("a", Failure.REFUSED, HEALTHY, now)[1] for now in (0, 10, 200)] == [0.5, 5, 30]
    retries.record("b", Failure.NO_SERVER, DOWN, 0)
    assert retries.record("b", Failure.REFUSED, HEALTHY, 3600)[0] is False
    retries.forget("a")
    assert retries.record("a", Failure.REFUSED, HEALTHY, 3600) == (False, 0.5)


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("https://app.example/hooks", True),
        ("HTTPS://App.Example:443/hooks/a?b=c", True),
        ("https://app.example/hooks-other", False),
        ("https://app.example/hooks/../admin", False),
        ("https://app.example/hooks/%2e%2e/admin", False),
        ("https://app.example/hooks/..%2fadmin", False),
        ("https://app.example/hooks/%252e%252e/admin", False),
        ("https://app.example/hooks/..;/admin", False),
        ("https://app.example/hooks/..\\admin", False),
        ("https://app.example.other.example/hooks", False),
        ("https://app.example@other.example/hooks", False),
        ("https://user:password@app.example/hooks", False),
        ("https://app.example:8443/hooks", False),
        ("http://app.example/hooks", False),
        ("https://app.example/hooks\r\nX: y", False),
        ("file:///hooks", False),
    ],
)
def test_a_webhook_must_be_below_an_allowed_url(url, expected):
    try:
        actual = is_allowed(parse_url(url), ["https://app.example/hooks/"])
    except ValueError:
        actual = False
    assert actual is expected


def test_version_1_of_jobs_and_results_is_read_and_written():
    job = b'{"version":1,"target":"/a?b","headers":{"accept":"*/*"},"webhook":""}\n\x00\n'
    assert StoredRequest.unpack(job) == StoredRequest("/a?b", {"accept": "*/*"}, b"\x00\n")
    assert StoredRequest.unpack(job).pack() == job
    result = b'{"version":1,"status":201,"headers":{"Content-Type":"image/png"}}\n\n\xff'
    assert StoredResponse.unpack(result) == StoredResponse(201, {"Content-Type": "image/png"}, b"\n\xff")
    assert StoredResponse.unpack(result).pack() == result


@pytest.mark.parametrize(("data", "advice"), [(b'{"version":2}\n', "upgrade"), (b"a prompt", "another name")])
def test_an_unknown_format_is_reported_with_the_next_step(data, advice):
    with pytest.raises(UnknownFormat, match=advice):
        StoredRequest.unpack(data)


def test_the_head_of_any_result_fits_what_a_poll_reads():
    result = StoredResponse(200, dict.fromkeys(RESULT_HEADERS, "\U0001f600" * 5000), b"body").pack()
    assert StoredResponse.unpack(result[:RESULT_HEAD_BYTES]).status == 200


@pytest.mark.parametrize(
    ("is_from_server", "expected"), [(False, Failure.TIMED_OUT), (True, None)], ids=["gateway", "server"]
)
def test_only_the_gateways_own_timeout_is_retried(is_from_server, expected):
    response = StoredResponse(504, {}, json.dumps(timed_out(5.0).document).encode())
    assert classify(Reply(response, is_from_server, was_reset=False), HEALTHY) is expected
